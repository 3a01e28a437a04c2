//! Keeps a node alive when it gets a signal that other servers use to reload their settings, reopen their logs or dump
//! their threads (OPS-46). By default, each of these would end the process.

use nix::sys::signal::{SigSet, Signal};
use tracing::{info, warn};

const SIGNALS: [Signal; 4] = [
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// The signals, while they are blocked.
pub(crate) struct BlockedSignals {
    previous_mask: Option<SigSet>,
}

impl BlockedSignals {
    /// Blocks the signals. Call it before the first thread is started, so that all threads inherit the mask.
    pub(crate) fn block() -> Self {
        let previous_mask = SigSet::thread_get_mask().ok();
        // This fails only for an invalid argument.
        let _result = SigSet::from_iter(SIGNALS).thread_block();
        Self { previous_mask }
    }

    /// Gives the signals their usual effect, including any that has arrived in the meantime.
    pub(crate) fn unblock(self) {
        if let Some(mask) = self.previous_mask {
            let _result = mask.thread_set_mask();
        }
    }
}

/// Logs each of the blocked signals that arrives, on a thread that lives as long as the process.
pub(crate) fn log_ignored_signals() {
    let log = || {
        while let Ok(signal) = SigSet::from_iter(SIGNALS).wait() {
            info!(%signal, "ignored a signal; certificates are reloaded automatically, and settings are read only at startup");
        }
    };
    let thread = std::thread::Builder::new().name("quorate-ignored".to_owned());
    if let Err(error) = thread.spawn(log) {
        warn!(%error, "ignored signals will not be logged");
    }
}
