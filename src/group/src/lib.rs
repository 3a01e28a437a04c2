//! Consumer groups: membership, the target assignment, and the handover of partitions from one member to the next. Both
//! the server-side protocol of KIP-848 and Kafka's classic protocol are supported.
//!
//! [`Coordinator`] makes the decisions for a group, and [`Member`] those for one of its members. The crate performs no I/O,
//! so servers, clients and the simulator run the same code. A coordinator proposes each decision to the metadata quorum, and
//! it takes effect when the image shows it. Only session timers and waiting requests are local to the coordinator, so a new
//! coordinator has nothing to load. The crate's README specifies the rules (M21 to M26, G1 to G12).
//!
//! Invariant: the coordinator assigns a partition to its next owner only after the image shows that the previous owner has
//! released it or is no longer a member.

mod assign;
mod by_time;
mod classic;
mod commit_pacing;
mod completion;
mod coordinator;
mod events;
mod member;
mod members;
mod memory;
mod plan;
mod reset;
mod responder;
mod sessions;
mod subscription;
#[cfg(test)]
mod test_world;
mod timing;

pub use assign::{Assignment, Subscriber, assign};
pub use classic::consumer_protocol::{assigned_partitions, subscribed_topics, topics_of_all};
pub use classic::events::{
    ClassicAnswer, ClassicCaller, ClassicRequest, Join, Joined, RebalancingMembers,
};
pub use commit_pacing::{CommitPacing, CommitSender};
pub use completion::{Completion, HeartbeatSender, PartialHeartbeat};
pub use coordinator::Coordinator;
pub use events::{
    Action, Answer, Context, GroupError, Heartbeat, Leave, ProposalId, ProposalResult, RequestId,
};
pub use member::{
    AssignmentId, HEARTBEATS_PER_SESSION, Member, MemberReport, OffsetAndEpoch, PartitionState,
    SILENT_AFTER, is_membership_lost,
};
pub use members::{GroupState, classic_partitions, partition_owners};
pub use plan::{PendingChanges, Release, next_change, preferred_assignor};
pub use reset::{OffsetTarget, ResolvedTarget};
pub use subscription::SubscriptionSize;
pub use timing::{GroupTiming, MANY_GROUPS_PERCENT};
