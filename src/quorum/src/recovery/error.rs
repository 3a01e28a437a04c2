//! The reasons why a step of a recovery is refused or fails.

use std::io;
use std::path::PathBuf;

use quorate_log::LogError;
use quorate_metadata::LogId;
use quorate_types::words::{nodes, with_commas};
use quorate_types::{ClusterId, Endpoint, NodeId, UnsupportedFormat};

/// Formats a position in the metadata log: `entry 81,204 of term 7`.
pub fn describe_entry(id: LogId) -> String {
    format!("entry {} of term {}", with_commas(id.index.get()), id.term)
}

/// Why a step of a recovery failed. Only [`Self::Write`] can leave the data directory changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The data directory is in use, is damaged or belongs to another node.
    #[error(transparent)]
    Directory(#[from] LogError),
    /// The data directory is empty or has never joined a cluster.
    #[error("{0} does not belong to a cluster")]
    NoCluster(PathBuf),
    /// The node's metadata is missing or damaged.
    #[error("the metadata of this node cannot be used: {0}")]
    Metadata(String),
    /// The node's credentials are missing or unusable.
    #[error("this node cannot call the other nodes: {0}")]
    Credentials(String),
    /// The list of lost nodes is wrong, or the image cannot be recovered.
    #[error("{0}")]
    Invalid(String),
    /// The file is not an intact backup.
    #[error("the backup cannot be used: {0}")]
    Backup(String),
    /// The backup is intact, but another build has written it.
    #[error("the backup cannot be used: {0}")]
    BackupFormat(UnsupportedFormat),
    /// The backup and the data directory belong to unrelated clusters.
    #[error("the backup is of cluster {theirs}, but this data directory belongs to cluster {ours}")]
    ForeignBackup {
        /// The cluster of the data directory.
        ours: ClusterId,
        /// The cluster of the backup.
        theirs: ClusterId,
    },
    /// The node's own metadata is newer than the backup.
    #[error(
        "this node has metadata up to {}, but the backup ends at {}",
        describe_entry(*.ours),
        describe_entry(*.backup)
    )]
    OlderBackup {
        /// The last entry of this node.
        ours: LogId,
        /// The last entry in the backup.
        backup: LogId,
    },
    /// A restore from the object store was asked of a node that belongs to a cluster.
    #[error("the data directory {0} is not empty: it belongs to cluster {1}")]
    NotEmpty(PathBuf, ClusterId),
    /// A restore from the object store was asked of a node that the other nodes would not look for.
    #[error("node {0} is not in its own `controllers` list, so the other nodes would not find it")]
    NotController(NodeId),
    /// A controller of the cluster that is to be restored belongs to another one.
    #[error("the `controllers` list names {0}, where a node of cluster {1} is running")]
    ControllerInUse(Endpoint, ClusterId),
    /// A node of the old cluster knows of an active controller.
    #[error("the cluster still has an active controller, according to node {0}")]
    HasLeader(NodeId),
    /// Nodes of the old cluster are running, although without a leader.
    #[error("the old cluster is still running on {}", nodes(.0.iter().copied(), "and"))]
    StillRunning(Vec<NodeId>),
    /// A process listens at a voter's address, but does not identify itself. It could be the leader.
    #[error(
        "a process listens at {address}, the address of voter {node}, but does not respond: {why}"
    )]
    UnknownProcess {
        /// The voter.
        node: NodeId,
        /// Its internal address.
        address: Endpoint,
        /// The error of the call.
        why: std::io::Error,
    },
    /// Another node has already formed a new quorum for this cluster.
    #[error("node {node} at {address} already belongs to a recovery of this cluster")]
    AlreadyRecovered {
        /// That node.
        node: NodeId,
        /// Its internal address.
        address: Endpoint,
    },
    /// The node to join did not respond.
    #[error("{address} did not send its metadata: {why}")]
    Unreachable {
        /// The address that was called.
        address: Endpoint,
        /// The error of the call.
        why: std::io::Error,
    },
    /// The node to join belongs to no cluster, or to the same one, which has not been recovered.
    #[error("the node at {0} does not belong to a recovered cluster")]
    NotRecovered(Endpoint),
    /// The node to join belongs to an unrelated cluster.
    #[error(
        "this data directory belongs to cluster {ours}, but the node at {address} belongs to cluster {theirs}, \
         which was not recovered from it"
    )]
    ForeignCluster {
        /// The cluster of the data directory.
        ours: ClusterId,
        /// The cluster of the other node.
        theirs: ClusterId,
        /// The address that was called.
        address: Endpoint,
    },
    /// This node has metadata that the recovered cluster lacks.
    #[error(
        "this node has metadata up to {}, but the cluster was recovered from {}",
        describe_entry(*.ours),
        describe_entry(*.theirs)
    )]
    KnowsMore {
        /// The last entry of this node.
        ours: LogId,
        /// The last entry that the recovery kept.
        theirs: LogId,
    },
    /// The disk failed while the metadata was being replaced.
    #[error("the new metadata cannot be written: {0}")]
    Write(#[from] io::Error),
}

impl RecoverError {
    /// What the operator can do about the error.
    pub fn advice(&self) -> String {
        let advice = match self {
            Self::Directory(_) => {
                "stop the node first, and run this command as the same user and with the same settings as \
                 `quorate server`"
            }
            Self::NoCluster(_) => {
                "check --data-dir. A node with an empty data directory needs no recovery: start it with a node of \
                 the recovered cluster in --controllers"
            }
            Self::Metadata(_) => {
                "form the new quorum on another node, or from a backup with --image. This node can still join it \
                 with --join, and keeps its records"
            }
            Self::Credentials(_) => "set --tls-dir to the node's certificate directory",
            Self::Invalid(_) => "`quorate recover` without other flags lists the cluster's nodes",
            Self::Backup(_) => "use another file that `quorate cluster backup` has written",
            Self::BackupFormat(_) => "restore it with the version of Quorate that has written it",
            Self::ForeignBackup { .. } => "use a backup of this cluster, or check --data-dir",
            Self::OlderBackup { .. } => {
                "omit --image to use the node's own metadata. To discard it instead, first move the folder \
                 `metadata` out of the data directory"
            }
            Self::NotEmpty(..) => {
                "--from-store is for a cluster that has lost all of its disks. Omit it to recover from this node's \
                 data, or empty the directory"
            }
            Self::NotController(_) => "run this command on one of the new cluster's controllers",
            Self::ControllerInUse(..) => {
                "a restored cluster needs controllers of its own. List other addresses, or stop those nodes and \
                 empty their data directories"
            }
            Self::HasLeader(_) => {
                "the cluster needs no recovery; start this node again, and check `quorate cluster status`"
            }
            Self::StillRunning(_) => {
                "stop all remaining nodes, and compare the output of `quorate recover` on each of them"
            }
            Self::UnknownProcess { .. } => {
                "if that node is frozen, stop it. If the error is about TLS, check this node's certificate with \
                 `quorate cert show`"
            }
            Self::AlreadyRecovered { address, .. } => {
                return format!("join it with `quorate recover --join {address}`");
            }
            Self::Unreachable { .. } | Self::NotRecovered(_) | Self::ForeignCluster { .. } => {
                "start the node on which you ran `quorate recover --new-quorum`, and pass its internal address \
                 (port 7071 by default) to --join"
            }
            Self::KnowsMore { .. } => {
                "the new quorum should have been formed on this node. To give up its newer metadata, move the folder \
                 `metadata` out of the data directory and repeat this command. The node keeps its records"
            }
            Self::Write(_) => "fix the problem with the disk, and run the same command again",
        };
        advice.to_owned()
    }
}
