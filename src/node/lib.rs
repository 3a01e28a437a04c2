//! Starts and stops a node. This is the only crate that knows all of a node's components.
//!
//! A node starts its components in this order: the listeners, the data directory and its lock, the metadata quorum, the
//! controller, the broker, and the services. The broker registers once its logs are recovered.
//!
//! To stop, the node hands over the leadership of its partitions and of the metadata quorum, disconnects its clients,
//! closes the logs and writes the clean-shutdown marker.

#[cfg(test)]
mod client_group_tests;
mod configs;
#[cfg(test)]
mod copy_tests;
mod error;
#[cfg(test)]
mod fetch_set_tests;
#[cfg(test)]
mod fetch_stream_tests;
#[cfg(test)]
mod gaps_tests;
mod gauges;
#[cfg(test)]
mod group_page_tests;
#[cfg(test)]
mod group_read_tests;
#[cfg(test)]
mod group_tests;
#[cfg(test)]
mod identity_tests;
#[cfg(test)]
mod image_tests;
mod kafka;
#[cfg(test)]
mod kafka_acl_tests;
#[cfg(test)]
mod kafka_admin_tests;
#[cfg(test)]
mod kafka_bounds_tests;
#[cfg(test)]
mod kafka_commit_tests;
#[cfg(test)]
mod kafka_connection_tests;
#[cfg(test)]
mod kafka_exactly_once_tests;
#[cfg(test)]
mod kafka_group_tests;
#[cfg(test)]
mod kafka_login_tests;
#[cfg(test)]
mod kafka_member_tests;
#[cfg(test)]
mod kafka_produce_tests;
#[cfg(test)]
mod kafka_read_tests;
#[cfg(test)]
mod kafka_restart_tests;
#[cfg(test)]
mod kafka_security_tests;
#[cfg(test)]
mod kafka_tests;
#[cfg(test)]
mod kafka_tool_tests;
#[cfg(test)]
mod kafka_topic_tests;
#[cfg(test)]
mod kafka_transaction_tests;
mod listen;
#[cfg(test)]
mod member_tests;
#[cfg(test)]
mod missing_records_tests;
#[cfg(test)]
mod new_topic_tests;
mod node;
#[cfg(test)]
mod old_image_tests;
#[cfg(test)]
mod old_kafka_tests;
#[cfg(test)]
mod overload_tests;
#[cfg(test)]
mod port_tests;
#[cfg(test)]
mod producer_tests;
#[cfg(test)]
mod quota_tests;
#[cfg(test)]
mod retention_tests;
#[cfg(test)]
mod state_tests;
#[cfg(test)]
mod subscribe_tests;
#[cfg(test)]
mod tests;
mod tls;
#[cfg(test)]
mod transaction_tests;

pub use error::NodeError;
pub use node::{Node, NodeTools};
pub use quorate_rpc::LogControl;
