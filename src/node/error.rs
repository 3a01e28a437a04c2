//! Why a node did not start, or had to stop.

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
        /// The setting with the address.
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
    /// A part of the running node has failed.
    #[error("{part} has stopped: {reason}")]
    Died {
        /// The part.
        part: &'static str,
        /// The reason, as far as known.
        reason: String,
    },
    /// The node was told to stop, and a part did not close in time.
    #[error("{part} could not be closed: {reason}. The logs will be checked at the next start")]
    NotClosed {
        /// The part.
        part: &'static str,
        /// The reason, as far as known.
        reason: String,
    },
}
