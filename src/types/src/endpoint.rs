//! Parses `host:port` addresses from settings and flags, and explains what is wrong with invalid ones.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// The address at which clients or other nodes reach a listener.
#[derive(
    Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub struct Endpoint {
    /// A host name or an IP address. IPv6 addresses have no brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

/// Why a string is not a valid `host:port`. Each message names the invalid part and shows the correct form.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEndpoint {
    /// The string contains whitespace, probably between several addresses.
    #[error("{0:?} contains a space; use host:port, and separate multiple addresses with commas")]
    Space(String),
    /// The string is a URL, or a listener in Kafka's notation.
    #[error("leave out {scheme:?} and use host:port, as in {address}")]
    Scheme {
        /// The part before the address.
        scheme: String,
        /// The address without the scheme.
        address: String,
    },
    /// The port is missing.
    #[error("{0:?} has no port; use host:port, as in 127.0.0.1:7070")]
    NoPort(String),
    /// The port is not a number from 1 to 65535.
    #[error("{0:?} is not a port; use a number from 1 to 65535")]
    Port(String),
    /// The string is an IPv6 address without brackets, so its last group could be mistaken for a port.
    #[error("an IPv6 address needs brackets, as in [::1]:7070")]
    Brackets,
    /// The host is neither a name nor an address.
    #[error("{0:?} is not a host name or an IP address")]
    Host(String),
}

impl Endpoint {
    /// Whether the host is a wildcard address (`0.0.0.0` or `[::]`). A node can listen on it, but clients cannot
    /// connect to it.
    pub fn is_unspecified(&self) -> bool {
        let address = self.host.parse::<IpAddr>();
        address.is_ok_and(|ip| ip.to_canonical().is_unspecified())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl FromStr for Endpoint {
    type Err = InvalidEndpoint;

    fn from_str(input: &str) -> Result<Self, Self::Err> {
        let text = input.trim();
        if text.contains(char::is_whitespace) {
            return Err(InvalidEndpoint::Space(text.to_owned()));
        }
        if let Some((scheme, rest)) = text.split_once("://") {
            return Err(InvalidEndpoint::Scheme {
                scheme: format!("{scheme}://"),
                address: rest.split('/').next().unwrap_or_default().to_owned(),
            });
        }

        let no_port = || InvalidEndpoint::NoPort(text.to_owned());
        let (name, port) = text.rsplit_once(':').ok_or_else(no_port)?;
        let host = match name.strip_prefix('[') {
            Some(rest) => {
                // Without a port, the last colon is within the brackets.
                let address = rest.strip_suffix(']').ok_or_else(no_port)?;
                if address.parse::<Ipv6Addr>().is_err() {
                    return Err(InvalidEndpoint::Host(name.to_owned()));
                }
                address
            }
            None if name.contains(':') && text.parse::<Ipv6Addr>().is_ok() => {
                return Err(InvalidEndpoint::Brackets);
            }
            None if is_host(name) => name,
            None => return Err(InvalidEndpoint::Host(name.to_owned())),
        };

        match port.parse() {
            Ok(number) if number > 0 => Ok(Self {
                host: host.to_owned(),
                port: number,
            }),
            _ => Err(InvalidEndpoint::Port(port.to_owned())),
        }
    }
}

/// Whether `text` is an IPv4 address or a valid host name. Underscores are accepted although the standard forbids
/// them, because container names contain them.
fn is_host(text: &str) -> bool {
    let labels = || text.strip_suffix('.').unwrap_or(text).split('.');
    // A name whose last label is a number would be read as an address.
    if labels().next_back().is_some_and(is_number) {
        return text.parse::<Ipv4Addr>().is_ok();
    }

    let is_label = |label: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        (1..=63).contains(&label.len()) && label.chars().all(is_allowed) && !label.starts_with('-')
    };
    text.len() <= 254 && labels().all(is_label)
}

fn is_number(label: &str) -> bool {
    !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_read_back_as_it_was_written() {
        for text in [
            "127.0.0.1:7070",
            "0.0.0.0:7070",
            "[::1]:7071",
            "[2001:db8::7]:1",
            "node-1.example:9",
            "node_1:9",
            "3com.example.:9",
            "localhost:65535",
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn the_error_for_an_invalid_endpoint_names_the_wrong_part() {
        for (text, says) in [
            ("", "has no port"),
            ("host", "has no port"),
            ("[::1]", "has no port"),
            (":7070", "\"\" is not a host"),
            ("host:", "\"\" is not a port"),
            ("host:x", "\"x\" is not a port"),
            ("host:7070/", "\"7070/\" is not a port"),
            ("host:70000", "\"70000\" is not a port"),
            ("host:0", "\"0\" is not a port"),
            ("a:7071 2@b:7071", "addresses with commas"),
            ("PLAINTEXT://a:7070", "leave out \"PLAINTEXT://\""),
            ("http://a:7070/x", "as in a:7070"),
            ("::1:7070", "needs brackets"),
            ("::1", "needs brackets"),
            ("a:7070:7071", "\"a:7070\" is not a host"),
            ("1@a:7070", "\"1@a\" is not a host"),
            ("a,b:7070", "\"a,b\" is not a host"),
            ("-a:7070", "\"-a\" is not a host"),
            ("a..b:7070", "\"a..b\" is not a host"),
            ("10.0.0.256:7070", "\"10.0.0.256\" is not a host"),
            ("127.1:7070", "\"127.1\" is not a host"),
            ("[a]:7070", "\"[a]\" is not a host"),
        ] {
            let why = text.parse::<Endpoint>().unwrap_err().to_string();
            assert!(why.contains(says), "{text:?}: {why}");
        }
    }

    #[test]
    fn only_addresses_that_mean_all_addresses_are_unspecified() {
        for (text, unspecified) in [
            ("0.0.0.0:1", true),
            ("[::]:1", true),
            ("[::ffff:0.0.0.0]:1", true),
            ("127.0.0.1:1", false),
            ("a:1", false),
        ] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!(endpoint.is_unspecified(), unspecified, "{text}");
        }
    }
}
