//! Kafka's consumers, with the consumer protocol of KIP-848 or the classic protocol. They share a group with each other
//! and with gRPC members, and may use another protocol after each restart, so running groups are converted (G1 to G9).
//!
//! Unlike gRPC members, they do not count their session and keep reading until the coordinator tells them to stop. Each
//! has one connection, on which a request is sent only after the previous one was answered. A consumer that gets no
//! answer opens a new connection, and its request on the old one may still arrive.
//!
//! Not simulated: patterns, transactions, fetching offsets, and the encoding of requests.

mod assignor;
mod classic_protocol;
mod connection;
mod consumer;
mod consumer_protocol;
mod membership;
mod restarts;
mod turns;

pub(crate) use assignor::EncodedSubscriptions;
pub(crate) use consumer::{Connection, Consumer, KafkaPlan, ProtocolKind};
pub(crate) use consumer_protocol::HeartbeatResponse;
