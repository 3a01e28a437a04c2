//! The gRPC frontend: the services that clients and other nodes call, and this node's calls to other nodes.
//! This crate only translates and transports requests; the crates below it make all decisions.
//!
//! Raft, controller sessions, replication and forwarded requests each use separate connections, so that a heartbeat
//! never waits behind records.

mod consumer;
mod convert;
mod forwarding;
mod groups;
mod messages;
mod metrics;
mod producer;
mod queues;
mod replication;
mod server;
mod services;
mod subscribe;

pub use convert::status::from_status;
pub use forwarding::peers::Peers;
pub use metrics::describe as describe_metrics;
pub use replication::{Identity, ReplicationLink, ReplicationService};
pub use server::{ClientServices, NodeServices, serve_clients, serve_nodes};
pub use services::control::{ControlLink, ControllerService, TcpProber};
pub use services::{GrpcConfig, GrpcServices, LogControl, RecentLog};
