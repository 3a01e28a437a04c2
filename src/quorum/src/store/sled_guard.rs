//! Isolates calls to sled 0.34, which may panic or loop forever on a corrupt file. Anything that may read such a file
//! runs on its own thread with a time limit.

use std::any::Any;
use std::sync::mpsc;
use std::time::Duration;

/// The time limit for opening or reading a file.
const TIME_LIMIT: Duration = Duration::from_secs(120);

/// Why a call to sled returned no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SledFailure {
    /// The disk is slow, or sled is in an endless loop.
    #[error("sled has not read it within {TIME_LIMIT:?}")]
    TimedOut,
    /// sled panicked, or the thread did not start.
    #[error("{0}")]
    Failed(String),
}

/// Runs `work` in a thread of its own. After [`TIME_LIMIT`] the thread is abandoned.
pub(crate) fn run_guarded<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, SledFailure> {
    let (sender, receiver) = mpsc::sync_channel(1);
    let thread = std::thread::Builder::new()
        .name("metadata-reader".to_owned())
        .spawn(move || {
            // The caller may have timed out.
            let _ = sender.send(work());
        })
        .map_err(|error| SledFailure::Failed(error.to_string()))?;

    match receiver.recv_timeout(TIME_LIMIT) {
        Ok(value) => Ok(value),
        Err(mpsc::RecvTimeoutError::Timeout) => Err(SledFailure::TimedOut),
        Err(mpsc::RecvTimeoutError::Disconnected) => {
            Err(SledFailure::Failed(match thread.join() {
                Err(panic) => format!("sled panicked: {}", panic_text(&*panic)),
                Ok(()) => "sled returned no result".to_owned(),
            }))
        }
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("without a message").to_owned()
}
