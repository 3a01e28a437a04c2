//! Client addresses: the hosts in ACLs, and the networks that an unsecured cluster serves.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use ipnet::IpNet;
use quorate_types::RequestError;
use serde::{Deserialize, Serialize};

use crate::principal::invalid;

const EVERY_HOST: &str = "*";
/// The maximum length of a host in an ACL, in bytes.
const MAX_HOST: usize = 255;

/// The callers to which an ACL applies: an address, a network (KIP-1276), or `*` for all, which is the default.
///
/// The text is kept as it was written, because tools compare the ACLs that they list with the ACLs that they created.
/// Text of any other form, such as a host name, matches no caller, as in Kafka.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Hosts {
    text: Arc<str>,
    network: Option<IpNet>,
}

impl Hosts {
    /// The text as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub(crate) fn is_all(&self) -> bool {
        self.as_str() == EVERY_HOST
    }

    pub(crate) fn can_match(&self) -> bool {
        self.is_all() || self.network.is_some()
    }

    pub(crate) fn contains(&self, host: IpAddr) -> bool {
        self.is_all() || self.network.is_some_and(|network| network.contains(&host))
    }
}

impl Default for Hosts {
    fn default() -> Self {
        Self {
            text: EVERY_HOST.into(),
            network: None,
        }
    }
}

impl FromStr for Hosts {
    type Err = RequestError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_HOST || text.contains(char::is_control) {
            return Err(invalid(format!(
                "a host can have at most {MAX_HOST} bytes and no control characters"
            )));
        }

        let network = match text.parse::<IpAddr>() {
            Ok(address) => Some(address.to_canonical().into()),
            Err(_) => text.parse().ok(),
        };
        Ok(Self {
            text: text.into(),
            network,
        })
    }
}

impl TryFrom<String> for Hosts {
    type Error = RequestError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Hosts> for String {
    fn from(hosts: Hosts) -> Self {
        hosts.to_string()
    }
}

impl fmt::Display for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The /24 or /64 network of an address.
pub fn network_of(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, if address.is_ipv4() { 24 } else { 64 }).trunc()
}

/// The number of networks that [`networks_of`] returns.
pub const NETWORK_LEVELS: usize = 4;

/// The first addresses of the ever smaller networks around an address, any of which one client may control: the /8, /16
/// and /24, or the /32, /48 and /64, and last the address itself.
pub fn networks_of(address: IpAddr) -> [IpAddr; NETWORK_LEVELS] {
    let address = address.to_canonical();
    let lengths = match address {
        IpAddr::V4(_) => [8, 16, 24, 32],
        IpAddr::V6(_) => [32, 48, 64, 128],
    };
    lengths.map(|length| IpNet::new_assert(address, length).network())
}

/// Whether a caller has a loopback, private or link-local address, or is in the same network as the `local` address to
/// which it connected (SEC-5).
pub fn is_nearby(caller: IpAddr, local: IpAddr) -> bool {
    let is_private = match caller {
        // Carriers, Kubernetes and VPNs use 100.64.0.0/10 (RFC 6598).
        IpAddr::V4(v4) if v4.octets()[0] == 100 => v4.octets()[1] & 0xc0 == 64,
        IpAddr::V4(v4) => v4.is_private() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unique_local() || v6.is_unicast_link_local(),
    };
    is_private || caller.is_loopback() || network_of(local).contains(&caller)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_kept_as_written_and_match_by_address() {
        for (text, caller, matches) in [
            ("*", "10.0.0.7", true),
            ("10.0.0.7", "10.0.0.7", true),
            ("10.0.0.7", "10.0.0.8", false),
            ("10.0.0.7/8", "10.1.2.3", true),
            ("0:0:0:0:0:0:0:1", "::1", true),
            ("::ffff:10.0.0.7", "10.0.0.7", true),
            ("10.0.0.*", "10.0.0.7", false),
            ("localhost", "127.0.0.1", false),
            ("", "10.0.0.7", false),
        ] {
            let hosts: Hosts = text.parse().unwrap();
            assert_eq!(hosts.to_string(), text);
            assert_eq!(hosts.contains(caller.parse().unwrap()), matches, "{text}");
        }
        assert!("a\nb".parse::<Hosts>().is_err());
    }

    #[test]
    fn only_private_addresses_and_neighbors_are_nearby() {
        let local = "203.0.113.5".parse().unwrap();
        let near = |text: &str| is_nearby(text.parse().unwrap(), local);
        let neighbors = "127.0.0.9 10.1.2.3 172.17.0.1 100.100.0.1 fe80::1 fd00::1 203.0.113.200";
        assert!(neighbors.split(' ').all(near));
        let strangers = "203.0.114.5 100.128.0.1 172.32.0.1 2001:db8::1";
        assert!(!strangers.split(' ').any(near));
    }
}
