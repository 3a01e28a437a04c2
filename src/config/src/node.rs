//! Builds a node's settings from the merged layers, checks that they are consistent, and computes its memory bound.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_types::{Endpoint, NodeId, format_duration, parse_duration};

use crate::fields::{HOST_NAME, RawValues};
use crate::kafka_listener::NO_LISTENER;
use crate::key::{SettingDefinition, SettingValue};
use crate::keys::NodeSettings;
use crate::layers::{ConfigError, Layers, Resolved};

/// The connection limit of the port for other nodes. Each node opens only a few.
pub const INTERNAL_CONNECTIONS: usize = 1_024;

/// The maximum size in bytes of all requests that a port may be receiving at a time, except produce
/// requests.
pub const OTHER_REQUEST_BYTES: usize = 16 << 20;

/// The maximum size in bytes of all offset commits that wait for the metadata quorum.
pub const COMMIT_BYTES: usize = 32 << 20;

/// The maximum size in bytes of all responses that a node's links have received from their sources and still hold.
pub const LINK_RESPONSE_BYTES: usize = 256 << 20;

/// The HTTP/2 window of a client connection, in bytes, when the budget for larger windows is exhausted.
///
/// The HTTP/2 library closes a connection that has more than one small unread frame per 512 bytes of its window. This
/// size allows one such frame for each of the 1,024 calls on a connection.
pub const MIN_WINDOW_BYTES: u32 = 512 << 10;

/// The number of ports: one each for gRPC clients, Kafka clients and other nodes.
const PORTS: u64 = 3;

/// Memory in bytes of a node without clients.
const BASE_MEMORY: u64 = 128 << 20;
/// Memory in bytes of one connection.
const CONNECTION_MEMORY: u64 = 48 << 10;
/// Memory in bytes of one long-lived stream.
const STREAM_MEMORY: u64 = 320 << 10;
/// Memory in bytes of the fetches that wait on `FetchStream` calls (`src/rpc/src/services.rs`).
const WAITING_FETCHES: u64 = 96 << 20;

/// Memory in bytes that the group coordinator uses for joining and classic members (`src/group/src/timing.rs`).
const COORDINATOR_MEMORY: u64 = 128 << 20;

/// Memory in bytes for queues: 128 MiB for sessions, 64 MiB for decoded records, and 8 million held-back records of 24
/// bytes each (`src/queue/src/dispatcher`).
const QUEUE_MEMORY: u64 = 384 << 20;
/// Memory in bytes of the transaction changes that wait for the quorum (`src/broker/src/quorum/transaction_changes.rs`).
const TRANSACTION_CHANGES: u64 = 16 << 20;
/// Memory in bytes of the key maps of four concurrent compaction passes (`src/broker/src/disk/work.rs`).
const COMPACTION_KEYS: u64 = 4 * (36 << 20);
/// Memory in bytes of the two Kafka requests, one produce and one other, that may exceed `request-bytes`
/// (`src/kafka/src/frames.rs`).
const KAFKA_OVERDRAFT: u64 = (100 + 16) << 20;

/// Bytes of the largest batch that a node decompresses into memory.
const DECOMPRESSED_BATCH: u64 = 64 << 20;
/// The number of buffers of that size that can exist at a time (SEC-35). A job that rewrites a batch needs two.
const DECOMPRESSED_BATCHES: u64 = {
    let recompressions = 4 * 2;
    let conversions = 4 * 2;
    let compaction = 4 * 2;
    let timestamp_lookups = 4;
    let streams = 4;
    let console = 4;
    recompressions + conversions + compaction + timestamp_lookups + streams + console
};

/// Pairs of durations of which the first must be shorter.
const ORDER: [(&str, &str); 3] = [
    ("group-heartbeat-interval", "group-session-timeout"),
    ("group-session-timeout-min", "group-session-timeout"),
    ("group-session-timeout", "group-session-timeout-max"),
];

fn missing(name: &str) -> ConfigError {
    let variable = SettingDefinition::find(name)
        .map(SettingDefinition::env_var_name)
        .unwrap_or_default();
    ConfigError {
        place: name.to_owned(),
        what: "must be set".to_owned(),
        hint: Some(format!(
            "set it with --{name}, {variable}, or {name} in the --config file"
        )),
    }
}

fn check_order(node: &BTreeMap<&'static str, SettingValue>) -> Result<(), ConfigError> {
    for (first, second) in ORDER {
        let (Some(first_setting), Some(second_setting)) = (node.get(first), node.get(second))
        else {
            continue;
        };
        if parse_duration(&first_setting.value).ok() >= parse_duration(&second_setting.value).ok() {
            return Err(ConfigError {
                place: format!(
                    "{first} ({}), {second} ({})",
                    first_setting.source, second_setting.source
                ),
                what: format!(
                    "{first} = {} must be less than {second} = {}",
                    first_setting.value, second_setting.value
                ),
                hint: None,
            });
        }
    }
    Ok(())
}

