//! Ctrl-C and SIGTERM for commands. The first signal asks a command to stop cleanly, and the second aborts it.
//! SIGHUP, which a closing terminal sends, also asks it to stop, unless it runs under `nohup`.

use std::time::Duration;

use futures::future::OptionFuture;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

use crate::failure::Failure;

/// Signals within this time count as one, because `timeout(1)` signals its child and then the whole process group.
const DEBOUNCE: Duration = Duration::from_millis(250);

/// Receives the signals that arrive during its lifetime.
pub(crate) struct Stop {
    terminated: Signal,
    interrupted: Signal,
    hangup: Option<Signal>,
}

fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::new("cannot install the Ctrl-C handler", error))
}

impl Stop {
    pub(crate) fn new() -> Result<Self, Failure> {
        let mut stop = Self::without_hangup()?;
        // A handler would override `nohup`.
        if !quorate_os::is_hangup_ignored() {
            stop.hangup = Some(listen(SignalKind::hangup())?);
        }
        Ok(stop)
    }

    /// Like [`Self::new`], for a process that outlives its terminal.
    pub(crate) fn without_hangup() -> Result<Self, Failure> {
        Ok(Self {
            terminated: listen(SignalKind::terminate())?,
            interrupted: listen(SignalKind::interrupt())?,
            hangup: None,
        })
    }

    pub(crate) async fn wait(&mut self) {
        let hangup = OptionFuture::from(self.hangup.as_mut().map(Signal::recv));
        tokio::select! {
            _ = self.terminated.recv() => {}
            _ = self.interrupted.recv() => {}
            Some(_) = hangup => {}
        }
    }

    /// Waits for another signal after [`Self::wait`] has returned.
    pub(crate) async fn wait_again(&mut self) {
        // Both the shell and the kernel may report the same closed terminal.
        self.hangup = None;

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
