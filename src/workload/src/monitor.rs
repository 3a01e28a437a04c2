//! Shows the progress of a running load, and can stop it early.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio_util::sync::CancellationToken;

/// The progress of a load.
#[derive(Debug, Default)]
pub struct Monitor {
    /// Cancel this to end the load early. It still reports what it measured.
    pub stop: CancellationToken,
    done: AtomicU64,
    failed: AtomicU64,
}

impl Monitor {
    /// Records acknowledged or read so far, including the warm-up.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Records that have failed so far.
    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    pub(crate) fn add_done(&self, records: u64) {
        self.done.fetch_add(records, Ordering::Relaxed);
    }

    pub(crate) fn add_failed(&self, records: u64) {
        self.failed.fetch_add(records, Ordering::Relaxed);
    }
}
