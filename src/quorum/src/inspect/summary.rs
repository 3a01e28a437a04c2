//! The types that describe a stopped node's metadata, for the offline inspection commands.

use quorate_metadata::{LogId, MetadataImage};

use crate::ids::RaftId;

/// A member of the quorum, according to the metadata of a stopped node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetadataMember {
    /// Node id and directory id.
    pub id: RaftId,
    /// Where other nodes reach it, `host:port`.
    pub address: String,
    /// Whether it votes. Other members are observers.
    pub voter: bool,
}

/// A summary of a stopped node's metadata.
#[derive(Debug, Clone, Default)]
pub struct MetadataSummary {
    /// The last vote as openraft prints it: the term, the candidate, and whether a quorum elected
    /// it.
    pub vote: Option<String>,
    /// The last entry that the node knew to be committed.
    pub committed: Option<LogId>,
    /// The last entry that was removed from the log because a snapshot covers it.
    pub purged: Option<LogId>,
    /// The index of the first entry in the log.
    pub first: Option<u64>,
    /// The last entry in the log, or `purged` if there is none.
    pub last: Option<LogId>,
    /// The number of entries in the log.
    pub entries: u64,
    /// Their encoded size in bytes.
    pub bytes: u64,
    /// The newest intact snapshot: its file, the last entry in it, and the size of its image in
    /// bytes.
    pub snapshot: Option<(String, Option<LogId>, u64)>,
    /// The members as of the last entry in `image`.
    pub members: Vec<MetadataMember>,
    /// The snapshot plus all entries known to be committed.
    pub image: MetadataImage,
}

/// Everything that a stopped node knows of the metadata, including the entries that may not have been committed.
#[derive(Debug, Clone)]
pub struct NodeMetadata {
    /// The image after the last entry of the node's log.
    pub image: MetadataImage,
    /// The members as of that entry.
    pub members: Vec<MetadataMember>,
}

/// One entry of the Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetadataEntry {
    /// The index under which it is stored.
    pub index: u64,
    /// The term of the leader that wrote it, or `None` if the entry cannot be read.
    pub term: Option<u64>,
    /// Its encoded size.
    pub bytes: u64,
    /// `blank`, `membership`, `commands` or `unreadable`.
    pub kind: &'static str,
    /// A description of the content, or the error if it cannot be read.
    pub what: String,
}