impl NodeSettings {
    /// The directory with the node's certificates: `tls-dir`, or else `tls` in the data directory.
    pub fn credentials_dir(&self) -> PathBuf {
        let default = || self.data_dir.join("tls");
        self.tls_dir.clone().unwrap_or_else(default)
    }

    /// Creates settings with these values, no Kafka listener, and defaults for everything else.
    ///
    /// # Panics
    /// Never: the defaults are valid, which a test checks.
    pub fn new(
        node_id: NodeId,
        data_dir: PathBuf,
        controllers: Vec<(NodeId, Endpoint)>,
        listen: Endpoint,
        internal_listen: Endpoint,
    ) -> Self {
        let placeholder = [
            ("node-id", "1".to_owned()),
            ("data-dir", ".".to_owned()),
            ("controllers", "1@localhost:7071".to_owned()),
            ("kafka-listen", NO_LISTENER.to_owned()),
        ];
        let resolved = Layers::default()
            .flags(placeholder)
            .expect("the placeholders are valid")
            .resolve();
        let defaults = Self::from_resolved(&resolved, "localhost").expect("the defaults are valid");

        Self {
            node_id,
            data_dir,
            controllers,
            listen: listen.to_string(),
            internal_listen: internal_listen.to_string(),
            advertise: listen,
            internal_advertise: internal_listen,
            explicit: BTreeMap::new(),
            ..defaults
        }
    }

    /// The time between a broker's heartbeats: a sixth of `broker-session-timeout`.
    pub fn heartbeat_interval(&self) -> Duration {
        self.broker_session_timeout / 6
    }

    /// The longest time that a voter waits for the metadata leader before it starts an election: a third of
    /// `broker-session-timeout`, clamped to between 1 and 3 seconds. This timer is only a fallback. A failed leader is
    /// usually detected sooner, by probing its address or by the heartbeats between nodes (pulses, M18).
    pub fn election_timeout(&self) -> Duration {
        (self.broker_session_timeout / 3).clamp(Duration::from_secs(1), Duration::from_secs(3))
    }

    /// The memory for uploads to the object store and reads from it, in bytes (TS-15). Zero without a store.
    pub fn remote_bytes(&self) -> u64 {
        match self.store {
            Some(_) => self.memory / 8,
            None => 0,
        }
    }

    /// The sum of all memory budgets of a node, in bytes: [`Self::buffer_bound`], the HTTP/2 windows of clients while security
    /// is on, decompression, and the other fixed budgets in `src/auth/README.md`.
    ///
    /// It does not include the cluster's metadata, the indexes and producer states of partitions, the buffers of connections
    /// between nodes, or what a request needs beyond its own size while it is handled (SEC-34).
    pub fn memory_bound(&self) -> u64 {
        let windows =
            self.request_bytes as u64 + self.max_connections as u64 * u64::from(MIN_WINDOW_BYTES);
        self.buffer_bound()
            + windows
            + DECOMPRESSED_BATCHES * DECOMPRESSED_BATCH
            + COMPACTION_KEYS
            + COORDINATOR_MEMORY
            + QUEUE_MEMORY
            + TRANSACTION_CHANGES
            + KAFKA_OVERDRAFT
            + LINK_RESPONSE_BYTES as u64
    }

    /// The part of [`Self::memory_bound`] that ordinary load can fill, in bytes: the process itself, connections, streams,
    /// records in transit and cached batches. The limits of a port apply to each of the three ports.
    ///
    /// `CONNECTION_MEMORY` covers a connection's buffers and the state of its idle streams; it was measured and rounded
    /// up (`cluster-tests/tests/timing/overload.rs`). `STREAM_MEMORY` covers a stream's state and four responses of 64 KiB
    /// that a slow reader has not taken (`src/gateway/src/logs/reader.rs`). `produce_bytes` is included twice: once
    /// for records that wait for their acknowledgment, and once for requests that wait for that budget.
    pub fn buffer_bound(&self) -> u64 {
        let bytes =
            2 * self.produce_bytes + self.fetch_bytes + self.tail_cache_bytes + COMMIT_BYTES;
        let connections = 2 * self.max_connections + INTERNAL_CONNECTIONS;
        BASE_MEMORY
            + WAITING_FETCHES
            + bytes as u64
            + self.remote_bytes()
            + PORTS * (self.request_bytes + OTHER_REQUEST_BYTES) as u64
            + connections as u64 * CONNECTION_MEMORY
            + 2 * self.max_streams as u64 * STREAM_MEMORY
    }

