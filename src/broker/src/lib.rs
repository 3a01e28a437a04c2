//! Hosts the partitions of one data directory and carries out the decisions of the pure replication code. This crate
//! knows nothing about gRPC services or codecs. It defines traits for the streams to leaders and for the session with
//! the controller, which higher layers implement.
//!
//! Each hosted replica and its log belong to one operating system thread, a *replica loop*, so they need no locks. A node
//! has up to eight loops (R24). Requests, stream messages, metadata images and completed flushes reach a loop through its
//! mailbox. Reads bypass the loops, and see everything below the published high watermark.

mod broker;
mod calls;
mod clock;
mod disk;
mod error;
mod fetch;
mod groups;
mod metrics;
mod progress;
mod quorum;
mod remote;
mod replicas;
mod schemas;
mod streams;
mod totals;
mod transport;

pub use broker::protection::{PartitionProtection, PartitionUploads};
pub use broker::{Broker, BrokerConfig, FetchSet, LogChanges, PendingProduce};
pub use calls::{
    AccountedBy, FetchError, FetchLimits, FetchPosition, Fetched, FetchedSet, FirstSequence,
    Holder, ListedOffset, LogDescription, MIN_STREAMED_PRODUCE, OffsetPosition,
    PartitionTransaction, ProduceCall, RemoteLogDescription, SizeLimit,
};
pub use disk::scrubber::ScrubConfig;
pub use error::{BrokerError, NotReady, StreamRefusal};
pub use fetch::budget::FetchBudget;
pub use groups::Groups;
pub use groups::offset_commits::{CommitCall, RefusedOffsets};
pub use metrics::{Queue, describe as describe_metrics};
pub use quorate_log::Space;
pub use quorate_store::FailingRequest;
pub use quorum::lifecycle::{LifecycleConfig, ShutdownOutcome};
pub use remote::status::{RemoteStatus, UnreadableObject};
pub use replicas::hosted::{HostedPartition, TopicUsage};
pub use replicas::standbys::StandbyFetch;
pub use schemas::{SchemaCache, schema_source};
pub use streams::receiver::MessagesToFollower;
pub use totals::{LATENCY_BUCKETS, Totals, latency_bucket_start};
pub use transport::{
    ControllerLink, ControllerSession, Heartbeat, HeartbeatReply, ImageDifference, LeaderStream,
    ReplicationTransport, TransportError,
};

pub(crate) use quorate_log::Disk;
