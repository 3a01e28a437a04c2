//! The JSON of Raft's votes, log IDs, memberships and messages, as 1.0.0-rc.2 stores and sends it.
//!
//! These structs define the bytes, so that an update of openraft cannot change them. Its `serde` feature must stay off.
//! Unknown fields are ignored, so a message can gain a field that its receiver may do without.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::{
    StreamAppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::ids::{
    CommittedLeader, Membership, Peer, RaftId, RaftLogId, SnapshotMeta, StoredMembership,
    TypeConfig, Vote,
};

/// A value that is stored or sent as JSON.
pub(crate) trait AsJson: Sized {
    /// The struct whose serde attributes define the JSON.
    type Json: Serialize + DeserializeOwned;

    fn to_json(&self) -> Self::Json;

    /// Fails if the value would break an invariant of its type.
    fn from_json(json: Self::Json) -> io::Result<Self>;
}

impl AsJson for () {
    type Json = ();

    fn to_json(&self) {}

    fn from_json((): ()) -> io::Result<Self> {
        Ok(())
    }
}

impl<T: AsJson> AsJson for Option<T> {
    type Json = Option<T::Json>;

    fn to_json(&self) -> Self::Json {
        self.as_ref().map(T::to_json)
    }

    fn from_json(json: Self::Json) -> io::Result<Self> {
        json.map(T::from_json).transpose()
    }
}

impl<T: AsJson, E: AsJson> AsJson for Result<T, E> {
    type Json = Result<T::Json, E::Json>;

    fn to_json(&self) -> Self::Json {
        self.as_ref().map(T::to_json).map_err(E::to_json)
    }

