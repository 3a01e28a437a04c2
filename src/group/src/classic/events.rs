//! The requests and responses of the classic group protocol, independent of their encoding.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_metadata::{Assignment as ClassicAssignment, ClassicMember, Tenant};
use quorate_types::{GroupEpoch, GroupId, InstanceId, MemberId, TopicPartition};

use crate::memory::{ITEM_MEMORY, MEMBER_MEMORY};

/// The members of a classic group during its join phase: those of the current generation that have not left, and those that
/// are joining.
pub type RebalancingMembers = BTreeMap<MemberId, Arc<ClassicMember>>;

/// A request from a member of a classic group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClassicRequest {
    /// JoinGroup: join the next generation.
    Join(Box<Join>),
    /// SyncGroup: fetch the member's assignment. The group leader's request carries the assignments of all members.
    Sync {
        /// The member.
        caller: ClassicCaller,
        /// The assignments of all members. Empty unless the caller is the group leader.
        assignments: Vec<ClassicAssignment>,
    },
    /// Heartbeat: extend the session.
    Heartbeat(ClassicCaller),
    /// LeaveGroup: remove a member. Admin tools identify a static member by its instance ID alone.
    Leave {
        /// The group.
        group: GroupId,
        /// The member ID, if known.
        member: Option<MemberId>,
        /// The instance ID of a static member.
        instance: Option<InstanceId>,
    },
}

/// Identifies the member that sends a request, and the generation that it believes to be current.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClassicCaller {
    /// The group.
    pub group: GroupId,
    /// The member.
    pub member: MemberId,
    /// The instance ID of a static member.
    pub instance: Option<InstanceId>,
    /// The generation that the member knows.
    pub generation: GroupEpoch,
}

/// A JoinGroup request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    /// The group.
    pub group: GroupId,
    /// The member ID, or `None` if the member has none yet.
    pub member: Option<MemberId>,
    /// The ID to give to a new member. It must never have been used before.
    pub new_id: MemberId,
    /// Whether a new dynamic member is first told its member ID, and must then join again with it (KIP-394).
    pub requires_known_member_id: bool,
    /// Whether the client understands a response that tells the group leader to keep the current assignment (KIP-814).
    pub can_skip_assignment: bool,
    /// The kind of group, such as `consumer` or `connect`.
    pub protocol_type: String,
    /// The assignors that the member supports, in order of preference, each with the member's metadata for it.
    pub protocols: Vec<(String, Arc<[u8]>)>,
    /// The member's settings. Its `metadata` and `assignment` fields are not filled in yet.
    pub profile: ClassicMember,
    /// The user that sent the request, and to whom the group is charged.
    pub tenant: Tenant,
}

impl Join {
    /// The approximate number of bytes that the coordinator holds while the request waits.
    pub(crate) fn pending_request_bytes(&self) -> usize {
        let protocols = self.protocols.iter();
        let protocols = protocols.map(|(name, metadata)| ITEM_MEMORY + name.len() + metadata.len());
        MEMBER_MEMORY
            + self.group.as_str().len()
            + self.protocol_type.len()
            + protocols.sum::<usize>()
    }

    /// The bytes that the member counts against `group-max-bytes`, whichever of its assignors the group chooses.
    pub(crate) fn max_member_bytes(&self) -> usize {
        let metadata = self.protocols.iter().map(|(_, metadata)| metadata.len());
        let id = self.member.as_ref().unwrap_or(&self.new_id);
        self.profile.size(id, metadata.max().unwrap_or(0))
    }
}

/// The response to a [`ClassicRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClassicAnswer {
    /// The response to [`ClassicRequest::Join`].
    Joined(Joined),
    /// The response to [`ClassicRequest::Sync`].
    Synced {
        /// As in [`Join::protocol_type`].
        protocol_type: String,
        /// The assignor of the generation.
        protocol: String,
        /// The member's assignment, as encoded by the group leader.
        assignment: Arc<[u8]>,
    },
    /// The response to [`ClassicRequest::Sync`] in a group whose partitions the coordinator assigns (G8). Its protocol
    /// type is `consumer`.
    Assigned {
        /// The client-side assignor that the member prefers.
        protocol: String,
        /// The partitions that the member may read.
        partitions: Vec<TopicPartition>,
    },
    /// The response to a heartbeat or a request to leave.
    Done,
}

/// A JoinGroup response, which describes the generation that the member has joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The member ID.
    pub member: MemberId,
    /// The generation.
    pub generation: GroupEpoch,
    /// As in [`Join::protocol_type`].
    pub protocol_type: String,
    /// The assignor that all members support.
    pub protocol: String,
    /// The group leader, which computes the assignment. `None` if the coordinator does that (G8).
    pub leader: Option<MemberId>,
    /// All members of the generation. Empty unless the member is the group leader.
    pub members: Vec<(MemberId, Arc<ClassicMember>)>,
    /// Whether the group leader must keep the current assignment instead of computing a new one.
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
