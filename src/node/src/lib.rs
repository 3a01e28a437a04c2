//! Starts and stops a node. This is the only crate that knows all of a node's components.
//!
//! A node starts its components in this order: the listeners, the data directory and its lock, the metadata quorum, the
//! controller, the broker, and the services. The broker registers once its logs are recovered.
//!
//! To stop, the node hands over the leadership of its partitions and of the metadata quorum, disconnects its clients,
//! closes the logs and writes the clean-shutdown marker.

mod addresses;
mod configs;
mod error;
mod gauges;
mod inspection;
mod kafka;
mod listen;
mod node;
#[cfg(test)]
mod tests;
mod tls;

pub use error::NodeError;
pub use node::{Node, NodeTools};
pub use quorate_gateway::{CHECK_SCHEMA_COMMAND, serve_schema_check};
pub use quorate_rpc::{LogControl, RecentLog};
