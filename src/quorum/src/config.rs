//! The configuration of a quorum member, and the errors that can prevent it from starting.

use std::path::PathBuf;
use std::sync::Weak;
use std::time::Duration;

use quorate_log::DataDirectory;
use quorate_net::tls::NodeTls;
use quorate_types::{ClusterId, DirectoryId, Endpoint, Incarnation, NodeId, RaftIndex};

use crate::ids::{Peer, RaftId};
use crate::store::snapshot_policy::SnapshotPolicy;

/// The settings of this node's member of the quorum.
#[derive(Debug, Clone)]
pub struct QuorumConfig {
    /// This node's id.
    pub node: NodeId,
    /// The id of this data directory.
    pub directory: DirectoryId,
    /// The highest metadata log index that this directory has recorded (file `seen-index`). A value lower than the one
    /// that the cluster remembers reveals a restored backup. `None` if the operator has removed the file, which declares
    /// the directory to be up to date.
    pub seen: Option<RaftIndex>,
    /// Identifies this run of the process.
    pub incarnation: Incarnation,
    /// The cluster that this directory belongs to, from `meta.properties`.
    pub cluster_id: Option<ClusterId>,
    /// The data directory, which is migrated when the feature level rises (OPS-24). The quorum must not keep it locked.
    pub data_directory: Weak<DataDirectory>,
    /// `DATA/metadata`, created if missing.
    pub path: PathBuf,
    /// `--controllers`: the nodes to ask for the cluster, which are also the voters if a new one is created (OPS-23).
    pub controllers: Vec<(NodeId, Endpoint)>,
    /// Where other nodes reach this one.
    pub advertise: Endpoint,
    /// The TLS settings for calls to other nodes. If the controller that bootstraps a cluster has a certificate, the
    /// cluster starts with security enabled (SEC-3).
    pub tls: NodeTls,
    /// The interval between a Raft leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout. Must exceed `election_min`.
    pub election_max: Duration,
    /// `broker-session-timeout`, from which the timing of the direct heartbeats between nodes (pulses) is derived.
    pub session_timeout: Duration,
    /// When snapshots are taken, and which entries stay behind them.
    pub snapshots: SnapshotPolicy,
}

impl QuorumConfig {
    /// This node's id in the quorum.
    pub fn raft_id(&self) -> RaftId {
        RaftId {
            node: self.node,
            directory: self.directory,
        }
    }

    /// The membership entry that this node should have.
    pub(crate) fn peer(&self) -> Peer {
        self.peer_at(&self.advertise)
    }

    /// The membership entry of a node at `endpoint` with the same `--controllers` as this node.
    pub(crate) fn peer_at(&self, endpoint: &Endpoint) -> Peer {
        Peer {
            address: endpoint.to_string(),
            controllers: self
                .controllers
                .iter()
                .map(|(node, endpoint)| (*node, endpoint.to_string()))
                .collect(),
        }
    }

    /// Whether this node is listed as a controller.
    pub fn is_controller(&self) -> bool {
        self.controllers.iter().any(|(node, _)| *node == self.node)
    }
}

/// Why the quorum did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QuorumError {
    /// The settings are inconsistent.
    #[error("the metadata quorum cannot be set up: {0}")]
    Config(String),
    /// The directory could not be opened, read or synced.
    #[error("the metadata in {path} cannot be used: {reason}")]
    Storage {
        /// The metadata directory.
        path: PathBuf,
        /// The damage or I/O error, and what to do.
        reason: String,
    },
    /// The data directory belongs to one cluster, but its metadata or the controllers belong to another.
    #[error(
        "this data directory belongs to cluster {ours}, but {who} belongs to cluster {theirs}: \
         check --data-dir and --controllers"
    )]
    ForeignCluster {
        /// The cluster named by `meta.properties` or by the metadata.
        ours: ClusterId,
        /// The cluster of the metadata or the controller.
        theirs: ClusterId,
        /// A description of what belongs to the other cluster: the metadata or a controller.
        who: String,
    },
    /// The node's cluster has been recovered without it (OPS-31).
    #[error("{0}")]
    Recovered(String),
    /// `meta.properties` names a cluster, but the Raft log and the vote are missing. The node could
    /// vote a second time in a term.
    #[error(
        "the metadata in {path} is missing, although this directory belongs to cluster {cluster}: \
         restore it, or empty the whole data directory so that the node joins as a new member. If \
         `quorate recover` was interrupted, run it again"
    )]
    MetadataMissing {
        /// The metadata directory.
        path: PathBuf,
        /// The cluster in `meta.properties`.
        cluster: ClusterId,
    },
}
