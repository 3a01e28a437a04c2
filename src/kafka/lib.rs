//! The Kafka port: speaks Kafka's wire protocol over the same logs, groups and metadata as gRPC. It only
//! translates; the gateway and the crates below it decide.
//!
//! A connection's requests begin in their order, and its responses leave in that order, because clients match
//! them by order. Only produces run concurrently.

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
mod refresh;
mod response;
mod session;
mod skipping;
mod versions;
mod writer;

pub use listener::{KafkaConfig, KafkaServer, Listener};
pub use metrics::describe as describe_metrics;
pub use session::BrokerSetting;
