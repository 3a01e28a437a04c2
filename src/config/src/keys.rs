//! The table of all node settings. The doc comment of each setting is its text in `quorate server --help`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_types::{Endpoint, LoopCount, NodeId};

use crate::fields::{ConsoleMode, settings};
use crate::kafka_listener::KafkaListener;
use crate::key::{SettingDefinition, SettingKind as Kind, SettingValue};

const fn key(
    name: &'static str,
    help: &'static str,
    kind: Kind,
    default: Option<&'static str>,
) -> SettingDefinition {
    SettingDefinition {
        name,
        kind,
        default,
        help,
        hidden: false,
    }
}

/// Declares a setting that works like any other but is omitted from the help, because it is derived from another setting,
/// rarely needs to be changed, or exists for tests.
const fn hidden(
    name: &'static str,
    help: &'static str,
    kind: Kind,
    default: Option<&'static str>,
) -> SettingDefinition {
    SettingDefinition {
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

settings! {
    /// The settings of one node.
    NodeSettings {
        /// The node settings and topic defaults that were set explicitly, by name. All others have their default values.
        explicit: BTreeMap<String, SettingValue>,
        /// The defaults for topics in the configuration file, which the node proposes to the cluster (M35).
        topic_defaults: BTreeMap<String, String>,
    }
    /// Every setting of a node, in the order in which the help and `--print-config` show them.
    KEYS: SettingDefinition;

    /// ID of this node: a number of 0 or more that is unique in the cluster
    node_id: NodeId = key("node-id", Kind::Node, None);
    /// Directory in which this node stores all its data
    data_dir: PathBuf = key("data-dir", Kind::Path, None);
    /// The controllers (the nodes that vote in the metadata quorum) with their internal addresses.
    /// List 1, 3 or 5 nodes. A new cluster needs the same list on every node; after that, it only says
    /// whom to ask, and `quorate cluster voters` changes who votes
    controllers: Vec<(NodeId, Endpoint)> = key("controllers", Kind::Controllers, None);
    // With port 0, the kernel chooses one.
    /// Address to listen on for gRPC clients and the web console. Kafka clients can also connect to it
    listen: String = key("listen", Kind::Listener, Some("0.0.0.0:7070"));
    /// Address to listen on for other nodes
    internal_listen: String = key("internal-listen", Kind::Listener, Some("0.0.0.0:7071"));
    /// Address that clients use to reach this node. Defaults to `listen`, with 0.0.0.0 replaced by
    /// the host name
    advertise: Endpoint = key("advertise", Kind::Endpoint, None);
    /// Listeners for Kafka clients, each with the address to listen on and the address to
    /// advertise, such as host=0.0.0.0:9092@127.0.0.1:9092,lan=0.0.0.0:19092@a:19092. Use `none` to
    /// disable them. Defaults to port 9092 on the host of `listen`
    kafka_listeners: Vec<KafkaListener> = key("kafka-listen", Kind::KafkaListeners, None);
    /// Address that other nodes use to reach this node. Defaults to `internal-listen`, with 0.0.0.0
    /// replaced by the host name
    internal_advertise: Endpoint = key("internal-advertise", Kind::Endpoint, None);
    /// Whether the web console on the client port allows changes, is read-only, or is disabled
    console: ConsoleMode = key("console", Kind::Word(&["on", "read-only", "off"]), Some("on"));
    /// Additional comma-separated host names that browsers may use to reach this node's console,
    /// and that requests without TLS or a login may use for the HTTP API.
    /// The advertised name and all IP addresses are always allowed
    console_hosts: Vec<String> = key("console-hosts", Kind::Text, None);
    /// Comma-separated origins, such as https://app.example.com, whose pages may use the HTTP API.
    /// The value * lets pages of any origin read, but not write
    http_allowed_origins: Vec<String> = key("http-allowed-origins", Kind::Text, None);
    /// Credentials directory with this node's tls.crt, tls.key and ca.crt, as written by `quorate
    /// cert create`; required to join a secured cluster. Defaults to `tls` in the data directory,
    /// if it exists
    tls_dir: Option<PathBuf> = key("tls-dir", Kind::Path, None);
    /// Directory with the credentials that links use at their sources: one client credentials
    /// directory per link, named after it. A link without one uses neither TLS nor a login
    link_credentials: Option<PathBuf> = key("link-credentials", Kind::Path, None);
    /// Object store for topics with remote.storage.enable and for metadata backups: s3://BUCKET/PREFIX,
    /// or a directory that all nodes share. A bucket's endpoint and credentials come from the AWS_
    /// environment variables
    store: Option<String> = key("store", Kind::Store, None);
    /// Rack or availability zone of this node; a partition's replicas are spread across racks
    rack: Option<String> = key("rack", Kind::Text, None);
    /// Time allowed for a controlled shutdown after SIGTERM, including the wait for replicas on
    /// other nodes to catch up
    shutdown_timeout: Duration = key("shutdown-timeout", Kind::Duration(0..=HOUR), Some("10s"));
    /// How long a node may make no progress before it is fenced, which means that other nodes take
    /// over its partitions. A node is fenced sooner, after one sixth of this time, if a majority of
    /// the other nodes receive no messages from it
    broker_session_timeout: Duration = key("broker-session-timeout", Kind::Duration(500..=5 * MINUTE), Some("3s"));
    /// Disk space to keep free for metadata and deletions. Defaults to 5% of the disk, with a
    /// minimum of 256 MiB and a maximum of 2 GiB, but never more than a quarter of the disk
    disk_reserve: Option<u64> = key("disk-reserve", Kind::Bytes(MIB..=1_024 * GIB), None);
    /// How often each closed log segment is checked for corruption
    scrub_interval: Duration = key("scrub-interval", Kind::Duration(SECOND..=365 * 24 * HOUR), Some("7d"));
    /// Default number of partitions for a new topic
    num_partitions: u32 = key("num-partitions", Kind::Count(1..=10_000), Some("1"));
    /// Default number of replicas per partition for a new topic, limited to the number of nodes
    default_replication_factor: u32 = key("default-replication-factor", Kind::Count(1..=32), Some("3"));
    /// Create a topic automatically when a Kafka client requests one that does not exist
    auto_create_topics: bool = key("auto-create-topics", Kind::Word(&["true", "false"]), Some("true"));
    /// Memory for records that are being written and read, and for the cache of recent records. At
    /// the limit, requests wait or are refused. Connections use additional memory; the node logs
    /// the overall limit at startup
    memory: u64 = key("memory", Kind::Bytes(64 * MIB..=256 * GIB), Some("1408MiB"));
    /// Number of threads that append and replicate records, each for its share of the partitions.
    /// Defaults to the largest allowed number that is at most a quarter of the cores, and at least 1
    replica_loops: Option<LoopCount> = key("replica-loops", Kind::Word(&["1", "2", "4", "8"]), None);
    /// Maximum number of connections per protocol (gRPC and Kafka). At the limit, idle connections
    /// are closed first, then new ones are refused
    max_connections: usize = key("max-connections", Kind::Count(1..=1_000_000), Some("12000"));
    /// Maximum number of open streaming calls, such as Consume and ProduceStream, per port; further
    /// calls are refused
    max_streams: usize = key("max-streams", Kind::Count(1..=1_000_000), None);
    /// How long a group member may go without a heartbeat before it is removed, unless it requests
    /// its own timeout
    group_session_timeout: Duration = key("group-session-timeout", Kind::Duration(100..=HOUR), Some("45s"));
    /// Maximum number of consumer groups in the cluster. At the limit, creating a group deletes the
    /// group that has been empty the longest, including its committed offsets. With ACLs, the limit
    /// is divided among users, and the deleted group belongs either to the requesting user or to
    /// the user who has the most groups
    max_groups: usize = key("max-groups", Kind::Count(1..=1_000_000), Some("10000"));
    /// Maximum total size of the members' subscriptions in a classic group (the kind that Kafka
    /// clients use). The same limit applies separately to their assignments. Members that exceed it
    /// are refused
    group_max_bytes: usize = key("group-max-bytes", Kind::Bytes(MIB..=MAX_GROUP_BYTES), Some("2MiB"));
    /// How long an empty consumer group and its committed offsets are kept. Only time during which
    /// the cluster is running counts, and the deletion can take up to 20 minutes longer
    offsets_retention: Duration = key("offsets-retention", Kind::Duration(MINUTE..=365 * 24 * HOUR), Some("7d"));
    /// Log level (error, warn, info, debug or trace), optionally per module, such as
    /// info,quorate_broker=debug
    log_level: String = key("log-level", Kind::Levels, Some("info,openraft=error,sled=warn"));
    /// Format of the log output
    log_format: String = key("log-format", Kind::Word(&["text", "json"]), Some("text"));
    // The remaining settings, except `max-streams`, are omitted from the help.
    /// Maximum transaction timeout that a producer may request. An open transaction blocks
    /// read-committed consumers
    transaction_timeout_max: Duration = hidden("transaction-timeout-max", Kind::Duration(SECOND..=24 * HOUR), Some("15m"));
    /// How long a follower may fail to catch up before it is removed from the ISR
    replica_lag_time_max: Duration = hidden("replica-lag-time-max", Kind::Duration(100..=HOUR), Some("10s"));
    /// Maximum bytes per second read while checking segments for corruption
    scrub_bytes_per_second: u64 = hidden("scrub-bytes-per-second", Kind::Bytes(MIB..=16 * GIB), Some("20MiB"));
    /// How long the directory of a deleted partition is kept
    delete_grace: Duration = hidden("delete-grace", Kind::Duration(0..=30 * 24 * HOUR), Some("1m"));
    /// Number of metadata log entries after which a snapshot is taken
    snapshot_every_entries: u64 = hidden("snapshot-every-entries", Kind::Count(10..=10_000_000), Some("10000"));
    /// Number of metadata log bytes after which a snapshot is taken
    snapshot_every_bytes: u64 = hidden("snapshot-every-bytes", Kind::Bytes(MIB..=16 * GIB), Some("64MiB"));
    /// Number of metadata log entries to keep after a snapshot covers them
    snapshot_keep_entries: u64 = hidden("snapshot-keep-entries", Kind::Count(1..=10_000_000), Some("1000"));
    /// How long a partition remembers an idempotent producer after its last write. Producers must
    /// not retry a record for longer than this
    producer_id_expiration: Duration =
        hidden("producer-id-expiration", Kind::Duration(HOUR..=365 * 24 * HOUR), Some("1d"));
    /// How long a produce request may wait, unless it sets its own timeout
    produce_timeout: Duration = hidden("produce-timeout", Kind::Duration(10..=5 * MINUTE), Some("30s"));
    /// Maximum time to receive the body of a request
    receive_timeout: Duration = hidden("receive-timeout", Kind::Duration(SECOND..=HOUR), Some("30s"));
    /// Time after which a Kafka connection without requests is closed, unless its worker has locked records
    kafka_idle_timeout: Duration = hidden("kafka-idle-timeout", Kind::Duration(SECOND..=24 * HOUR), Some("10m"));
    /// Maximum bytes of produced records awaiting acknowledgment; further requests wait. A streamed
    /// batch counts as at least 32 KiB
    produce_bytes: usize = hidden("produce-bytes", Kind::Bytes(MIB..=64 * GIB), None);
    /// Maximum bytes of produce requests that each port receives at a time; further requests are
    /// refused
    request_bytes: usize = hidden("request-bytes", Kind::Bytes(MIB..=64 * GIB), None);
    /// Maximum bytes of records in transit to consumers; above the limit, responses first shrink
    /// and then wait
    fetch_bytes: usize = hidden("fetch-bytes", Kind::Bytes(MIB..=64 * GIB), None);
    /// Size of the cache of recent batches, which serves followers and consumers that are caught up
    tail_cache_bytes: usize = hidden("tail-cache-bytes", Kind::Bytes(0..=64 * GIB), None);
    /// Maximum number of concurrent requests per port; further requests are refused
    max_requests: usize = hidden("max-requests", Kind::Count(1..=1_000_000), None);
    /// Maximum number of concurrent calls per connection; the client queues further calls
    max_streams_per_connection: u32 = hidden("max-streams-per-connection", Kind::Count(1..=100_000), Some("1024"));
    /// Interval between a group member's heartbeats, and the longest time that the coordinator
    /// delays a heartbeat response
    group_heartbeat_interval: Duration = hidden("group-heartbeat-interval", Kind::Duration(50..=MINUTE), None);
    /// Minimum session timeout that a group member may request
    group_session_timeout_min: Duration = hidden("group-session-timeout-min", Kind::Duration(100..=HOUR), Some("1s"));
    /// Maximum session timeout that a group member may request
    group_session_timeout_max: Duration = hidden("group-session-timeout-max", Kind::Duration(100..=HOUR), Some("30m"));
    /// Maximum number of members per consumer group. Defaults to 10000 for classic groups (the kind
    /// that Kafka clients use) and 1000 for other groups
    group_max_members: Option<usize> = hidden("group-max-members", Kind::Count(1..=10_000), None);
    /// Delay each fsync of a log file by this many milliseconds to simulate a slower disk
    test_fsync_delay_ms: u64 = hidden("test-fsync-delay-ms", Kind::Count(0..=MINUTE), Some("0"));
    /// Delay each append to a log file by this many microseconds to simulate a slower CPU
    test_append_delay_us: u64 = hidden("test-append-delay-us", Kind::Count(0..=1_000_000), Some("0"));
    /// Support no higher feature level than this one, to test an upgrade with a single binary
    test_max_level: Option<u32> = hidden("test-max-level", Kind::Count(1..=1_000), None);
    /// Control socket of the `quorate dev` process that runs this node; used by the console
    dev_socket: Option<PathBuf> = hidden("dev-socket", Kind::Path, None);
}

impl SettingDefinition {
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
    fn the_help_shows_32_settings() {
        assert_eq!(KEYS.iter().filter(|key| !key.hidden).count(), 32);
    }

    #[test]
    fn the_error_for_an_invalid_value_names_the_valid_ones() {
        let check = |name: &str, value: &str| SettingDefinition::find(name).unwrap().check(value);
        assert_eq!(
            check("produce-timeout", "10h").unwrap_err().to_string(),
            "must be from 10ms to 5m"
        );
        assert_eq!(
            check("max-requests", "many").unwrap_err().to_string(),
            "must be a whole number, from 1 to 1000000"
        );
        assert_eq!(
            check("log-format", "xml").unwrap_err().to_string(),
            "must be text or json"
        );
        assert_eq!(
            check("replica-loops", "3").unwrap_err().to_string(),
            "must be 1, 2, 4 or 8"
        );
        for levels in ["debug", "warn,quorate_broker=debug,h2::proto=off"] {
            assert_eq!(check("log-level", levels).as_deref(), Ok(levels));
        }
        for wrong in ["", "verbose", "loud=", "=info", "info,", "a b=info"] {
            assert!(check("log-level", wrong).is_err(), "{wrong:?}");
        }
        assert_eq!(check("node-id", "0").as_deref(), Ok("0"));
        assert!(check("node-id", "-1").is_err());
        assert!(check("node-id", "2147483648").is_err());
        assert!(check("listen", "7070").is_err());
    }

    #[test]
    fn a_node_may_listen_on_all_addresses_but_not_advertise_them() {
        let check = |name: &str, value: &str| SettingDefinition::find(name).unwrap().check(value);
        for (listens, reached) in [
            ("listen", "advertise"),
            ("internal-listen", "internal-advertise"),
        ] {
            for every in ["0.0.0.0:7070", "[::]:7070"] {
                assert_eq!(check(listens, every).as_deref(), Ok(every));
                let why = check(reached, every).unwrap_err().to_string();
                assert!(why.contains("wildcard address"), "{why}");
            }
        }
        let why = check("advertise", "PLAINTEXT://a:7070")
            .unwrap_err()
            .to_string();
        assert!(why.contains("PLAINTEXT://"), "{why}");
    }

    #[test]
    fn the_error_for_invalid_controllers_names_the_wrong_part() {
        let three = "1@a:7071, 2@b:7071,3@[::1]:7071";
        assert_eq!(parse_controllers(three).unwrap().len(), 3);
        for (wrong, says) in [
            ("", "must have the form node@host:port"),
            ("127.0.0.1:7071", "must have the form node@host:port"),
            ("1@a:7071,2@b:7071", "2 controllers"),
            ("1@a:7071,1@b:7071,3@c:7071", "twice"),
            ("1@a:7071,2@a:7071,3@c:7071", "twice"),
            ("1@a:7071 2@b:7071 3@c:7071", "node 1: \"a:7071 2@b:7071"),
            ("1@a:7071,2@b,3@c:7071", "node 2: \"b\" has no port"),
            ("1@0.0.0.0:7071", "node 1: 0.0.0.0 is a wildcard address"),
        ] {
            let why = parse_controllers(wrong).unwrap_err().to_string();
            assert!(why.contains(says), "{wrong:?}: {why}");
        }
    }
}
