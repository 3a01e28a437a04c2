//! The input and output of a [`crate::Coordinator`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::classic_events::ClassicAnswer;
use quorate_metadata::{AlterGroup, MemberProfile, MetadataImage, Tenant};
use quorate_types::{ErrorCode, GroupEpoch, GroupId, MemberId, NodeId, TopicPartition};

/// The state of the node when the coordinator handles an event.
pub struct Context<'a> {
    /// The time on this node's clock.
    pub now: Duration,
    /// When this node sent the last controller heartbeat that counts. One counts when the
    /// controller has answered it and this node's image has reached the controller's image of that
    /// moment. Earlier than the coordinator's start if there is none.
    pub controller_contact: Duration,
    /// The newest metadata image.
    pub image: &'a Arc<MetadataImage>,
}

/// Identifies a request until it is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// Identifies a proposal until its outcome is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ProposalId(pub u64);

/// The outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposalResult {
    /// The change was applied.
    Applied,
    /// The change was refused and had no effect.
    Refused(ErrorCode),
    /// The outcome is unknown: the change may have been applied, or may be applied later.
    Unknown,
}

/// Whether a heartbeat ends the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Leave {
    /// The member stays.
    #[default]
    No,
    /// The member leaves the group.
    ForGood,
    /// A static member stops and will return under its instance id. It keeps its partitions until
    /// its session times out (KIP-345). Any other member leaves for good.
    ForNow,
}

/// A member's heartbeat (KIP-848).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The group's id.
    pub group: GroupId,
    /// The member's id.
    pub member: MemberId,
    /// The member epoch that the member knows; 0 to join.
    pub epoch: GroupEpoch,
    /// All partitions that the member owns and may read. If `epoch` is current, a partition that it
    /// must revoke and does not list here counts as revoked.
    pub owned: BTreeSet<TopicPartition>,
    /// The owned partitions that the member's application will be busy with for long.
    pub in_use: BTreeSet<TopicPartition>,
    /// The member's subscription and settings. Required to join. Send it with every heartbeat: a
    /// coordinator may answer before a changed profile is committed, and lose the change if it fails.
    pub profile: Option<MemberProfile>,
    /// Whether the member leaves.
    pub leave: Leave,
    /// How long the answer may wait for a new assignment.
    pub wait: Duration,
    /// The tenant that sent the heartbeat.
    pub tenant: Tenant,
}

/// The coordinator's answer to a heartbeat. `P` names a partition, as in [`crate::Member`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer<P = TopicPartition> {
    /// The member epoch.
    pub epoch: GroupEpoch,
    /// All partitions that the member may read. It must revoke any other partition that it owns.
    pub assigned: Vec<P>,
    /// How often the member should send heartbeats.
    pub heartbeat_interval: Duration,
    /// The session times out this long after the last heartbeat that the coordinator received.
    pub session_timeout: Duration,
}

