//! Detects a client that is stuck or slow to process its records, so that other members do not have to wait for it.
//!
//! If a client does not release its revoked partitions, the node releases those for which the client holds no records.
//! If the client fails to respond within the rebalance timeout, the node ends the call, and the member leaves the
//! group.

use std::time::Duration;

use quorate_group::SILENT_AFTER;
use tokio::time::Instant;

use super::Call;

impl Call {
    /// Whether the client still has to return credit (which acknowledges responses) or release revoked partitions.
    pub(super) fn owes_answer(&self) -> bool {
        self.credit.is_used() || self.member.has_revoked()
    }

    /// Returns the instant at which the client will have sent no message for `silence`.
    fn silence_deadline(&self, silence: Duration) -> Instant {
        self.started + self.member.silent_since().unwrap_or_default() + silence
    }

    /// Schedules another attempt to release revoked partitions, because the client may have committed their last records.
    pub(super) fn on_records_committed(&mut self) {
        if self.member.has_revoked() {
            self.release_unused_at = Some(self.silence_deadline(SILENT_AFTER));
        }
    }

    /// Returns the time at which the node ends the call, unless the client sends a message first.
    pub(super) fn answer_deadline(&self) -> Option<Instant> {
        self.owes_answer()
            .then(|| self.silence_deadline(self.options.rebalance_timeout))
    }

    /// Releases the revoked partitions that a silent client is not using, and reports the others to the coordinator as
    /// in use.
    pub(super) fn release_unused(&mut self) {
        self.release_unused_at = None;
        // A client that has sent a message recently may still be processing its records, so check again later.
        if !self.member.is_silent_for(SILENT_AFTER, self.now()) {
            self.release_unused_at = Some(self.silence_deadline(SILENT_AFTER));
        } else if self.member.has_revoked() {
            for partition in self.member.releasable() {
                self.release(&partition);
            }
            self.heartbeat_now();
        }
    }
}
