//! Hosts the partitions of one data directory and carries out the decisions of the pure replication code. This crate
//! knows nothing about gRPC services or codecs. It defines traits for the streams to leaders and for the session with
//! the controller, which higher layers implement.
//!
//! One operating system thread, the *replica loop*, owns every hosted replica and its log, so they need no locks.
//! Requests, stream messages, metadata images and completed flushes reach it through one mailbox. Reads bypass the
//! replica loop, and see everything below the published high watermark.

mod absences;
mod accumulator;
mod broker;
mod calls;
mod catch_up;
mod changes;
mod clock;
mod closing;
mod compaction_turns;
mod deferred_events;
mod disk_pressure;
mod disk_reports;
mod disk_work;
mod error;
mod fetch;
mod fetch_budget;
mod follower_queue;
mod group_runner;
mod groups;
mod hosted;
mod hosting;
mod leader_links;
mod lifecycle;
mod lost_leaders;
mod mailbox;
mod metrics;
mod offset_commits;
mod progress;
mod proposals;
mod repairs;
mod replica_loop;
mod replica_loop_streams;
mod replica_loop_transactions;
mod scrubber;
mod slot;
mod stream;
mod stream_states;
mod totals;
mod transaction_changes;
mod transport;

pub use broker::{Broker, BrokerConfig, FetchSet, PendingProduce};
pub use calls::{
    AccountedBy, FetchError, FetchLimits, FetchPosition, Fetched, FetchedSet, FirstSequence,
    Holder, ListedOffset, LogDescription, MIN_STREAMED_PRODUCE, OffsetPosition,
    PartitionTransaction, ProduceCall,
};
pub use error::BrokerError;
pub use fetch_budget::FetchBudget;
pub use groups::Groups;
pub use hosted::HostedPartition;
pub use lifecycle::{LifecycleConfig, ShutdownOutcome};
pub use metrics::{Queue, describe as describe_metrics};
pub use offset_commits::{CommitCall, RefusedOffsets};
pub use quorate_log::Space;
pub use scrubber::ScrubConfig;
pub use stream::MessagesToFollower;
pub use totals::{LATENCY_BUCKETS, Totals, latency_bucket_start};
pub use transport::{
    ControllerLink, ControllerSession, Heartbeat, HeartbeatReply, ImageDifference, LeaderStream,
    ReplicationTransport, TransportError,
};

/// The operating system's disk, with a sync delay that tests may set.
pub(crate) type Disk = quorate_log::SlowDir<quorate_log::OsDir>;
