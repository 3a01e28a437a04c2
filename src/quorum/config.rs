//! The settings of a member of the quorum, and the errors of its start.

use std::path::PathBuf;
use std::time::Duration;

use quorate_net::tls::NodeTls;
use quorate_types::{ClusterId, DirectoryId, Endpoint, Incarnation, NodeId, RaftIndex};

use crate::ids::{Peer, RaftId};

/// The settings of this node's member of the quorum.
#[derive(Debug, Clone)]
pub struct QuorumConfig {
    /// This node's id.
    pub node: NodeId,
    /// The id of this data directory.
    pub directory: DirectoryId,
    /// The highest metadata log index that this directory has recorded (file `seen-index`). `None` if
    /// the operator removed the file: the directory then counts as the newest copy of itself.
    pub seen: Option<RaftIndex>,
    /// Identifies this run of the process.
    pub incarnation: Incarnation,
    /// The cluster that this directory belongs to, from `meta.properties`.
    pub cluster_id: Option<ClusterId>,
    /// `DATA/metadata`, created if missing.
    pub path: PathBuf,
    /// `--controllers`: the voters of a new cluster, the same list on every node.
    pub controllers: Vec<(NodeId, Endpoint)>,
    /// Where other nodes reach this one.
    pub advertise: Endpoint,
    /// How it calls other nodes. A cluster whose first controller has a certificate begins with security on (SEC-3).
    pub tls: NodeTls,
    /// The interval between a Raft leader's heartbeats.
    pub heartbeat: Duration,
    /// The shortest time without a leader after which a voter starts an election.
    pub election_min: Duration,
    /// The longest such time; must exceed `election_min`.
    pub election_max: Duration,
    /// `broker-session-timeout`, from which the times of the pulses follow.
    pub session_timeout: Duration,
    /// Entries between two snapshots.
    pub snapshot_every: u64,
    /// Bytes of entries between two snapshots, if they come first.
    pub snapshot_every_bytes: u64,
    /// Entries that stay in the log although a snapshot covers them, for members that lag a little.
    pub snapshot_keep: u64,
}

impl QuorumConfig {
    /// This node's id in the quorum.
    pub fn raft_id(&self) -> RaftId {
        RaftId {
            node: self.node,
            directory: self.directory,
        }
    }

    /// This node as the membership should describe it.
    pub(crate) fn peer(&self) -> Peer {
        self.peer_at(&self.advertise)
    }

    /// A member at `endpoint` with the same `--controllers` as this node.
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
    /// A setting does not fit the others.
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
    /// The directory belongs to one cluster, the metadata in it or a controller to another.
    #[error(
        "this data directory belongs to cluster {ours}, but {who} belongs to cluster {theirs}: \
         check --data-dir and --controllers"
    )]
    ForeignCluster {
        /// The cluster named by `meta.properties` or by the metadata.
        ours: ClusterId,
        /// The cluster of the metadata or the controller.
        theirs: ClusterId,
        /// The metadata or the controller, in words.
        who: String,
    },
    /// `meta.properties` names a cluster, but the Raft log and the vote are missing. The node could
    /// vote a second time in a term.
    #[error(
        "the metadata in {path} is missing, although this directory belongs to cluster {cluster}: \
         restore it, or empty the whole data directory so that the node joins as a new member"
    )]
    MetadataMissing {
        /// The metadata directory.
        path: PathBuf,
        /// The cluster in `meta.properties`.
        cluster: ClusterId,
    },
}
