//! All settings of a node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_types::{Endpoint, NodeId};

use crate::fields::{ConsoleMode, settings};
use crate::kafka_listener::KafkaListener;
use crate::key::{Key, Setting, SettingKind as Kind};

const fn key(
    name: &'static str,
    help: &'static str,
    kind: Kind,
    default: Option<&'static str>,
) -> Key {
    Key {
        name,
        kind,
        default,
        help,
        hidden: false,
    }
}

/// A setting that hardly anybody needs: it follows from another one (`derived`), its default suits everybody, or it is
/// for tests. It works all the same, also in files that were written when the help still showed it.
const fn hidden(
    name: &'static str,
    help: &'static str,
    kind: Kind,
    default: Option<&'static str>,
) -> Key {
    Key {
        hidden: true,
        ..key(name, help, kind, default)
    }
}

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The highest `group-max-bytes`. One entry of the metadata log must hold this many bytes in base64.
pub const MAX_GROUP_BYTES: u64 = 8 * MIB;

/// Settings of earlier versions that now follow from `broker-session-timeout`. A node warns of them and starts.
pub const REMOVED: [&str; 4] = [
    "heartbeat-interval",
    "raft-heartbeat",
    "raft-election-min",
    "raft-election-max",
];

settings! {
    /// The settings of one node.
    NodeSettings {
        /// The settings that were given, also those for new topics, by name. All others have their defaults.
        given: BTreeMap<String, Setting>,
        /// Defaults for topics that are created through this node.
        topic_defaults: BTreeMap<String, String>,
        /// A warning for each given setting that no longer exists.
        warnings: Vec<String>,
    }
    /// Every setting of a node, in the order in which the help and `--print-config` show them.
    KEYS: Key;

    /// Number of this node, 1 or more, unique in the cluster
    node_id: NodeId = key("node-id", Kind::Node, None);
    /// Directory for all data of this node
    data_dir: PathBuf = key("data-dir", Kind::Path, None);
    /// The nodes that vote in the metadata quorum, with their internal addresses: 1, 3 or 5 of them, and the same list
    /// on every node
    controllers: Vec<(NodeId, Endpoint)> = key("controllers", Kind::Controllers, None);
    // With port 0, the kernel chooses one.
    /// Address to listen on for clients
    listen: String = key("listen", Kind::Listener, Some("0.0.0.0:7070"));
    /// Address to listen on for other nodes
    internal_listen: String = key("internal-listen", Kind::Listener, Some("0.0.0.0:7071"));
    /// Address at which clients reach this node; by default that of `listen`, with the machine's name in place of
    /// 0.0.0.0
    advertise: Endpoint = key("advertise", Kind::Endpoint, None);
    /// Addresses to listen on for Kafka clients, each with the one at which they reach this node, as in
    /// host=0.0.0.0:9092@127.0.0.1:9092,lan=0.0.0.0:19092@a:19092; none for no listener; by default port 9092 on the
    /// address of `listen`
    kafka_listeners: Vec<KafkaListener> = key("kafka-listen", Kind::KafkaListeners, None);
    /// Address at which other nodes reach this node; by default that of `internal-listen`, with the machine's name in
    /// place of 0.0.0.0
    internal_advertise: Endpoint = key("internal-advertise", Kind::Endpoint, None);
    /// The web console on the port for clients: whether people may look and change, or only look
    console: ConsoleMode = key("console", Kind::Word(&["on", "read-only", "off"]), Some("on"));
    /// More names of this node that browsers may use, separated by commas; its advertised name and all addresses always
    /// work
    console_hosts: Vec<String> = key("console-hosts", Kind::Text, None);
    /// Folder with this node's tls.crt, tls.key and ca.crt, as `quorate cert create` writes it; by default `tls` in the data
    /// directory, if that exists
    tls_dir: Option<PathBuf> = key("tls-dir", Kind::Path, None);
    /// Rack or zone of this node; replicas are spread over racks
    rack: Option<String> = key("rack", Kind::Text, None);
    /// Time for a controlled shutdown after SIGTERM
    shutdown_timeout: Duration = key("shutdown-timeout", Kind::Duration(0..=HOUR), Some("10s"));
    /// Fence a broker after this long without progress, and after a sixth of it if most nodes do not hear it at all: other
    /// brokers take over its partitions
    broker_session_timeout: Duration = key("broker-session-timeout", Kind::Duration(500..=5 * MINUTE), Some("3s"));
    /// Disk space that records must leave free for metadata and deletions; by default 5 % of the disk, at least 256 MiB
    /// and at most 2 GiB, but never more than a quarter of the disk
    disk_reserve: Option<u64> = key("disk-reserve", Kind::Bytes(MIB..=1_024 * GIB), None);
    /// Check every closed segment of the logs for damage once in this time
    scrub_interval: Duration = key("scrub-interval", Kind::Duration(SECOND..=365 * 24 * HOUR), Some("7d"));
    /// Partitions of a new topic, unless the request has a number
    num_partitions: u32 = key("num-partitions", Kind::Count(1..=10_000), Some("1"));
    /// Replicas of its partitions, unless the request has a number; fewer if there are fewer brokers
    default_replication_factor: u32 = key("default-replication-factor", Kind::Count(1..=32), Some("3"));
    /// Create a topic when a Kafka client asks for one that does not exist
    auto_create_topics: bool = key("auto-create-topics", Kind::Word(&["true", "false"]), Some("true"));
    /// Memory for records that clients write and read, and for the newest ones of all partitions; at the limit,
    /// requests wait or are refused. Connections need more: the log of the start has the sum
    memory: u64 = key("memory", Kind::Bytes(64 * MIB..=256 * GIB), Some("1408MiB"));
    /// Open connections of gRPC clients, and as many of Kafka clients; then those without a request are closed, and if
    /// there are none, new ones
    max_connections: usize = key("max-connections", Kind::Count(1..=1_000_000), Some("12000"));
    /// Remove a member after this long without a heartbeat, unless it asked for its own timeout
    group_session_timeout: Duration = key("group-session-timeout", Kind::Duration(100..=HOUR), Some("45s"));
    /// Consumer groups in the cluster. At the limit, a new one replaces the group that has had no members for longest,
    /// with its committed offsets, if that is a day or more
    max_groups: usize = key("max-groups", Kind::Count(1..=1_000_000), Some("10000"));
    /// Bytes of the subscriptions of all members of a classic group, which Kafka's clients use, and as many for their
    /// assignments; members that do not fit are refused
    group_max_bytes: usize = key("group-max-bytes", Kind::Bytes(MIB..=MAX_GROUP_BYTES), Some("2MiB"));
    /// Delete a consumer group, with its committed offsets, when it has had no members for this long (of the cluster's
    /// uptime; up to 20 minutes later)
    offsets_retention: Duration = key("offsets-retention", Kind::Duration(MINUTE..=365 * 24 * HOUR), Some("7d"));
    /// Levels of the log: error, warn, info, debug or trace, also per module, as in info,quorate_broker=debug
    log_level: String = key("log-level", Kind::Levels, Some("info,openraft=error,sled=warn"));
    /// Format of the log
    log_format: String = key("log-format", Kind::Word(&["text", "json"]), Some("text"));
    // Those below are hidden.
    /// The longest timeout that a producer may choose for its transactions. An open transaction holds up committed readers
    transaction_timeout_max: Duration = hidden("transaction-timeout-max", Kind::Duration(SECOND..=24 * HOUR), Some("15m"));
    /// Remove a follower from the ISR if it has not caught up for this long
    replica_lag_time_max: Duration = hidden("replica-lag-time-max", Kind::Duration(100..=HOUR), Some("10s"));
    /// Read at most this many bytes a second for these checks
    scrub_bytes_per_second: u64 = hidden("scrub-bytes-per-second", Kind::Bytes(MIB..=16 * GIB), Some("20MiB"));
    /// Keep the directory of a deleted partition for this long
    delete_grace: Duration = hidden("delete-grace", Kind::Duration(0..=30 * 24 * HOUR), Some("1m"));
    /// Take a snapshot of the metadata after this many log entries
    snapshot_every_entries: u64 = hidden("snapshot-every-entries", Kind::Count(10..=10_000_000), Some("10000"));
    /// Take a snapshot of the metadata after this much of its log, too
    snapshot_every_bytes: u64 = hidden("snapshot-every-bytes", Kind::Bytes(MIB..=16 * GIB), Some("64MiB"));
    /// Entries of the metadata log to keep although a snapshot covers them
    snapshot_keep_entries: u64 = hidden("snapshot-keep-entries", Kind::Count(1..=10_000_000), Some("1000"));
    /// A partition forgets an idempotent producer that has written nothing to it for this long; no producer may retry a
    /// record for longer
    producer_id_expiration: Duration =
        hidden("producer-id-expiration", Kind::Duration(HOUR..=365 * 24 * HOUR), Some("1d"));
    /// Time that a produce request may wait, unless it sets its own
    produce_timeout: Duration = hidden("produce-timeout", Kind::Duration(10..=5 * MINUTE), Some("30s"));
    /// Time for the message of a request to arrive
    receive_timeout: Duration = hidden("receive-timeout", Kind::Duration(SECOND..=HOUR), Some("30s"));
    /// Bytes of produced records that may wait for their acknowledgement; further requests wait until there is room. A
    /// streamed batch counts as at least 32 KiB
    produce_bytes: usize = hidden("produce-bytes", Kind::Bytes(MIB..=64 * GIB), None);
    /// Bytes of produce requests that each port may be receiving at a time; further ones are refused
    request_bytes: usize = hidden("request-bytes", Kind::Bytes(MIB..=64 * GIB), None);
    /// Bytes of records on their way to consumers; above this, responses become small, then wait
    fetch_bytes: usize = hidden("fetch-bytes", Kind::Bytes(MIB..=64 * GIB), None);
    /// Memory for the newest batches of all partitions, which serves followers and readers that keep up
    tail_cache_bytes: usize = hidden("tail-cache-bytes", Kind::Bytes(0..=64 * GIB), None);
    /// Concurrent requests on each port; further ones are refused
    max_requests: usize = hidden("max-requests", Kind::Count(1..=1_000_000), None);
    /// Open streaming calls (Consume, ProduceStream, …) on each port; further ones are refused
    max_streams: usize = hidden("max-streams", Kind::Count(1..=1_000_000), None);
    /// Concurrent calls on one connection; the client holds back further ones
    max_streams_per_connection: u32 = hidden("max-streams-per-connection", Kind::Count(1..=100_000), Some("1024"));
    /// Time between the heartbeats of a group's member; the coordinator holds each for at most this long
    group_heartbeat_interval: Duration = hidden("group-heartbeat-interval", Kind::Duration(50..=MINUTE), None);
    /// Shortest session timeout that a member may ask for
    group_session_timeout_min: Duration = hidden("group-session-timeout-min", Kind::Duration(100..=HOUR), Some("1s"));
    /// Longest session timeout that a member may ask for
    group_session_timeout_max: Duration = hidden("group-session-timeout-max", Kind::Duration(100..=HOUR), Some("30m"));
    /// Members of a consumer group; by default 10000 in a classic group, which Kafka's clients use, and 1000 in others
    group_max_members: Option<usize> = hidden("group-max-members", Kind::Count(1..=10_000), None);
    /// Delay each sync of a log file by this many milliseconds, as a slower disk would
    test_fsync_delay_ms: u64 = hidden("test-fsync-delay-ms", Kind::Count(0..=MINUTE), Some("0"));
    /// Control socket of the `quorate dev` that runs this node, for its console
    dev_socket: Option<PathBuf> = hidden("dev-socket", Kind::Path, None);
}

