//! Parses the `kafka-listen` setting, a list of listeners in the form `[NAME=]BIND[@ADVERTISED],…`.

use quorate_types::{Endpoint, InvalidValue};

use crate::address::parse_advertised;

/// The port that Kafka clients expect.
const DEFAULT_PORT: u16 = 9092;
/// The name of a listener that is not named explicitly.
const DEFAULT_NAME: &str = "kafka";
/// The value that disables all Kafka listeners.
pub(crate) const NO_LISTENER: &str = "none";

/// A listener for Kafka clients. Its clients get the addresses that brokers advertise for the listener of the same
/// name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KafkaListener {
    /// The listener's name.
    pub name: String,
    /// `address:port` to listen on.
    pub listen: Endpoint,
    /// The address that is advertised to the listener's clients.
    pub advertise: Endpoint,
}

/// A listener as the setting specifies it, before its advertised address gets a default.
struct ListenerSpec<'a> {
    name: &'a str,
    listen: Endpoint,
    advertise: Option<Endpoint>,
}

fn parse(text: &str) -> Result<Vec<ListenerSpec<'_>>, InvalidValue> {
    let mut listeners: Vec<ListenerSpec<'_>> = Vec::new();
    for part in text.split(',').map(str::trim) {
        let (name, addresses) = part.split_once('=').unwrap_or((DEFAULT_NAME, part));
        let (listen, advertise) = match addresses.split_once('@') {
            Some((listen, advertise)) => (listen, Some(parse_advertised(advertise)?)),
            None => (addresses, None),
        };

        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if name.is_empty() || !name.chars().all(is_allowed) {
            return Err(format!(
                "{name:?} is not a valid listener name; use only letters, digits, - and _"
            )
            .into());
        }
        if listeners.iter().any(|other| other.name == name) {
            return Err(format!(
                "two listeners have the name {name}; give each a unique name, as in \
                 host=0.0.0.0:9092@127.0.0.1:9092,containers=0.0.0.0:19092@quorate-1:19092"
            )
            .into());
        }

        listeners.push(ListenerSpec {
            name,
            listen: listen.parse()?,
            advertise,
        });
    }
    Ok(listeners)
}

/// Validates a list of listeners and returns it in canonical form.
pub(crate) fn check(text: &str) -> Result<String, InvalidValue> {
    if text == NO_LISTENER {
        return Ok(text.to_owned());
    }

    let items = parse(text)?.into_iter().map(|spec| match spec.advertise {
        Some(advertise) => format!("{}={}@{advertise}", spec.name, spec.listen),
        None => format!("{}={}", spec.name, spec.listen),
    });
    Ok(items.collect::<Vec<_>>().join(","))
}

impl KafkaListener {
    /// Returns the listeners in `setting`, or a single listener on Kafka's usual port if there is no setting. `listen` and
    /// `advertise` are the addresses for gRPC clients, which supply the hosts that a listener does not specify.
    pub(crate) fn resolve(
        setting: Option<&str>,
        listen: &Endpoint,
        advertise: &Endpoint,
    ) -> Vec<Self> {
        let specs = match setting {
            Some(NO_LISTENER) => return Vec::new(),
            Some(text) => parse(text).unwrap_or_default(),
            None => vec![ListenerSpec {
                name: DEFAULT_NAME,
                listen: Endpoint {
                    host: listen.host.clone(),
                    port: DEFAULT_PORT,
                },
                advertise: None,
            }],
        };

        let with_address = |listener: ListenerSpec<'_>| {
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
        specs.into_iter().map(with_address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_advertises_an_address_that_clients_can_reach() {
        let parsed = |written: Option<&str>| {
            let (listen, advertise) = ("0.0.0.0:7070", "node-1:7070");
            let listeners = KafkaListener::resolve(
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
            let why = check(text).unwrap_err().to_string();
            assert!(why.contains(says), "{text}: {why}");
        }
        assert_eq!(check("a:1").as_deref(), Ok("kafka=a:1"));
    }
}
