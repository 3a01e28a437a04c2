//! What only a node itself knows: its version, memory and disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_auth::SecurityReport;
use quorate_config::Setting;
use quorate_types::{NodeId, Timestamp};
use tokio::time::Instant;

/// The disk with a node's data directory, in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Storage {
    /// All logs of partitions.
    pub logs: u64,
    /// Free space.
    pub free: u64,
    /// Size of the disk.
    pub size: u64,
    /// What records leave free for metadata and deletions.
    pub reserve: u64,
    /// Tells which nodes share the disk; empty if unknown.
    pub disk: String,
    /// Bytes an hour by which this node's logs grow.
    pub logs_per_hour: u64,
    /// Bytes an hour by which the free space shrinks, whoever writes.
    pub used_per_hour: u64,
}

/// A node about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReport {
    /// The node.
    pub node: NodeId,
    /// The version of its binary.
    pub version: String,
    /// When its process started.
    pub started: Timestamp,
    /// Its resident memory in bytes; 0 if the system does not tell.
    pub memory: u64,
    /// Why it takes no part in the cluster, if it does not.
    pub not_ready: Option<String>,
    /// Its disk, if the file system tells its size.
    pub storage: Option<Storage>,
    /// The settings that were given to it, by name. All others have their defaults.
    pub settings: BTreeMap<String, Setting>,
    /// Its certificate and its callers.
    pub security: SecurityReport,
}

/// The last reports of all nodes, and when they were asked for.
pub(crate) type CachedReports = Option<(Instant, Arc<BTreeMap<NodeId, NodeReport>>)>;