impl Key {
    /// Finds a setting by its name.
    pub fn find(name: &str) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.name == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::parse_controllers;

    #[test]
    fn every_default_is_valid_and_in_its_usual_form() {
        for key in &KEYS {
            if let Some(default) = key.default {
                assert_eq!(key.check(default).as_deref(), Ok(default), "{}", key.name);
            }
            assert_eq!(KEYS.iter().filter(|k| k.name == key.name).count(), 1);
        }
    }

    #[test]
    fn the_help_shows_27_settings() {
        assert_eq!(KEYS.iter().filter(|key| !key.hidden).count(), 27);
    }

    #[test]
    fn the_error_for_an_invalid_value_names_the_valid_ones() {
        let check = |name: &str, value: &str| Key::find(name).unwrap().check(value);
        assert_eq!(
            check("produce-timeout", "10h").unwrap_err(),
            "must be from 10ms to 5m"
        );
        assert_eq!(
            check("max-requests", "many").unwrap_err(),
            "must be a whole number, from 1 to 1000000"
        );
        assert_eq!(
            check("log-format", "xml").unwrap_err(),
            "must be text or json"
        );
        for levels in ["debug", "warn,quorate_broker=debug,h2::proto=off"] {
            assert_eq!(check("log-level", levels).as_deref(), Ok(levels));
        }
        for wrong in ["", "verbose", "loud=", "=info", "info,", "a b=info"] {
            assert!(check("log-level", wrong).is_err(), "{wrong:?}");
        }
        assert!(check("node-id", "0").is_err());
        assert!(check("listen", "7070").is_err());
    }

