//! Decides which of a replica's newest batches deserve the node's memory (S10).

use std::time::Duration;

use quorate_log::{Dir, PartitionLog};
use quorate_types::Offset;

/// What a replica knows about the cache of its log.
#[derive(Debug, Default)]
pub(crate) struct TailUse {
    /// The log's appended bytes when the replica last settled.
    appended_bytes: u64,
    /// When the cache is emptied, unless another batch is appended first.
    pub(crate) expires_at: Option<Duration>,
    /// The last argument of `pin_tail`, which takes a lock that readers share.
    pinned_from: Option<Offset>,
}

impl TailUse {
    /// Pins the batches that followers may still need if the replica `can_commit`, and empties the cache of a log that has
    /// been idle for `lifetime`.
    pub(crate) fn settle<D: Dir>(
        &mut self,
        log: &mut PartitionLog<D>,
        can_commit: bool,
        lifetime: Duration,
        now: Duration,
    ) {
        // While the high watermark cannot advance, writes with `acks=1` would fill the budget with pinned batches.
        let pinned_from = can_commit.then(|| log.high_watermark());
        if self.pinned_from != pinned_from {
            self.pinned_from = pinned_from;
            log.pin_tail(pinned_from);
        }

        if self.appended_bytes != log.appended_bytes() {
            self.appended_bytes = log.appended_bytes();
            self.expires_at = Some(now + lifetime);
        } else if self.expires_at.is_some_and(|at| at <= now) {
            self.expires_at = None;
            log.clear_tail();
        }
    }
}
