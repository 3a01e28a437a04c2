//! The requests of members of classic groups, and their answers.

use std::sync::Arc;

use quorate_metadata::{Assignment as ClassicAssignment, ClassicMember, Tenant};
use quorate_types::{GroupEpoch, GroupId, InstanceId, MemberId};

use crate::memory::{ITEM_MEMORY, MEMBER_MEMORY};

/// A request of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClassicRequest {
    /// JoinGroup: take part in the next generation.
    Join(Box<Join>),
    /// SyncGroup: fetch the member's assignment. The leader brings all assignments.
    Sync {
        /// The member.
        caller: ClassicCaller,
        /// What the leader assigns. Empty from others.
        assignments: Vec<ClassicAssignment>,
    },
    /// Heartbeat: extend the session.
    Heartbeat(ClassicCaller),
    /// LeaveGroup. A tool names a static member by its instance id alone.
    Leave {
        /// The group.
        group: GroupId,
        /// The member's id, if known.
        member: Option<MemberId>,
        /// Its instance id, if it has one.
        instance: Option<InstanceId>,
    },
}

/// A member of a generation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClassicCaller {
    /// The group.
    pub group: GroupId,
    /// The member.
    pub member: MemberId,
    /// The instance id of a static member.
    pub instance: Option<InstanceId>,
    /// The generation that the member knows.
    pub generation: GroupEpoch,
}

/// A JoinGroup request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    /// The group.
    pub group: GroupId,
    /// The member's id; `None` if it has none yet.
    pub member: Option<MemberId>,
    /// The id that a new member gets. It was never used before.
    pub new_id: MemberId,
    /// Whether a new member without instance id first gets its id, and joins again with it (KIP-394).
    pub joins_twice: bool,
    /// Whether the client understands an answer that tells a leader to keep its last assignment (KIP-814).
    pub can_skip_assignment: bool,
    /// What the members are to each other, such as `consumer`.
    pub protocol_type: String,
    /// The assignors that the member supports, by preference, with what it says of itself for each.
    pub protocols: Vec<(String, Arc<[u8]>)>,
    /// The member's settings. Metadata and assignment are empty.
    pub profile: ClassicMember,
    /// The tenant that sent the request.
    pub tenant: Tenant,
}

impl Join {
    /// About the bytes that the coordinator keeps while the request waits.
    pub(crate) fn memory(&self) -> usize {
        let protocols = self.protocols.iter();
        let protocols = protocols.map(|(name, metadata)| ITEM_MEMORY + name.len() + metadata.len());
        MEMBER_MEMORY
            + self.group.as_str().len()
            + self.protocol_type.len()
            + protocols.sum::<usize>()
    }

    /// The bytes that the member counts against `group-max-bytes`, whichever of its assignors the group chooses.
    pub(crate) fn size(&self) -> usize {
        let metadata = self.protocols.iter().map(|(_, metadata)| metadata.len());
        let id = self.member.as_ref().unwrap_or(&self.new_id);
        self.profile.size(id, metadata.max().unwrap_or(0))
    }
}

/// The answer to a [`ClassicRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClassicAnswer {
    /// To [`ClassicRequest::Join`].
    Joined(Joined),
    /// To [`ClassicRequest::Sync`].
    Synced {
        /// As in [`Join::protocol_type`].
        protocol_type: String,
        /// The assignor of the generation.
        protocol: String,
        /// What the leader assigned to the member.
        assignment: Arc<[u8]>,
    },
    /// To the others.
    Done,
}

/// A generation that a member belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The member's id.
    pub member: MemberId,
    /// The generation.
    pub generation: GroupEpoch,
    /// As in [`Join::protocol_type`].
    pub protocol_type: String,
    /// The assignor that all members support.
    pub protocol: String,
    /// The member that assigns.
    pub leader: MemberId,
    /// For the leader: all members.
    pub members: Vec<(MemberId, Arc<ClassicMember>)>,
    /// Whether the leader must keep the last assignment.
    pub skips_assignment: bool,
}

impl ClassicRequest {
    /// The group that the request concerns.
    pub fn group(&self) -> &GroupId {
        match self {
            Self::Join(join) => &join.group,
            Self::Sync { caller, .. } | Self::Heartbeat(caller) => &caller.group,
            Self::Leave { group, .. } => group,
        }
    }
}
