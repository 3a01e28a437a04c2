//! Kafka's ISR replication protocol for one partition, as pure state machines.
//!
//! The state machines receive the time and [`Event`]s, and return [`Action`]s for the caller to carry out. They use no
//! sockets, clocks, tasks or locks, and access files only through the partition's log. This lets the simulator run
//! exactly the same code as the broker.
//!
//! The main types are:
//! - [`Replica`], which owns the log of one partition and acts as its leader or as a follower. Start reading at
//!   [`Replica::handle`] and [`Replica::settle`].
//! - [`Hosting`], which decides from the metadata image which logs a node opens and deletes.
//! - [`Beats`], the heartbeats that cover all partitions on a stream between two nodes.
//! - [`ReadView`], which decides what a consumer may read.
//!
//! Comments cite rules (R, TX) and invariants (I) by number. This crate's README.md specifies them and defines the
//! terms.

mod beats;
#[cfg(test)]
mod beats_tests;
mod compaction;
#[cfg(test)]
mod compaction_tests;
mod confirmation;
mod copying;
mod deadlines;
mod disk_backoff;
mod disk_steps;
#[cfg(test)]
mod disk_tests;
mod divergence;
mod events;
#[cfg(test)]
mod failover_tests;
mod fetch;
mod follower;
mod follower_checks;
mod follower_restart;
#[cfg(test)]
mod follower_tests;
mod hosting;
#[cfg(test)]
mod hosting_tests;
#[cfg(test)]
mod idempotence_tests;
#[cfg(test)]
mod isolation_tests;
mod kept_epochs;
mod leader;
mod leader_isr;
mod leader_produce;
mod leader_push;
mod leader_transactions;
mod log_options;
#[cfg(test)]
mod loss_tests;
mod messages;
#[cfg(test)]
mod move_tests;
mod offline_replicas;
#[cfg(test)]
mod produce_tests;
mod reads;
mod repair;
mod replica;
mod replica_compaction;
mod replica_deletions;
mod replica_flush;
mod replica_messages;
mod replica_repair;
mod replica_reports;
mod replica_role;
mod retention;
#[cfg(test)]
mod settings_tests;
mod settlement;
mod tenure;
#[cfg(test)]
mod test_cluster;
mod turns;
mod view;
mod watched_transactions;

pub use beats::{Beats, DueBeats};
pub use copying::NodeCounters;
pub use events::{
    Action, ConfirmedImage, Context, Event, FirstSequence, NoStreams, Peer, Produce, ProduceError,
    Produced, ProposalId, ProposalResult, ReadDone, ReadPermit, ReadTicket, RequestId, Status,
    StreamId, Streams, Timing,
};
pub use fetch::{FetchError, FetchPosition, ListedOffset, OffsetPosition};
pub use hosting::{Hosting, HostingAction, OpenFailure};
pub use kept_epochs::{ClientConnection, KeptEpochError, KeptEpochs, KeptRequest};
pub use leader_produce::check_timestamp;
pub use log_options::log_options;
pub use messages::{
    Accepted, Ack, Batches, Beat, BeatAnswer, Diverged, FollowerMessage, Heartbeat, LeaderMessage,
    OutOfRange, Subscribe, SubscriptionError, ToFollower, ToLeader, Unsubscribe,
};
pub use reads::{ReadHistory, ReadView, Readable};
pub use replica::Replica;
pub use settlement::Settlement;
pub use tenure::Tenure;
pub use view::{MoveThrottles, PartitionView};
