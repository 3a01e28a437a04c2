//! Ctrl-C and SIGTERM for commands. The first signal asks a command to stop cleanly, and the second aborts it.

use std::io;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

use crate::failure::Failure;

/// Signals within this time count as one, because `timeout(1)` signals its child and then the whole process group.
const DEBOUNCE: Duration = Duration::from_millis(250);

/// Receives the signals that arrive during its lifetime.
pub(crate) struct Stop {
    terminated: Signal,
    interrupted: Signal,
}

impl Stop {
    pub(crate) fn new() -> Result<Self, Failure> {
        let to_failure =
            |error: io::Error| Failure::new("cannot install the Ctrl-C handler", error);
        Ok(Self {
            terminated: signal(SignalKind::terminate()).map_err(to_failure)?,
            interrupted: signal(SignalKind::interrupt()).map_err(to_failure)?,
        })
    }

    pub(crate) async fn wait(&mut self) {
        tokio::select! {
            _ = self.terminated.recv() => {}
            _ = self.interrupted.recv() => {}
        }
    }

    /// Waits for another signal after [`Self::wait`] has returned.
    pub(crate) async fn wait_again(&mut self) {
        let debounce = sleep(DEBOUNCE);
        tokio::pin!(debounce);
        loop {
            tokio::select! {
                () = &mut debounce => break,
                () = self.wait() => {}
            }
        }
        self.wait().await;
    }
}
