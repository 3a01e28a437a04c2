//! The Kafka frontend. It serves Kafka's wire protocol from the same logs, groups and metadata as the gRPC API. This
//! crate only translates requests; the gateway and the crates below it make all decisions.
//!
//! The requests of a connection start in the order of their arrival, and the responses are sent in the same order, as
//! Kafka clients require. Only Produce requests run concurrently.
//!
//! The crate also has the client with which links read another cluster: [`SourceConnector`].

mod all_topics;
mod api;
mod batch_order;
mod connection;
mod conversion;
mod errors;
mod frames;
mod link;
mod listener;
mod metrics;
mod reader;
mod redirects;
mod refresh;
mod response;
mod session;
mod versions;
mod writer;

pub use link::SourceConnector;
pub use listener::{KafkaConfig, KafkaServer, Listener};
pub use metrics::describe as describe_metrics;
pub use session::BrokerSetting;
