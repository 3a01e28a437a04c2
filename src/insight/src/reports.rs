//! Node reports: facts that only the node itself knows, such as its version, memory use and disk space.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::SecurityReport;
use quorate_config::SettingValue;
use quorate_queue::QueueProblem;
use quorate_types::{NodeId, Timestamp};
use tokio::time::Instant;

use crate::remote_logs::RemoteProblems;

/// The disk that holds a node's data directory. Sizes are in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Storage {
    /// The total size of the partition logs.
    pub logs: u64,
    /// The part of `logs` that belongs to topics with remote storage.
    pub tiered_logs: u64,
    /// Free space.
    pub free: u64,
    /// Size of the disk.
    pub size: u64,
    /// The space that records may not use, which is reserved for metadata and deletions.
    pub reserve: u64,
    /// An ID that is equal on nodes that share the disk; empty if unknown.
    pub disk: String,
    /// The growth of this node's logs per hour.
    pub logs_per_hour: u64,
    /// The decrease of the free space per hour, from all writers.
    pub used_per_hour: u64,
    /// The path of the data directory.
    pub directory: String,
    /// The median duration of the latest flushes; `None` if there were too few in the last minute.
    pub flush_time: Option<Duration>,
}

/// A node's report about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReport {
    /// The node.
    pub node: NodeId,
    /// The version of its binary.
    pub version: String,
    /// The feature level in its image.
    pub feature_level: u32,
    /// When its process started.
    pub started: Timestamp,
    /// Its resident memory in bytes; 0 if the system does not report it.
    pub memory: u64,
    /// Milliseconds by which its wall clock is ahead of the cluster time, if that is known.
    pub clock_offset_ms: Option<i64>,
    /// Why it is not taking part in the cluster, or `None` if it is ready.
    pub not_ready: Option<String>,
    /// Its disk, if the file system reports a size.
    pub storage: Option<Storage>,
    /// Its explicitly configured settings, by name. All others have their defaults.
    pub settings: BTreeMap<String, SettingValue>,
    /// Its certificate and its callers.
    pub security: SecurityReport,
    /// Why addresses that it advertises to clients do not work, one clause for each.
    pub address_problems: Vec<String>,
    /// The problems of queues in the partitions that it leads.
    pub queue_problems: Vec<QueueProblem>,
    /// The problems of the remote logs that it leads.
    pub remote: RemoteProblems,
}

/// The latest reports of all nodes, and when they were fetched.
pub(crate) type CachedReports = Option<(Instant, Arc<BTreeMap<NodeId, NodeReport>>)>;
