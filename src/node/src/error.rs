//! The errors that prevent a node from starting or force it to stop.

use std::io;

use quorate_broker::BrokerError;
use quorate_log::LogError;
use quorate_quorum::QuorumError;

/// Why a node did not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data directory cannot be used.
    #[error("cannot use the data directory: {0}")]
    Directory(#[from] LogError),
    /// A listener cannot be opened.
    #[error("cannot listen on {address} ({setting}): {source}; is the port in use?")]
    Listen {
        /// The setting that specifies the address.
        setting: &'static str,
        /// The address.
        address: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The metadata quorum did not start.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// The logs could not be recovered.
    #[error(transparent)]
    Broker(#[from] BrokerError),
    /// A component of the running node has failed.
    #[error("{part} has stopped: {reason}")]
    Died {
        /// The name of the component.
        part: &'static str,
        /// The reason, or an empty string if it is unknown.
        reason: String,
    },
    /// Another process runs under this node's ID (M32).
    #[error("{0}")]
    Duplicate(String),
    /// The node was asked to stop, and a component did not close in time.
    #[error("{part} could not be closed: {reason}. The logs will be checked at the next start")]
    NotClosed {
        /// The name of the component.
        part: &'static str,
        /// The reason why it did not close.
        reason: String,
    },
}
