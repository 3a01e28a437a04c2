//! Kafka's ISR replication protocol, as pure state machines.
//!
//! The state machines receive the time and [`Event`]s, and return [`Action`]s for the caller to carry out. They use no
//! sockets, clocks, tasks or locks, and access files only through the partition's log. This lets the simulator run
//! exactly the same code as the broker.
//!
//! The main types are:
//! - [`Replica`], which owns the log of one partition and acts as its leader or as a follower. Start reading at
//!   [`Replica::handle`], which applies an event, and [`Replica::settle`], which acts on the resulting state.
//! - [`ReplicaHost`], which owns all replicas of a replica loop, decides from the metadata image which logs to open and
//!   delete, and passes events to the replicas. A [`Shell`] carries out its commands.
//! - [`ReadView`], which decides what a consumer may read.
//! - [`Uploader`], [`RemoteCleaner`] and [`RemoteReader`], which write, delete and read the objects of a remote log.
//!
//! Comments cite rules (R, TX) and invariants (I) by number. This crate's README.md specifies them and defines the
//! terms.

mod beats;
mod cleanup;
mod copying;
mod divergence;
mod events;
mod follower;
mod host;
mod hosting;
mod leader;
mod messages;
mod node_keys;
mod read;
mod remote;
mod repair;
mod replica;
mod settlement;
#[cfg(test)]
mod test_cluster;
mod view;

pub use cleanup::preview::RetentionPreview;
pub use copying::NodeCounters;
pub use events::{
    Action, Clocks, ConfirmedImage, Context, CopyRange, Event, FirstSequence, KeyScan, LeaderLink,
    NoStreams, Peer, Produce, ProduceError, Produced, ProposalId, ProposalResult, ReadDone,
    ReadKind, ReadPermit, ReadTicket, RequestId, SizeLimit, Status, StreamId, Streams, Timing,
};
pub use host::ReplicaHost;
pub use host::disk_jobs::{DiskJob, DiskJobDone};
pub use host::options::{DeferralOptions, HostOptions};
pub use host::recovery::{RecoveredLog, Recovery};
pub use host::shell::{Input, Output, Shell};
pub use host::transactions::PartitionTransaction;
pub use hosting::log_options::log_options;
pub use leader::kept_epochs::{ClientConnection, KeptEpochError, KeptEpochs, KeptRequest};
pub use leader::key_scan::KeyScanner;
pub use leader::produce::check_timestamp;
pub use messages::{
    Accepted, Ack, Batches, Beat, BeatAnswer, Diverged, FollowerMessage, Heartbeat, LeaderMessage,
    OutOfRange, Subscribe, SubscriptionError, ToFollower, ToLeader, Unsubscribe,
};
pub use read::fetch::{FetchError, FetchPosition, ListedOffset, OffsetPosition};
pub use read::lookup::TimeLookup;
pub use read::reads::{ReadHistory, ReadView, Readable};
pub use read::tenure::Tenure;
pub use remote::claims::{
    ClaimState, ClaimStep, Claimant, check_claim, find_owner, latest_claim, write_claim,
};
pub use remote::cleaner::{LATE_WRITE_WAIT, RemoteCleaner};
pub use remote::fetch::RemoteData;
pub use remote::host::{
    ObjectSizes, RemoteError, RemoteHost, RemoteState, SpaceNeed, remote_retry_delay,
};
pub use remote::object::{
    BlockEntry, OBJECT_PREFIX, ObjectDefect, ObjectHead, ObjectIndex, ObjectPlan, encode_object,
    path_checksum,
};
pub use remote::reader::{RemoteBlock, RemoteReader, TimedOffset};
pub use remote::recovery::{FoundLog, LocalLogs, find_remote_log};
pub use remote::store::{Creation, ObjectStore, StoreError};
pub use remote::uploader::{UploadWait, Uploader};
pub use replica::Replica;
pub use view::{MirrorView, MoveThrottles, PartitionView};
