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
    /// Whether the client has to return credit or release partitions.
    pub(super) fn owes_answer(&self) -> bool {
        self.credit.is_used() || self.member.has_revoked()
    }

    /// Returns the instant at which the client will have been silent for `time`.
    fn silent_at(&self, time: Duration) -> Instant {
        self.started + self.member.silent_since().unwrap_or_default() + time
    }

    /// Called after the client has committed, because it may now hold no more records of its revoked partitions.
    pub(super) fn on_records_committed(&mut self) {
        if self.member.has_revoked() {
            self.give_up_at = Some(self.silent_at(SILENT_AFTER));
        }
    }

    /// Returns the time at which the node ends the call, unless the client sends a message first.
    pub(super) fn hang_deadline(&self) -> Option<Instant> {
        self.owes_answer()
            .then(|| self.silent_at(self.options.rebalance_timeout))
    }

    /// Releases the revoked partitions that a silent client is not using, and reports the others to the coordinator as
    /// in use.
    pub(super) fn give_up_unused(&mut self) {
        self.give_up_at = None;
        // A client that has sent a message recently may still be processing its records, so check again later.
        if !self.member.is_silent_for(SILENT_AFTER, self.now()) {
            self.give_up_at = Some(self.silent_at(SILENT_AFTER));
        } else if self.member.has_revoked() {
            for partition in self.member.releasable() {
                self.give_up(&partition);
            }
            self.heartbeat_now();
        }
    }
}
