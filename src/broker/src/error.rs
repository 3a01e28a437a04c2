//! The error of [`crate::Broker::start`].

use quorate_log::LogError;

/// Why a broker could not start.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    /// The logs could not be opened.
    #[error("recovering the logs failed: {0}")]
    Recovery(#[from] LogError),
    /// The operating system refused a thread.
    #[error("starting a thread failed: {0}")]
    Thread(#[from] std::io::Error),
}