    #[test]
    fn a_node_may_listen_on_all_addresses_but_not_advertise_them() {
        let check = |name: &str, value: &str| Key::find(name).unwrap().check(value);
        for (listens, reached) in [
            ("listen", "advertise"),
            ("internal-listen", "internal-advertise"),
        ] {
            for every in ["0.0.0.0:7070", "[::]:7070"] {
                assert_eq!(check(listens, every).as_deref(), Ok(every));
                let why = check(reached, every).unwrap_err();
                assert!(why.contains("all addresses"), "{why}");
            }
        }
        let why = check("advertise", "PLAINTEXT://a:7070").unwrap_err();
        assert!(why.contains("PLAINTEXT://"), "{why}");
    }

    #[test]
    fn the_error_for_invalid_controllers_names_the_wrong_part() {
        let three = "1@a:7071, 2@b:7071,3@[::1]:7071";
        assert_eq!(parse_controllers(three).unwrap().len(), 3);
        for (wrong, says) in [
            ("", "is not node@host:port"),
            ("127.0.0.1:7071", "is not node@host:port"),
            ("1@a:7071,2@b:7071", "2 voters"),
            ("1@a:7071,1@b:7071,3@c:7071", "twice"),
            ("1@a:7071,2@a:7071,3@c:7071", "twice"),
            ("1@a:7071 2@b:7071 3@c:7071", "node 1: \"a:7071 2@b:7071"),
            ("1@a:7071,2@b,3@c:7071", "node 2: \"b\" has no port"),
            ("1@0.0.0.0:7071", "node 1: 0.0.0.0 stands for all"),
        ] {
            let why = parse_controllers(wrong).unwrap_err();
            assert!(why.contains(says), "{wrong:?}: {why}");
        }
    }
}
