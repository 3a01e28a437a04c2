//! The Kafka frontend. It serves Kafka's wire protocol from the same logs, groups and metadata as the gRPC API. This
//! crate only translates requests; the gateway and the crates below it make all decisions.
//!
//! The requests of a connection start in the order of their arrival, and the responses are sent in the same order, as
//! Kafka clients require. Only Produce requests run concurrently.

mod all_topics;
mod api;
mod batch_order;
mod connection;
mod conversion;
mod errors;
mod frames;
mod listener;
mod metrics;
mod reader;
mod redirects;
mod refresh;
mod response;
mod session;
mod versions;
mod writer;

pub use listener::{KafkaConfig, KafkaServer, Listener};
pub use metrics::describe as describe_metrics;
pub use session::BrokerSetting;