    /// Parses the merged settings. `host_name` is the machine's name, which a node that listens on a wildcard address
    /// advertises by default.
    ///
    /// # Errors
    /// [`ConfigError`] if a required setting is missing or two settings contradict each other.
    pub fn from_resolved(resolved: &Resolved, host_name: &str) -> Result<Self, ConfigError> {
        let mut values: RawValues<'_> = resolved
            .node
            .iter()
            .map(|(name, setting)| (*name, &*setting.value))
            .collect();
        values.insert(HOST_NAME, host_name);
        let settings = Self::read(&values).map_err(missing)?;
        check_order(&resolved.node)?;

        let explicit = resolved
            .node
            .iter()
            .filter(|(_, setting)| setting.source != "default")
            .map(|(name, setting)| ((*name).to_owned(), setting.clone()))
            .chain(resolved.topic.clone())
            .collect();
        let topic_defaults = resolved
            .topic
            .iter()
            .map(|(name, setting)| (name.clone(), setting.value.clone()))
            .collect();

        Ok(Self {
            explicit,
            topic_defaults,
            ..settings
        })
    }

    /// The settings that must be the same on all nodes, because the outcome of a request would otherwise depend on the node
    /// that handles it (M35). Equal values have equal texts.
    pub fn shared(&self) -> BTreeMap<String, String> {
        let settings = [
            ("auto-create-topics", self.auto_create_topics.to_string()),
            (
                "default-replication-factor",
                self.default_replication_factor.to_string(),
            ),
            ("num-partitions", self.num_partitions.to_string()),
            ("offsets-retention", format_duration(self.offsets_retention)),
        ];
        settings
            .map(|(name, value)| (name.to_owned(), value))
            .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(flags: &[(&'static str, &str)]) -> Result<NodeSettings, ConfigError> {
        let given = flags
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned()));
        let resolved = Layers::default().flags(given)?.resolve();
        NodeSettings::from_resolved(&resolved, "machine")
    }

    const NEEDED: [(&str, &str); 3] = [
        ("node-id", "2"),
        ("data-dir", "/d"),
        ("controllers", "2@h:7071"),
    ];

    #[test]
    fn a_node_advertises_the_address_on_which_it_listens() {
        let given = settings(&NEEDED).unwrap();
        assert_eq!(given.advertise.to_string(), "machine:7070");
        assert_eq!(given.internal_advertise.to_string(), "machine:7071");
        let own = [&NEEDED[..], &[("listen", "10.1.1.1:7")]].concat();
        assert_eq!(settings(&own).unwrap().advertise.to_string(), "10.1.1.1:7");
        let advertised = [&own[..], &[("advertise", "q.example:9")]].concat();
        assert_eq!(
            settings(&advertised).unwrap().advertise.to_string(),
            "q.example:9"
        );
    }

    /// The figures are those in `deploy/manual/install.md`.
    #[test]
    fn the_memory_bounds_are_as_documented() {
        let small = [
            ("memory", "256MiB"),
            ("max-connections", "1000"),
            ("max-streams", "256"),
        ];

        for (flags, expected) in [(&[][..], [5_445, 15_049]), (&small[..], [861, 4_756])] {
            let node = settings(&[&NEEDED[..], flags].concat()).unwrap();
            let bounds = [node.buffer_bound(), node.memory_bound()];
            assert_eq!(bounds.map(|bytes| bytes >> 20), expected);
        }
    }

    #[test]
    fn a_store_adds_an_eighth_of_memory_to_the_bound() {
        let with_store = settings(&[&NEEDED[..], &[("store", "s3://bucket")]].concat()).unwrap();
        let added = with_store.memory_bound() - settings(&NEEDED).unwrap().memory_bound();
        assert_eq!(added, 176 << 20);
    }

    #[test]
    fn hidden_settings_that_were_given_are_shown() {
        let old = [&NEEDED[..], &[("delete-grace", "400ms")]].concat();
        let given = settings(&old).unwrap().explicit;
        let names: Vec<_> = given.keys().map(String::as_str).collect();
        assert_eq!(
            names,
            ["controllers", "data-dir", "delete-grace", "node-id"]
        );
    }

    #[test]
    fn the_error_names_missing_and_contradicting_settings() {
        let missing = settings(&NEEDED[..2]).unwrap_err();
        assert_eq!(missing.to_string(), "controllers: must be set");
        assert!(missing.hint.unwrap().contains("QUORATE_CONTROLLERS"));
        let slow = [&NEEDED[..], &[("group-heartbeat-interval", "50s")]].concat();
        assert_eq!(
            settings(&slow).unwrap_err().to_string(),
            "group-heartbeat-interval (flag --group-heartbeat-interval), group-session-timeout (default): \
             group-heartbeat-interval = 50s must be less than group-session-timeout = 45s"
        );
    }

    #[test]
    fn heartbeats_and_elections_follow_from_the_session() {
        for (session, heartbeat, election) in [
            ("3s", 500, 1_000),
            ("600ms", 100, 1_000),
            ("6s", 1_000, 2_000),
            ("5m", 50_000, 3_000),
        ] {
            let node =
                settings(&[&NEEDED[..], &[("broker-session-timeout", session)]].concat()).unwrap();
            let times = [node.heartbeat_interval(), node.election_timeout()];
            assert_eq!(times.map(|time| time.as_millis()), [heartbeat, election]);
        }
    }
}
