//! The gRPC services that clients and other nodes call, and this node's calls to other nodes. This
//! crate translates requests and carries them; the crates below it decide.
//!
//! Raft, controller sessions, replication and forwarded requests each have connections of their own,
//! so that a heartbeat never waits behind data.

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
mod edge;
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
mod starts;
mod status;
mod stream_responses;
mod subscribe;
mod subscriptions;
mod transactions;
mod windows;

pub use control::{ControlLink, ControllerService, TcpProber};
pub use edge::{Edge, EdgeConfig, LogControl};
pub use metrics::describe as describe_metrics;
pub use peers::Peers;
pub use replication::{Identity, ReplicationLink, ReplicationService};
pub use server::{ClientServices, NodeServices, serve_clients, serve_nodes};
pub use status::{from_status, to_status};
