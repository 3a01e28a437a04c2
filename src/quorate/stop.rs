//! Ctrl-C and SIGTERM. The first signal asks a command to end cleanly, the second ends it at once.

use std::io;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

use crate::failure::Failure;

/// Signals this close together count as one: `timeout` signals its child and then the whole group.
const ONE_REQUEST: Duration = Duration::from_millis(250);

/// Catches the signals that arrive while it lives.
pub(crate) struct Stop {
    terminated: Signal,
    interrupted: Signal,
}

impl Stop {
    pub(crate) fn new() -> Result<Self, Failure> {
        let failed = |error: io::Error| Failure::new("cannot install the Ctrl-C handler", error);
        Ok(Self {
            terminated: signal(SignalKind::terminate()).map_err(failed)?,
            interrupted: signal(SignalKind::interrupt()).map_err(failed)?,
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
        let over = sleep(ONE_REQUEST);
        tokio::pin!(over);
        loop {
            tokio::select! {
                () = &mut over => break,
                () = self.wait() => {}
            }
        }
        self.wait().await;
    }
}
