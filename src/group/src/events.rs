//! The input and output of a [`crate::Coordinator`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{AlterGroup, MemberProfile, MetadataImage, Tenant};
use quorate_types::{ErrorCode, GroupEpoch, GroupId, MemberId, NodeId, TopicPartition};

use crate::classic::events::ClassicAnswer;

/// The state of the node when the coordinator handles an event.
pub struct Context<'a> {
    /// The time on this node's clock.
    pub now: Duration,
    /// When this node sent the last heartbeat to the controller that got a valid response. A response is valid once this
    /// node's image has caught up with the controller's (M16). Before the first valid response, this time is earlier than
    /// the coordinator's start.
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
    None,
    /// The member leaves the group permanently.
    Permanent,
    /// A static member stops and will return under its instance ID. It keeps its partitions until its session times out
    /// (KIP-345). For a dynamic member, this is the same as [`Leave::Permanent`].
    Temporary,
}

/// A member's heartbeat (KIP-848).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The group ID.
    pub group: GroupId,
    /// The member ID.
    pub member: MemberId,
    /// The member epoch that the member knows; 0 to join.
    pub epoch: GroupEpoch,
    /// All partitions that the member owns. If `epoch` is current, a partition that the member must revoke and does not
    /// list here counts as released.
    pub owned: BTreeSet<TopicPartition>,
    /// The owned partitions that the member's application is still processing, and is not expected to finish soon.
    pub in_use: BTreeSet<TopicPartition>,
    /// The member's subscription and settings, which are required to join. Send them with every heartbeat, because a
    /// coordinator may respond before a changed profile is committed. If that coordinator then fails, the change is lost.
    /// Without a profile, the heartbeat of a Kafka client only extends its session, and releases nothing (G2).
    pub profile: Option<MemberProfile>,
    /// Whether the member leaves.
    pub leave: Leave,
    /// How long the coordinator may delay its response while it waits for a new assignment.
    pub wait: Duration,
    /// The user that sent the heartbeat, and to whom the group is charged.
    pub tenant: Tenant,
}

/// The coordinator's response to a heartbeat. `P` identifies a partition, as in [`crate::Member`].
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
    /// A member that uses Kafka's consumer protocol is about to be removed, and must rejoin under the same ID (G5).
    #[error(
        "the member has exceeded a timeout or has been removed; give up its partitions and join again"
    )]
    Expelled,
    /// Another member is using the same instance ID.
    #[error(
        "another member is using this instance id; wait until its session times out, or choose another instance id"
    )]
    UnreleasedInstance,
    /// The group has the maximum number of members.
    #[error("the group already has {0} members, which is the limit set by `group-max-members`")]
    GroupFull(usize),
    /// The tenant has reached its share of `max-groups`, and has no idle group that could be evicted.
    #[error(
        "there is no room for another group: `max-groups` is {0}, and the groups that count against this user's \
         share all have members; stop some of them, or raise it on every node"
    )]
    TooManyGroups(usize),
    /// The tenant's groups use its whole share of the cluster's metadata.
    #[error(
        "the members and committed offsets of this user's groups fill its share of the cluster's metadata; delete \
         groups that are no longer needed"
    )]
    MetadataFull,
    /// The tenant's members use its whole share of the coordinator's memory.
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
    /// A consumer wants to join a queue that has workers (Q1).
    #[error(
        "the group is a queue (a share group) with running workers, so a consumer cannot join it; choose another \
         group id, or stop the workers first"
    )]
    IsQueue,
    /// A worker wants to join a group that has consumers (Q1).
    #[error(
        "the group is a consumer group with running members, so a worker of a queue (a share group) cannot join it; \
         choose another group id, or stop the consumers first"
    )]
    IsNotQueue,
    /// The members of a classic group must join again.
    #[error("the group is rebalancing; rejoin the group")]
    Rebalancing,
    /// The request carries a generation that is not the classic group's current one.
    #[error("the group is now at generation {current}; rejoin the group")]
    IllegalGeneration {
        /// The current generation.
        current: GroupEpoch,
    },
    /// A new member of a classic group must join again with this ID (KIP-394).
    #[error("join the group again with the member id {0}")]
    MemberIdRequired(MemberId),
    /// Another member has taken over the instance ID.
    #[error(
        "another member has joined with this instance id; each member needs a unique instance id"
    )]
    FencedInstance,
    /// No member has the instance ID.
    #[error("the group has no member with this instance id")]
    UnknownInstance,
    /// The members' metadata or the group leader's assignments are too large.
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
    /// A classic group cannot be converted to server-side assignment (G9).
    #[error(
        "the group uses the classic protocol and cannot be converted, because {0}; choose another group id, or set \
         group.protocol=classic"
    )]
    NotConvertible(&'static str),
    /// A heartbeat omits fields that the member has not sent on this connection (G2).
    #[error(
        "this connection has not received the member's subscription yet; send a full heartbeat"
    )]
    Incomplete,
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The quorum did not decide in time.
    #[error("the metadata quorum did not confirm the change in time")]
    Undecided,
    /// Too many commits are waiting for the quorum.
    #[error("too many offset commits are waiting for the metadata quorum; try again later")]
    Throttled,
}

impl GroupError {
    /// The error code that clients receive.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotCoordinator { coordinator: None } | Self::CutOff | Self::Incomplete => {
                ErrorCode::CoordinatorNotAvailable
            }
            Self::NotCoordinator { .. } => ErrorCode::NotCoordinator,
            Self::UnknownMember(_) | Self::UnknownInstance => ErrorCode::UnknownMemberId,
            Self::UnknownGroup(_) | Self::NotConvertible(_) => ErrorCode::GroupIdNotFound,
            Self::FencedEpoch { .. } | Self::Expelled => ErrorCode::FencedMemberEpoch,
            Self::UnreleasedInstance => ErrorCode::UnreleasedInstanceId,
            Self::GroupFull(_) | Self::MetadataFull => ErrorCode::GroupMaxSizeReached,
            Self::TooManyGroups(_) => ErrorCode::PolicyViolation,
            Self::TooLarge { .. } => ErrorCode::MessageTooLarge,
            Self::NonEmpty => ErrorCode::NonEmptyGroup,
            Self::OtherProtocol | Self::IsQueue | Self::IsNotQueue => {
                ErrorCode::InconsistentGroupProtocol
            }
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

/// An action that the caller must perform for the coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Propose a change to the quorum, then report its outcome with
    /// [`crate::Coordinator::on_proposal_result`].
    Propose {
        /// The proposal's ID.
        id: ProposalId,
        /// The change to propose.
        change: AlterGroup,
    },
    /// Answer a request. Each request gets exactly one answer.
    Answer {
        /// The request's ID.
        request: RequestId,
        /// The answer.
        result: Result<Answer, GroupError>,
    },
    /// Answer a request of a classic group's member.
    AnswerClassic {
        /// The request's ID.
        request: RequestId,
        /// The answer.
        result: Result<ClassicAnswer, GroupError>,
    },
}