/// Why a group request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// Another node coordinates the group.
    #[error("another node coordinates the group")]
    NotCoordinator {
        /// The group's coordinator, if known.
        coordinator: Option<NodeId>,
    },
    /// This node has not heard from the controller for too long.
    #[error(
        "this node has lost contact with the controller and cannot coordinate the group; try again"
    )]
    CutOff,
    /// The group has no such member.
    #[error(
        "the group has no member {0} because it left or its session timed out; join again with a new member id"
    )]
    UnknownMember(MemberId),
    /// The group does not exist.
    #[error("there is no group {0}")]
    UnknownGroup(GroupId),
    /// The request has a newer epoch than the member.
    #[error("the request's member epoch is newer than the member's epoch {current}")]
    FencedEpoch {
        /// The member's current epoch.
        current: GroupEpoch,
    },
    /// Another member uses the same instance id.
    #[error(
        "another member is using this instance id; wait until its session times out, or choose another instance id"
    )]
    UnreleasedInstance,
    /// The group has the maximum number of members.
    #[error("the group already has {0} members, which is the limit set by `group-max-members`")]
    GroupFull(usize),
    /// The tenant has its share of the groups, and no idle group can make room.
    #[error(
        "there is no room for another group: `max-groups` is {0}, and the groups that count against this user's \
         share all have members; stop some of them, or raise it on every node"
    )]
    TooManyGroups(usize),
    /// The groups of the tenant take its whole share of the cluster's metadata.
    #[error(
        "the members and committed offsets of this user's groups fill its share of the cluster's metadata; delete \
         groups that are no longer needed"
    )]
    MetadataFull,
    /// The members of the tenant take its whole share of the coordinator's memory.
    #[error(
        "too many members of this user are joining groups at this coordinator; try again later"
    )]
    Overloaded,
    /// The group still has members.
    #[error("the group has members; stop them first")]
    NonEmpty,
    /// The members use the other group protocol, or have no assignor in common with a new one.
    #[error(
        "the group's members use a different group protocol or share no assignor with this member; choose \
         another group id, or stop them first"
    )]
    OtherProtocol,
    /// The members of a classic group must join again.
    #[error("the group is rebalancing; rejoin the group")]
    Rebalancing,
    /// The request names another generation of a classic group.
    #[error("the group is now at generation {current}; rejoin the group")]
    IllegalGeneration {
        /// The current generation.
        current: GroupEpoch,
    },
    /// A new member of a classic group has to join with this id (KIP-394).
    #[error("join the group again with the member id {0}")]
    MemberIdRequired(MemberId),
    /// Another member has taken over the instance id.
    #[error(
        "another member has joined with this instance id; each member needs a unique instance id"
    )]
    FencedInstance,
    /// No member has the instance id.
    #[error("the group has no member with this instance id")]
    UnknownInstance,
    /// What the members say of themselves, or what the leader assigns, is too large.
    #[error(
        "the group's subscriptions or assignments would take {bytes} bytes, but `group-max-bytes` is {limit}; \
         raise it on every node"
    )]
    TooLarge {
        /// The size that the group would have.
        bytes: usize,
        /// The maximum size.
        limit: usize,
    },
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The quorum did not decide in time.
    #[error("the metadata quorum did not confirm the change in time")]
    Undecided,
    /// Too many commits wait for the quorum.
    #[error("too many offset commits are waiting for the metadata quorum; try again later")]
    Throttled,
}

impl GroupError {
    /// The error code that clients receive.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotCoordinator { coordinator: None } | Self::CutOff => {
                ErrorCode::CoordinatorNotAvailable
            }
            Self::NotCoordinator { .. } => ErrorCode::NotCoordinator,
            Self::UnknownMember(_) | Self::UnknownInstance => ErrorCode::UnknownMemberId,
            Self::UnknownGroup(_) => ErrorCode::GroupIdNotFound,
            Self::FencedEpoch { .. } => ErrorCode::FencedMemberEpoch,
            Self::UnreleasedInstance => ErrorCode::UnreleasedInstanceId,
            Self::GroupFull(_) | Self::MetadataFull => ErrorCode::GroupMaxSizeReached,
            Self::TooManyGroups(_) => ErrorCode::PolicyViolation,
            Self::TooLarge { .. } => ErrorCode::MessageTooLarge,
            Self::NonEmpty => ErrorCode::NonEmptyGroup,
            Self::OtherProtocol => ErrorCode::InconsistentGroupProtocol,
            Self::Rebalancing => ErrorCode::RebalanceInProgress,
            Self::IllegalGeneration { .. } => ErrorCode::IllegalGeneration,
            Self::MemberIdRequired(_) => ErrorCode::MemberIdRequired,
            Self::FencedInstance => ErrorCode::FencedInstanceId,
            Self::Invalid(_) => ErrorCode::InvalidRequest,
            Self::Undecided => ErrorCode::RequestTimedOut,
            Self::Throttled | Self::Overloaded => ErrorCode::ThrottlingQuotaExceeded,
        }
    }
}

/// What the caller must do for the coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Propose a change to the quorum, then report its outcome with
    /// [`crate::Coordinator::on_proposal_result`].
    Propose {
        /// The proposal's id.
        id: ProposalId,
        /// The change to propose.
        change: AlterGroup,
    },
    /// Answer a request. Each request gets exactly one answer.
    Answer {
        /// The request's id.
        request: RequestId,
        /// The answer.
        result: Result<Answer, GroupError>,
    },
    /// Answer a request of a classic group's member.
    AnswerClassic {
        /// The request's id.
        request: RequestId,
        /// The answer.
        result: Result<ClassicAnswer, GroupError>,
    },
}
