//! The Rust client. It talks to partition leaders directly and follows them through failovers.
//! Producers batch records and are idempotent: within a partition, retries neither duplicate nor
//! reorder them.
//!
//! Start with a [`Client`], which finds the cluster through its bootstrap addresses and creates producers, consumers,
//! group members and workers. Their options set timeouts and memory limits.
//!
//! | Type or subject | Methods | Purpose |
//! | --- | --- | --- |
//! | [`Producer`] | [`Client::producer`] | sends records |
//! | [`TransactionalProducer`] | [`Client::transactional_producer`] | writes records and commits offsets atomically |
//! | [`Consumer`] | [`Client::consumer`] | reads the partitions that you assign, from the offsets that you choose |
//! | [`GroupConsumer`] | [`Client::group`] | member of a consumer group: shares the partitions of its topics with the other members, and starts at the committed offsets |
//! | [`Worker`] | [`Client::worker`] | worker of a queue: shares the records of its topics with the other workers, and accepts each one separately |
//! | one partition | [`Client::read`], [`Client::start_offset`], [`Client::end_offset`], [`Client::offset_at_time`] | reads records and looks up offsets without a consumer |
//! | conditional append | [`Client::append`] | writes records only if the partition ends at the expected offset |
//! | topics | [`Client::create_topic`], [`Client::alter_topic`], [`Client::describe_topic`], [`Client::delete_topic`] | |
//! | groups | [`Client::list_groups`], [`Client::describe_group`], [`Client::alter_offsets`], [`Client::delete_group`] | |
//! | [`RegistryClient`] | [`RegistryClient::for_cluster`] | calls the schema registry's REST API |
//! | group settings | [`Client::group_settings`], [`Client::alter_group_settings`], [`Client::list_group_settings`] | |
//!
//! # Example
//! This sends a record and reads it as a group member. The crate's README has an example for each task, and
//! `examples/` has complete programs: `producer`, `consumer`, `group`, `worker`, `transaction`, `counter` and `admin`.
//!
//! ```no_run
//! use quorate_client::{
//!     Client, ClientError, ClientOptions, Endpoint, GroupEvent, GroupOptions, ProducerOptions,
//!     StartPosition, ProducerRecord,
//! };
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let bootstrap: Vec<Endpoint> = vec!["127.0.0.1:7070".parse()?, "127.0.0.1:7080".parse()?];
//! let client = Client::new(bootstrap, ClientOptions::default())?;
//!
//! let producer = client.producer(ProducerOptions::default());
//! let record = ProducerRecord {
//!     key: Some(b"anna"),
//!     value: Some(b"hello"),
//!     ..ProducerRecord::default()
//! };
//! let delivery = producer.send("demo", record).await?;
//! let acked = delivery.wait().await?;
//! println!("on the disks of {} replicas", acked.fsynced);
//!
//! let mut member = client.group(GroupOptions {
//!     start: StartPosition::Earliest,
//!     ..GroupOptions::new("readers", ["demo"])
//! })?;
//! loop {
//!     match member.poll().await? {
//!         GroupEvent::Records(read) => {
//!             for record in read.records {
//!                 println!("{}-{}: {:?}", read.topic, read.partition, record.value);
//!             }
//!         }
//!         // Commit now, or the next owner processes these records again.
//!         GroupEvent::Revoked(_) => member.commit().await?,
//!         _ => {}
//!     }
//! #   break;
//! }
//! member.close().await?;
//! producer.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Security
//! [`Client::new`] uses TLS and authenticates if `QUORATE_TLS_DIR` names a credentials directory. See [`Credentials`].
//!
//! # Guarantees
//! With [`Acks::All`], the default, [`Delivery::wait`] returns when every in-sync replica has the
//! record on disk. (With the topic setting `durability=page-cache`, their page caches suffice, as in
//! Kafka.) Records of one producer keep their order within a partition.
//!
//! Group members process records at least once: records that were returned but not committed are
//! returned again to the partition's next owner. Two members never own a partition at the same
//! time: a member that is cut off from the cluster stops reading before its session times out. To avoid
//! processing records twice in normal operation, use auto commit or commit on
//! [`GroupEvent::Revoked`]. To process them exactly once, commit in a [`Transaction`].
//!
//! The client retries through failovers of leaders and coordinators. A [`ClientError`] means that
//! retrying cannot help, or that the timeout has passed.

mod address_fallback;
mod admin;
mod append;
mod backoff;
mod client;
mod cluster_id;
mod consumer;
mod credentials;
mod error;
mod failed_attempts;
mod foreign_server;
mod group;
mod leader_stream;
mod metadata;
mod producer;
mod registry;
mod transaction;
mod waiting;
mod worker;

pub use admin::security::LockoutCheck;
pub use admin::{Detail, EventRange};
pub use append::{AppendError, AppendOptions, Appended};
pub use client::{Client, ClientOptions};
pub use consumer::Consumer;
pub use consumer::types::{ConsumerOptions, ConsumerRecords, TopicPartition, TopicPartitionOffset};
pub use credentials::{Channel, Credentials};
pub use error::ClientError;
pub use group::{GroupConsumer, GroupEvent, GroupOptions, OffsetToCommit, StartPosition};
pub use metadata::{Metadata, PartitionInfo, TopicInfo};
pub use producer::Producer;
pub use producer::delivery::{Acked, Delivery};
pub use producer::types::{ProducerOptions, ProducerRecord};
pub use registry::{RegistryClient, RegistryError};
pub use transaction::{Transaction, TransactionOptions, TransactionalProducer};
pub use worker::Worker;
pub use worker::outcome::{OutcomeError, PendingOutcome};
pub use worker::types::{DeliveryId, QueueRecord, QueueStart, WorkerOptions};

pub use bytes::Bytes;
pub use http::Method;
pub use quorate_net::tls::{ClientFolder, ClientLogin};
pub use quorate_proto::v1;
pub use quorate_proto::v1::{
    CommittedOffset, DescribeGroupResponse, GroupSummary, PartitionDescription, TopicDescription,
    TopicSummary,
};
pub use quorate_record::{BatchError, Compression, Headers, Record, RecordHeader};
pub use quorate_types::{
    Acks, Assignor, Endpoint, ErrorCode, Isolation, LeaderEpoch, NodeId, Offset, PartitionId,
    Timestamp, TopicId,
};
pub use quorate_wire::ErrorInfo;

/// Makes `cargo test` compile the code in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
