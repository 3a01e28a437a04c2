//! The members of a classic group. One of them, the leader, assigns the partitions. What members say of
//! themselves, and what the leader assigns, are bytes that only clients understand.
//!
//! Bounds: the coordinator limits these bytes, so that one entry of the log can hold them.

use std::sync::Arc;

use imbl::OrdMap;
use quorate_types::{ErrorCode, InstanceId, MemberId};
use serde::{Deserialize, Serialize};

use crate::base64_bytes;

/// A generation of a classic group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClassicMembers {
    /// What the members are to each other: `consumer`, or `connect` for the workers of Kafka Connect.
    pub protocol_type: String,
    /// The assignor that all members support, by the name that clients give it. Empty without members.
    pub protocol: String,
    /// The member that assigns. `None` without members.
    pub leader: Option<MemberId>,
    /// Whether the leader has assigned in this generation.
    pub is_assigned: bool,
    /// All members.
    pub members: OrdMap<MemberId, Arc<ClassicMember>>,
}

/// A member of a classic group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClassicMember {
    /// The instance id of a static member, which stays the same when its client restarts (KIP-345).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceId>,
    /// The client's name. It is only shown.
    pub client_id: String,
    /// The client's address. It is only shown.
    pub client_host: String,
    /// The coordinator removes the member after this time without a heartbeat, in milliseconds.
    pub session_timeout_ms: u32,
    /// How long the member may take to join again after others have joined or left, in milliseconds.
    pub rebalance_timeout_ms: u32,
    /// What the member says of itself for [`ClassicMembers::protocol`], such as its topics.
    #[serde(with = "base64_bytes")]
    pub metadata: Arc<[u8]>,
    /// What the leader assigned to it. Empty before.
    #[serde(
        default = "no_bytes",
        skip_serializing_if = "is_empty",
        with = "base64_bytes"
    )]
    pub assignment: Arc<[u8]>,
}

fn no_bytes() -> Arc<[u8]> {
    Arc::default()
}

fn is_empty(bytes: &Arc<[u8]>) -> bool {
    bytes.is_empty()
}

/// A change of a classic group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum ClassicChange {
    /// A new generation. Nothing is assigned in it yet.
    Generation(StoredClassicMembers),
    /// What the leader has assigned in this generation. The others get nothing.
    Assignments(Vec<Assignment>),
    /// A static member has come back under another id. The generation and its assignment stay.
    Replacement {
        /// The id that it had.
        former: MemberId,
        /// Its new id.
        member: MemberId,
        /// Its new timeouts and metadata. The assignment is empty.
        profile: Box<ClassicMember>,
    },
}

impl ClassicChange {
    /// About how many bytes the change takes in the metadata log.
    pub fn size(&self) -> usize {
        let bytes = match self {
            Self::Generation(next) => {
                let members = next.members.iter();
                let members = members.map(|(id, member)| member.size(id, member.metadata.len()));
                members.sum::<usize>() + next.protocol_type.len() + next.protocol.len()
            }
            Self::Assignments(assignments) => assignments.iter().map(Assignment::size).sum(),
            Self::Replacement {
                member, profile, ..
            } => profile.size(member, profile.metadata.len()),
        };
        // Base64 turns three bytes into four.
        bytes / 3 * 4
    }
}

/// The most bytes that field names and numbers add to a member in the metadata log.
const MEMBER_OVERHEAD: usize = 160;
/// The same for an assignment.
const ASSIGNMENT_OVERHEAD: usize = 40;

/// The most bytes that a name without control characters takes in JSON.
fn name_size(name: &str) -> usize {
    name.len() + name.matches(['"', '\\']).count()
}

impl ClassicMember {
    /// The bytes that count against `group-max-bytes` if the member has this id and this many bytes of metadata. The member
    /// takes at most a third more in the metadata log.
    pub fn size(&self, id: &MemberId, metadata_bytes: usize) -> usize {
        let instance = self.instance.as_ref().map_or("", InstanceId::as_str);
        let names = [id.as_str(), instance, &self.client_id, &self.client_host];
        MEMBER_OVERHEAD + names.into_iter().map(name_size).sum::<usize>() + metadata_bytes
    }
}

impl Assignment {
    /// The bytes that count against `group-max-bytes`. The assignment takes at most a third more in the metadata log.
    pub fn size(&self) -> usize {
        ASSIGNMENT_OVERHEAD + name_size(self.member.as_str()) + self.assignment.len()
    }
}

/// What a leader assigns to a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    /// The member.
    pub member: MemberId,
    /// What it gets.
    #[serde(with = "base64_bytes")]
    pub assignment: Arc<[u8]>,
}

/// [`ClassicMembers`] as stored in the image and in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredClassicMembers {
    protocol_type: String,
    protocol: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leader: Option<MemberId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_assigned: bool,
    members: Vec<(MemberId, ClassicMember)>,
}

impl ClassicMembers {
    /// The form in which the log and the image have it.
    pub fn to_stored(&self) -> StoredClassicMembers {
        let members = self.members.iter();
        StoredClassicMembers {
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            is_assigned: self.is_assigned,
            members: members
                .map(|(id, member)| (id.clone(), ClassicMember::clone(member)))
                .collect(),
        }
    }

    /// Stores what the leader has assigned.
    pub(crate) fn assign(&mut self, assignments: &[Assignment]) -> Result<(), ErrorCode> {
        if self.is_assigned {
            return Err(ErrorCode::InvalidRequest);
        }
        for assigned in assignments {
            let member = self
                .members
                .get_mut(&assigned.member)
                .ok_or(ErrorCode::UnknownMemberId)?;
            Arc::make_mut(member).assignment = Arc::clone(&assigned.assignment);
        }
        self.is_assigned = true;
        Ok(())
    }

    /// Gives the place of a static member to its new id.
    pub(crate) fn replace(
        &mut self,
        former: &MemberId,
        member: &MemberId,
        profile: &ClassicMember,
    ) -> Result<(), ErrorCode> {
        let place = self
            .members
            .remove(former)
            .ok_or(ErrorCode::UnknownMemberId)?;
        let successor = ClassicMember {
            assignment: Arc::clone(&place.assignment),
            ..profile.clone()
        };
        self.members.insert(member.clone(), Arc::new(successor));
        if self.leader.as_ref() == Some(former) {
            self.leader = Some(member.clone());
        }
        Ok(())
    }
}

impl From<StoredClassicMembers> for ClassicMembers {
    fn from(stored: StoredClassicMembers) -> Self {
        let members = stored.members.into_iter();
        Self {
            protocol_type: stored.protocol_type,
            protocol: stored.protocol,
            leader: stored.leader,
            is_assigned: stored.is_assigned,
            members: members.map(|(id, member)| (id, Arc::new(member))).collect(),
        }
    }
}
