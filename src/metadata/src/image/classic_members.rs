//! The members of a classic group (M23).
//!
//! One member, the group leader, assigns the partitions. The members' metadata and assignments are opaque bytes that
//! only clients interpret. The coordinator limits their size, so that they fit into one entry of the metadata log.

use std::sync::Arc;

use imbl::OrdMap;
use quorate_types::{ErrorCode, InstanceId, MemberId};
use serde::{Deserialize, Serialize};

use crate::codec::base64_bytes;

/// A generation of a classic group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClassicMembers {
    /// The kind of group: `consumer`, or `connect` for Kafka Connect workers.
    pub protocol_type: String,
    /// The name of the assignor that all members support. Empty if the group has no members.
    pub protocol: String,
    /// The member that assigns the partitions. `None` if the group has no members.
    pub leader: Option<MemberId>,
    /// Whether the leader has sent the assignments for this generation.
    pub is_assigned: bool,
    /// All members.
    pub members: OrdMap<MemberId, Arc<ClassicMember>>,
}

/// A member of a classic group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClassicMember {
    /// The instance ID of a static member, which stays the same when its client restarts (KIP-345).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceId>,
    /// The client ID, for display only.
    pub client_id: String,
    /// The client's address, for display only.
    pub client_host: String,
    /// The coordinator removes the member after this time without a heartbeat, in milliseconds.
    pub session_timeout_ms: u32,
    /// How long the member may take to rejoin after a rebalance has started, in milliseconds.
    pub rebalance_timeout_ms: u32,
    /// The member's metadata for [`ClassicMembers::protocol`], such as its subscribed topics.
    #[serde(with = "base64_bytes")]
    pub metadata: Arc<[u8]>,
    /// The assignment from the group leader. Empty until the leader has sent it.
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

/// An upper bound on the bytes that field names and numbers add to a member in the metadata log.
const MEMBER_OVERHEAD: usize = 160;
/// An upper bound on the bytes that field names and punctuation add to an assignment in the metadata log.
const ASSIGNMENT_OVERHEAD: usize = 40;

/// The length of a name after JSON escaping, assuming that it has no control characters.
fn name_size(name: &str) -> usize {
    name.len() + name.matches(['"', '\\']).count()
}

impl ClassicMember {
    /// The bytes that this member uses of `group-max-bytes`, given its ID and the size of its metadata. Because of base64,
    /// the member takes up to a third more in the metadata log.
    pub fn size(&self, id: &MemberId, metadata_bytes: usize) -> usize {
        let instance = self.instance.as_ref().map_or("", InstanceId::as_str);
        let names = [id.as_str(), instance, &self.client_id, &self.client_host];
        MEMBER_OVERHEAD + names.into_iter().map(name_size).sum::<usize>() + metadata_bytes
    }
}

impl Assignment {
    /// The bytes that count against `group-max-bytes`. The assignment takes up to a third more in the metadata log.
    pub fn size(&self) -> usize {
        ASSIGNMENT_OVERHEAD + name_size(self.member.as_str()) + self.assignment.len()
    }
}

/// The group leader's assignment for one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    /// The member.
    pub member: MemberId,
    /// The opaque assignment.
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

impl StoredClassicMembers {
    /// The approximate size in bytes, before the members' metadata is encoded as base64.
    pub(crate) fn size(&self) -> usize {
        let members = self.members.iter();
        let members = members.map(|(id, member)| member.size(id, member.metadata.len()));
        members.sum::<usize>() + self.protocol_type.len() + self.protocol.len()
    }
}

impl ClassicMembers {
    /// Converts the members to the form that is stored in the metadata log and in snapshots.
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

    /// Stores the leader's assignments, which it may send only once per generation.
    pub(crate) fn assign(&mut self, assignments: &[Assignment]) -> Result<(), ErrorCode> {
        if self.is_assigned {
            return Err(ErrorCode::InvalidRequest);
        }

        for assignment in assignments {
            let member = self
                .members
                .get_mut(&assignment.member)
                .ok_or(ErrorCode::UnknownMemberId)?;
            Arc::make_mut(member).assignment = Arc::clone(&assignment.assignment);
        }

        self.is_assigned = true;
        Ok(())
    }

    /// Replaces a static member's former ID with its new one, and keeps its assignment.
    pub(crate) fn replace(
        &mut self,
        former: &MemberId,
        member: &MemberId,
        profile: &ClassicMember,
    ) -> Result<(), ErrorCode> {
        let predecessor = self
            .members
            .remove(former)
            .ok_or(ErrorCode::UnknownMemberId)?;

        let successor = ClassicMember {
            assignment: Arc::clone(&predecessor.assignment),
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
