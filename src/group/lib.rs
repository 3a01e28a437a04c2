//! Consumer groups: membership, the target assignment, and how partitions move from one member to
//! the next (KIP-848). [`Coordinator`] decides for a group, [`Member`] for one of its members. This
//! crate is pure: it takes values and the time, and returns decisions. Servers, clients and the
//! simulator run the same code. Each decision of a coordinator is proposed to the metadata quorum and
//! takes effect when the image shows it. A new coordinator therefore has nothing to load.
//!
//! Invariant: a partition is assigned to its next owner only after the image shows that the last
//! owner has revoked it or is no longer a member. Only two things are local to a coordinator and
//! not in the image: when it last heard from each member, and the heartbeats that wait for an
//! answer.

mod assign;
#[cfg(test)]
mod assign_tests;
mod by_time;
mod classic;
mod classic_events;
#[cfg(test)]
mod classic_random_tests;
#[cfg(test)]
mod classic_tests;
mod consumer_protocol;
mod coordinator;
#[cfg(test)]
mod coordinator_tests;
mod events;
#[cfg(test)]
mod join_tests;
mod member;
#[cfg(test)]
mod member_tests;
mod members;
mod memory;
mod plan;
#[cfg(test)]
mod plan_tests;
#[cfg(test)]
mod rebalance_tests;
#[cfg(test)]
mod room_tests;
#[cfg(test)]
mod session_tests;
mod sessions;
#[cfg(test)]
mod test_world;
mod timing;
#[cfg(test)]
mod wait_tests;

pub use assign::{Assignment, Subscriber, assign};
pub use classic_events::{ClassicAnswer, ClassicCaller, ClassicRequest, Join, Joined};
pub use consumer_protocol::{assigned_partitions, subscribed_topics, topics_of_all};
pub use coordinator::Coordinator;
pub use events::{
    Action, Answer, Context, GroupError, Heartbeat, Leave, ProposalId, ProposalResult, RequestId,
};
pub use member::{
    AssignmentId, HEARTBEATS_PER_SESSION, Member, MemberReport, OffsetAndEpoch, PartitionState,
    SILENT_AFTER, is_membership_lost,
};
pub use members::{GroupState, classic_partitions, partition_owners};
pub use plan::{PendingChanges, next_change};
pub use timing::{GroupTiming, MANY_GROUPS_PERCENT};
