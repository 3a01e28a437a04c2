//! The client libraries whose habits a node has to know.

use std::ops::Range;
use std::time::Duration;

/// The library that a client has named in ApiVersions (KIP-511).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientSoftware {
    Java,
    Librdkafka,
    FranzGo,
    Other,
}

impl ClientSoftware {
    pub(crate) fn from_name(name: &str) -> Self {
        match name {
            "apache-kafka-java" => Self::Java,
            "kgo" => Self::FranzGo,
            _ if name.contains("rdkafka") || name.starts_with("confluent-kafka") => {
                Self::Librdkafka
            }
            _ => Self::Other,
        }
    }

    /// Whether the library, with its default settings, closes a connection that has been idle for this long, and later
    /// continues its share session on a new one (Q16). librdkafka forgets the session instead.
    pub(crate) fn may_return_after(self, idle: Duration) -> bool {
        let seconds: Range<u64> = match self {
            // `connections.max.idle.ms` is nine minutes.
            Self::Java => 530..570,
            // `ConnIdleTimeout` is 20 or 30 s, and is checked at the same interval.
            Self::FranzGo => 19..65,
            Self::Librdkafka | Self::Other => return false,
        };
        seconds.contains(&idle.as_secs())
    }
}
