//! Listeners for Kafka clients, as `[NAME=]BIND[@ADVERTISED],…`.

use quorate_types::Endpoint;

use crate::address::parse_advertised;

/// The port that Kafka clients expect.
const PORT: u16 = 9092;
/// The name of a listener that has none.
const NAME: &str = "kafka";
/// Switches the listeners off.
pub(crate) const NO_LISTENER: &str = "none";

/// A listener for Kafka clients. Its clients get the addresses that brokers advertise for the listener of the same
/// name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KafkaListener {
    /// Its name.
    pub name: String,
    /// `address:port` to listen on.
    pub listen: Endpoint,
    /// Where its clients reach this node.
    pub advertise: Endpoint,
}

/// A listener as it is written.
struct Written<'a> {
    name: &'a str,
    listen: Endpoint,
    advertise: Option<Endpoint>,
}

fn parse(text: &str) -> Result<Vec<Written<'_>>, String> {
    let mut listeners: Vec<Written<'_>> = Vec::new();
    for part in text.split(',').map(str::trim) {
        let (name, addresses) = part.split_once('=').unwrap_or((NAME, part));
        let (listen, advertise) = match addresses.split_once('@') {
            Some((listen, advertise)) => (listen, Some(parse_advertised(advertise)?)),
            None => (addresses, None),
        };
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if name.is_empty() || !name.chars().all(is_name) {
            return Err(format!(
                "{name:?} is not a valid listener name; use only letters, digits, - and _"
            ));
        }
        if listeners.iter().any(|other| other.name == name) {
            return Err(format!(
                "two listeners have the name {name}; give each a unique name, as in \
                 host=0.0.0.0:9092@127.0.0.1:9092,containers=0.0.0.0:19092@quorate-1:19092"
            ));
        }
        listeners.push(Written {
            name,
            listen: listen.parse().map_err(|why| format!("{why}"))?,
            advertise,
        });
    }
    Ok(listeners)
}

/// Checks a list of listeners and returns it in its usual form.
pub(crate) fn check(text: &str) -> Result<String, String> {
    if text == NO_LISTENER {
        return Ok(text.to_owned());
    }
    let shown = parse(text)?.into_iter().map(|listener| {
        let advertise = listener.advertise.map(|at| format!("@{at}"));
        let (name, listen) = (listener.name, listener.listen);
        format!("{name}={listen}{}", advertise.unwrap_or_default())
    });
    Ok(shown.collect::<Vec<_>>().join(","))
}

impl KafkaListener {
    /// The listeners of a node: those in `setting`, or one on Kafka's usual port. They listen and are reached on the
    /// hosts of the port for gRPC clients, unless they have their own.
    pub(crate) fn of(setting: Option<&str>, listen: &Endpoint, advertise: &Endpoint) -> Vec<Self> {
        let written = match setting {
            Some(NO_LISTENER) => return Vec::new(),
            Some(text) => parse(text).unwrap_or_default(),
            None => vec![Written {
                name: NAME,
                listen: Endpoint {
                    host: listen.host.clone(),
                    port: PORT,
                },
                advertise: None,
            }],
        };
        let with_address = |listener: Written<'_>| {
            let port = listener.listen.port;
            let host = if listener.listen.is_unspecified() {
                advertise.host.clone()
            } else {
                listener.listen.host.clone()
            };
            Self {
                name: listener.name.to_owned(),
                advertise: listener.advertise.unwrap_or(Endpoint { host, port }),
                listen: listener.listen,
            }
        };
        written.into_iter().map(with_address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_advertises_an_address_that_clients_can_reach() {
        let parsed = |written: Option<&str>| {
            let (listen, advertise) = ("0.0.0.0:7070", "node-1:7070");
            let listeners = KafkaListener::of(
                written,
                &listen.parse().unwrap(),
                &advertise.parse().unwrap(),
            );
            let shown = listeners.iter().map(|listener| {
                let KafkaListener {
                    name,
                    listen,
                    advertise,
                } = listener;
                format!("{name} {listen} {advertise}")
            });
            shown.collect::<Vec<_>>()
        };
        assert_eq!(parsed(None), ["kafka 0.0.0.0:9092 node-1:9092"]);
        assert_eq!(parsed(Some("none")), [""; 0]);
        assert_eq!(parsed(Some("10.0.0.1:9")), ["kafka 10.0.0.1:9 10.0.0.1:9"]);
        let two = "host=0.0.0.0:9092@127.0.0.1:9092,inside=0.0.0.0:19092";
        assert_eq!(
            parsed(Some(two)),
            [
                "host 0.0.0.0:9092 127.0.0.1:9092",
                "inside 0.0.0.0:19092 node-1:19092"
            ]
        );
    }

    #[test]
    fn the_error_names_what_is_wrong_with_a_listener() {
        for (text, says) in [
            ("PLAINTEXT://a:9092", "leave out"),
            ("0.0.0.0:9092@0.0.0.0:9092", "wildcard address"),
            ("0.0.0.0:9092,0.0.0.0:9093", "two listeners"),
            ("a b=0.0.0.0:9092", "not a valid listener name"),
        ] {
            let why = check(text).unwrap_err();
            assert!(why.contains(says), "{text}: {why}");
        }
        assert_eq!(check("a:1").as_deref(), Ok("kafka=a:1"));
    }
}
