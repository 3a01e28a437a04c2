//! The gRPC frontend: the services that clients and other nodes call, and this node's calls to other nodes. This crate
//! only translates and transports requests; the crates below it make all decisions.
//!
//! Raft, controller sessions, replication and forwarded requests each use separate connections, so that a heartbeat
//! never waits behind records.

mod access;
mod admin;
mod admission;
mod body;
mod calls;
mod cluster;
mod cluster_check;
mod consume;
mod consumer;
mod control;
mod describe;
mod fetch_stream;
mod forwarding;
mod groups;
mod history;
mod loads;
mod metrics;
mod open_transactions;
mod partitions;
mod peers;
mod produce;
mod produce_forwarding;
mod produce_stream;
mod produce_transaction;
mod producer;
mod records;
mod replicas;
mod replication;
mod retry;
mod security;
mod server;
mod services;
mod starts;
mod status;
mod stream_responses;
mod subscribe;
mod subscriptions;
mod transactions;
mod windows;

pub use control::{ControlLink, ControllerService, TcpProber};
pub use metrics::describe as describe_metrics;
pub use peers::Peers;
pub use replication::{Identity, ReplicationLink, ReplicationService};
pub use server::{ClientServices, NodeServices, serve_clients, serve_nodes};
pub use services::{GrpcConfig, GrpcServices, LogControl};
pub use status::{from_status, to_status};
