//! The ids of the quorum's members, and the types that openraft uses.
//!
//! Invariant: a [`RaftId`] always refers to the same log and votes. A node with a different disk has a different
//! directory id, so a node that has forgotten its votes cannot vote again under its old id.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use quorate_types::{DirectoryId, NodeId};
use serde::{Deserialize, Serialize};

/// A member of the metadata quorum: a node on one data directory.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct RaftId {
    /// The node's id.
    pub node: NodeId,
    /// The id of the data directory with its log and vote.
    pub directory: DirectoryId,
}

/// The text is not a [`RaftId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a quorum member's id (node.directory)")]
pub struct InvalidRaftId(String);

impl fmt::Display for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.node, self.directory)
    }
}

impl fmt::Debug for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for RaftId {
    type Err = InvalidRaftId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || InvalidRaftId(text.to_owned());
        let (node, directory) = text.split_once('.').ok_or_else(invalid)?;
        Ok(Self {
            node: node.parse().map_err(|_| invalid())?,
            directory: directory.parse().map_err(|_| invalid())?,
        })
    }
}

impl From<RaftId> for String {
    fn from(id: RaftId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for RaftId {
    type Error = InvalidRaftId;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// A member's entry in the Raft membership. Only openraft's test suite uses the empty default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Peer {
    /// Where other nodes reach it, `host:port`.
    pub(crate) address: String,
    /// The `--controllers` list with which the member last started.
    pub(crate) controllers: BTreeMap<NodeId, String>,
}

/// The payload of a log entry: a serialized batch of metadata commands (a `quorate_metadata::Envelope`).
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proposal(pub(crate) Bytes);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "proposal of {} bytes", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The encoded outcomes of a proposal. Empty for entries that Raft writes itself.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Reply(pub(crate) Vec<u8>);

openraft::declare_raft_types!(
    /// `leader_id_std` allows only one leader per term. A proposal can therefore be tied to a leader by naming its term
    /// ([`Core::propose_in_term`](crate::core::Core::propose_in_term)).
    pub(crate) TypeConfig:
        D = Proposal,
        R = Reply,
        NodeId = RaftId,
        Node = Peer,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type RaftLogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type CommittedLeader = openraft::alias::CommittedLeaderIdOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<RaftId, Peer>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;

/// openraft's test suite makes ids from numbers.
#[cfg(test)]
impl From<u64> for RaftId {
    fn from(number: u64) -> Self {
        Self {
            node: NodeId::new(number as u32),
            directory: DirectoryId::from_bytes(u128::from(number).to_be_bytes()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_read_back_as_it_was_written() {
        let id = RaftId::from(7);
        assert_eq!(id.to_string().parse::<RaftId>().unwrap(), id);
        let json = serde_json::to_string(&std::collections::BTreeMap::from([(id, 1)])).unwrap();
        let back: std::collections::BTreeMap<RaftId, i32> = serde_json::from_str(&json).unwrap();
        assert_eq!(back[&id], 1);
        assert!("7".parse::<RaftId>().is_err());
    }
}