    fn from_json(json: Self::Json) -> io::Result<Self> {
        match json {
            Ok(value) => T::from_json(value).map(Ok),
            Err(error) => E::from_json(error).map(Err),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LogIdJson {
    /// The leader's term.
    leader_id: u64,
    index: u64,
}

impl AsJson for RaftLogId {
    type Json = LogIdJson;

    fn to_json(&self) -> LogIdJson {
        LogIdJson {
            leader_id: self.committed_leader_id().term,
            index: self.index,
        }
    }

    fn from_json(json: LogIdJson) -> io::Result<Self> {
        Ok(Self::new(CommittedLeader::new(json.leader_id), json.index))
    }
}

#[derive(Serialize, Deserialize)]
struct LeaderJson {
    term: u64,
    voted_for: RaftId,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct VoteJson {
    leader_id: LeaderJson,
    committed: bool,
}

impl AsJson for Vote {
    type Json = VoteJson;

    fn to_json(&self) -> VoteJson {
        let LeaderId { term, voted_for } = self.leader_id;
        VoteJson {
            leader_id: LeaderJson { term, voted_for },
            committed: self.committed,
        }
    }

    fn from_json(json: VoteJson) -> io::Result<Self> {
        let LeaderJson { term, voted_for } = json.leader_id;
        Ok(Self {
            leader_id: LeaderId { term, voted_for },
            committed: json.committed,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MembershipJson {
    /// The voters. There are two sets while they change.
    configs: Vec<BTreeSet<RaftId>>,
    nodes: BTreeMap<RaftId, Peer>,
}

impl AsJson for Membership {
    type Json = MembershipJson;

    fn to_json(&self) -> MembershipJson {
        MembershipJson {
            configs: self.get_joint_config().clone(),
            nodes: self.nodes().map(|(id, peer)| (*id, peer.clone())).collect(),
        }
    }

    fn from_json(json: MembershipJson) -> io::Result<Self> {
        Self::new(json.configs, json.nodes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))
    }
}

#[derive(Serialize, Deserialize)]
struct LastMembershipJson {
    log_id: Option<LogIdJson>,
    membership: MembershipJson,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotMetaJson {
    last_log_id: Option<LogIdJson>,
    last_membership: LastMembershipJson,
    /// Always empty.
    snapshot_id: String,
}

impl AsJson for SnapshotMeta {
    type Json = SnapshotMetaJson;

    fn to_json(&self) -> SnapshotMetaJson {
        SnapshotMetaJson {
            last_log_id: self.last_log_id.to_json(),
            last_membership: LastMembershipJson {
                log_id: self.last_membership.log_id().to_json(),
                membership: self.last_membership.membership().to_json(),
            },
            snapshot_id: String::new(),
        }
    }

    fn from_json(json: SnapshotMetaJson) -> io::Result<Self> {
        let LastMembershipJson { log_id, membership } = json.last_membership;
        Ok(Self {
            last_log_id: AsJson::from_json(json.last_log_id)?,
            last_membership: StoredMembership::new(
                AsJson::from_json(log_id)?,
                Membership::from_json(membership)?,
            ),
        })
    }
}

/// The first message of a snapshot transfer; `length` bytes of data follow.
#[derive(Debug, PartialEq)]
pub(crate) struct SnapshotHead {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) length: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotHeadJson {
    vote: VoteJson,
    meta: SnapshotMetaJson,
    length: u64,
}

impl AsJson for SnapshotHead {
    type Json = SnapshotHeadJson;

    fn to_json(&self) -> SnapshotHeadJson {
        SnapshotHeadJson {
            vote: self.vote.to_json(),
            meta: self.meta.to_json(),
            length: self.length,
        }
    }

    fn from_json(json: SnapshotHeadJson) -> io::Result<Self> {
        Ok(Self {
            vote: Vote::from_json(json.vote)?,
            meta: SnapshotMeta::from_json(json.meta)?,
            length: json.length,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct VoteRequestJson {
    vote: VoteJson,
    last_log_id: Option<LogIdJson>,
    leadership_transfer_from: Option<VoteJson>,
}

impl AsJson for VoteRequest<TypeConfig> {
    type Json = VoteRequestJson;

    fn to_json(&self) -> VoteRequestJson {
        VoteRequestJson {
            vote: self.vote.to_json(),
            last_log_id: self.last_log_id.to_json(),
            leadership_transfer_from: self.leadership_transfer_from.to_json(),
        }
    }

    fn from_json(json: VoteRequestJson) -> io::Result<Self> {
        Ok(Self {
            vote: Vote::from_json(json.vote)?,
            last_log_id: AsJson::from_json(json.last_log_id)?,
            leadership_transfer_from: AsJson::from_json(json.leadership_transfer_from)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct VoteResponseJson {
    vote: VoteJson,
    vote_granted: bool,
    last_log_id: Option<LogIdJson>,
}

impl AsJson for VoteResponse<TypeConfig> {
    type Json = VoteResponseJson;

    fn to_json(&self) -> VoteResponseJson {
        VoteResponseJson {
            vote: self.vote.to_json(),
            vote_granted: self.vote_granted,
            last_log_id: self.last_log_id.to_json(),
        }
    }

    fn from_json(json: VoteResponseJson) -> io::Result<Self> {
        Ok(Self {
            vote: Vote::from_json(json.vote)?,
            vote_granted: json.vote_granted,
            last_log_id: AsJson::from_json(json.last_log_id)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum AppendErrorJson {
    Conflict(LogIdJson),
    HigherVote(VoteJson),
}

impl AsJson for StreamAppendError<TypeConfig> {
    type Json = AppendErrorJson;

    fn to_json(&self) -> AppendErrorJson {
        match self {
            Self::Conflict(log_id) => AppendErrorJson::Conflict(log_id.to_json()),
            Self::HigherVote(vote) => AppendErrorJson::HigherVote(vote.to_json()),
        }
    }

    fn from_json(json: AppendErrorJson) -> io::Result<Self> {
        match json {
            AppendErrorJson::Conflict(log_id) => RaftLogId::from_json(log_id).map(Self::Conflict),
            AppendErrorJson::HigherVote(vote) => Vote::from_json(vote).map(Self::HigherVote),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct TransferRequestJson {
    from_leader: VoteJson,
    to_node_id: RaftId,
    last_log_id: Option<LogIdJson>,
}

impl AsJson for TransferLeaderRequest<TypeConfig> {
    type Json = TransferRequestJson;

    fn to_json(&self) -> TransferRequestJson {
        TransferRequestJson {
            from_leader: self.from_leader().to_json(),
            to_node_id: *self.to_node_id(),
            last_log_id: self.last_log_id().map(AsJson::to_json),
        }
    }

    fn from_json(json: TransferRequestJson) -> io::Result<Self> {
        Ok(Self::new(
            Vote::from_json(json.from_leader)?,
            json.to_node_id,
            AsJson::from_json(json.last_log_id)?,
        ))
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum TransferErrorJson {
    VoteChanged {
        expected: VoteJson,
        actual: VoteJson,
    },
    LogNotFlushed {
        expected: Option<LogIdJson>,
        actual: Option<LogIdJson>,
    },
}

impl AsJson for TransferLeaderError<TypeConfig> {
    type Json = TransferErrorJson;

    fn to_json(&self) -> TransferErrorJson {
        match self {
            Self::VoteChanged { expected, actual } => TransferErrorJson::VoteChanged {
                expected: expected.to_json(),
                actual: actual.to_json(),
            },
            Self::LogNotFlushed { expected, actual } => TransferErrorJson::LogNotFlushed {
                expected: expected.to_json(),
                actual: actual.to_json(),
            },
        }
    }

    fn from_json(json: TransferErrorJson) -> io::Result<Self> {
        Ok(match json {
            TransferErrorJson::VoteChanged { expected, actual } => Self::VoteChanged {
                expected: Vote::from_json(expected)?,
                actual: Vote::from_json(actual)?,
            },
            TransferErrorJson::LogNotFlushed { expected, actual } => Self::LogNotFlushed {
                expected: AsJson::from_json(expected)?,
                actual: AsJson::from_json(actual)?,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use openraft::raft::{StreamAppendResult, TransferLeaderResponse};

    use super::*;
    use crate::codec;

    const ID: &str = r#""1.00000000000000000000000000000001""#;
    const LOG_ID: &str = r#"{"leader_id":3,"index":9}"#;

    fn vote() -> String {
        format!(r#"{{"leader_id":{{"term":4,"voted_for":{ID}}},"committed":true}}"#)
    }

    fn membership() -> String {
        let peer = r#"{"address":"a:1","controllers":{"1":"a:1"}}"#;
        format!(r#"{{"configs":[[{ID}]],"nodes":{{{ID}:{peer}}}}}"#)
    }

    /// Checks that `json` is read as a `T`, and written again byte for byte.
    fn read<T: AsJson>(json: &str) -> T {
        let value = codec::from_json(json.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(codec::to_json(&value)).unwrap(), json);
        value
    }

    #[test]
    fn stored_values_have_the_released_json() {
        let id = RaftId::from(1);
        let log_id = RaftLogId::new(CommittedLeader::new(3), 9);
        assert_eq!(read::<RaftLogId>(LOG_ID), log_id);
        assert_eq!(read::<Vote>(&vote()), Vote::new_committed(4, id));
        assert!(read::<Membership>(&membership()).voter_ids().eq([id]));
    }

    #[test]
    fn messages_have_the_released_json() {
        let vote = vote();
        let membership = membership();
        let last_membership = format!(r#"{{"log_id":{LOG_ID},"membership":{membership}}}"#);
        let meta = format!(
            r#"{{"last_log_id":{LOG_ID},"last_membership":{last_membership},"snapshot_id":""}}"#
        );
        read::<SnapshotHead>(&format!(r#"{{"vote":{vote},"meta":{meta},"length":5}}"#));
        read::<VoteRequest<TypeConfig>>(&format!(
            r#"{{"vote":{vote},"last_log_id":null,"leadership_transfer_from":{vote}}}"#
        ));
        read::<VoteResponse<TypeConfig>>(&format!(
            r#"{{"vote":{vote},"vote_granted":true,"last_log_id":{LOG_ID}}}"#
        ));
        read::<TransferLeaderRequest<TypeConfig>>(&format!(
            r#"{{"from_leader":{vote},"to_node_id":{ID},"last_log_id":{LOG_ID}}}"#
        ));

        for json in [
            format!(r#"{{"Ok":{LOG_ID}}}"#),
            format!(r#"{{"Err":{{"Conflict":{LOG_ID}}}}}"#),
            format!(r#"{{"Err":{{"HigherVote":{vote}}}}}"#),
        ] {
            drop(read::<StreamAppendResult<TypeConfig>>(&json));
        }
        for json in [
            r#"{"Ok":null}"#.to_owned(),
            format!(r#"{{"Err":{{"VoteChanged":{{"expected":{vote},"actual":{vote}}}}}}}"#),
            format!(r#"{{"Err":{{"LogNotFlushed":{{"expected":{LOG_ID},"actual":null}}}}}}"#),
        ] {
            drop(read::<TransferLeaderResponse<TypeConfig>>(&json));
        }
    }
}
