//! The cases in which a follower removes records: it truncates its log where that diverges from the leader's (R4), or
//! resets it and starts over with an empty log (R15, R20, OPS-8).
//!
//! A replica that has started with an empty log is called a *copy* until it is in sync. Before a follower discards
//! records in a reset, it proposes `BeginCopy`, so that the quorum knows that its log is incomplete.

use quorate_log::{Dir, LogError, LogStart, PartitionLog};
use quorate_metadata::ReportDataLoss;
use quorate_types::{Bug, Offset, is_injected};
use tracing::{info, warn};

use crate::copying::CopyReport;
use crate::divergence::truncation_offset;
use crate::events::{Context, Timing};
use crate::follower::{MessageOutcome, Phase, ReplicaFollower};
use crate::messages::{Accepted, Diverged, OutOfRange};

impl ReplicaFollower {
    /// Handles the quorum's decision on this replica's report. `is_copy` is true if the report was a `BeginCopy` and
    /// was applied.
    pub(crate) fn on_report_ended(&mut self, is_copy: bool) {
        self.copy_report = match self.copy_report {
            CopyReport::Sent if is_copy => CopyReport::Applied,
            CopyReport::Sent => CopyReport::None,
            report => report,
        };
    }

    /// Makes a reset wait until the quorum knows that this replica is becoming a copy (OPS-8). Returns `None` if the
    /// log may be reset now. Otherwise the follower backs off, and the caller must return the outcome.
    fn defer_reset_until_reported<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> Option<MessageOutcome> {
        let must_report = log.last_record_epoch().is_some() && !is_injected(Bug::StartOverSilently);
        let outcome = match self.copy_report {
            CopyReport::None if must_report => MessageOutcome::BeginCopy,
            CopyReport::Sent => MessageOutcome::Done,
            CopyReport::None | CopyReport::Applied => return None,
        };

        self.back_off(timing, cx.now);
        Some(outcome)
    }

    /// Resets the log to the leader's log start. The leader has deleted the records that would come next (R15), or
    /// compaction has removed some that this log needs (R20).
    pub(crate) fn on_out_of_range<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        message: &OutOfRange,
    ) -> MessageOutcome {
        let start = message.log_start.batch;

        // Back off instead of resetting in two cases. A replica that can be elected is never this far behind, so its
        // image must be stale, and it waits for a newer one. A log that was already reset waits until the leader has
        // compacted up to the tombstone horizon, the offset below which tombstones may have been removed.
        let is_empty = log.last_record_epoch().is_none() && log.log_end() == start;
        if is_empty || self.view.registration.is_electable(self.view.me) {
            self.back_off(timing, cx.now);
            return MessageOutcome::Done;
        }
        if let Some(outcome) = self.defer_reset_until_reported(cx, log, timing) {
            return outcome;
        }

        if log.last_record_epoch().is_some() {
            warn!(
                partition = log.name(), %start, end = %log.log_end(),
                "the leader no longer has all records that this log lacks: restarting with an empty log"
            );
        }
        self.reset_log(cx, log, start)
    }

    /// Whether this log is empty and starts above the leader's log start after an unclean election (R15).
    ///
    /// A log without records agrees with any leader's log. After an unclean election, however, the leader may have
    /// records below this log's start, which this replica must copy unless they are in the object store.
    pub(crate) fn lacks_earlier_records<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        accepted: &Accepted,
    ) -> bool {
        let registration = &self.view.registration;
        registration.unclean_epoch.is_some()
            && !registration.is_electable(self.view.me)
            && log.last_record_epoch().is_none()
            && log.log_end() > accepted.log_start.batch.max(accepted.remote_end)
    }

    /// Whether this log has leader epochs that an unclean election may have lost, and that the leader could not compare
    /// because it or this replica has deleted their records (R15).
    ///
    /// If this replica kept them and became the leader, it would tell correct followers to truncate committed records.
    pub(crate) fn has_uncompared_epochs<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        leader_start: Offset,
    ) -> bool {
        let registration = &self.view.registration;
        let last_offset = log.log_end().get().checked_sub(1).map(Offset::new);
        let last_epoch = last_offset.and_then(|offset| log.epochs().epoch_at(offset));

        last_epoch.is_some_and(|epoch| Some(epoch) < registration.unclean_epoch)
            && !registration.is_electable(self.view.me)
            && (log.last_record_epoch().is_none() || log.log_end() == leader_start)
    }

    /// Discards all records, starts the empty log at `start`, and resubscribes.
    pub(crate) fn reset_log<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        start: Offset,
    ) -> MessageOutcome {
        // The quorum counts on the members of the ISR and ELR to have every committed record (I8).
        assert!(
            !self.view.registration.is_electable(self.view.me),
            "{}: a replica that can be elected would discard its log",
            log.name()
        );
        self.after_truncation(cx, log.truncate_fully_and_start_at(start))
    }

    /// Forgets the leader's positions and resubscribes, unless the truncation has failed.
    fn after_truncation(
        &mut self,
        cx: &Context<'_>,
        result: Result<(), LogError>,
    ) -> MessageOutcome {
        if let Err(error) = result {
            return MessageOutcome::DiskFailed(error.to_string());
        }

        self.leader_high_watermark = Offset::ZERO;
        self.leader_log_start = LogStart::default();
        self.phase = Phase::Delayed(cx.now);
        MessageOutcome::Done
    }

    /// Durably truncates the log where it diverges from the leader's, and resubscribes (R4).
    pub(crate) fn truncate_diverged<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        diverged: &Diverged,
    ) -> MessageOutcome {
        let partition = diverged.partition;
        let diverges_at = truncation_offset(
            log.epochs(),
            log.start().batch,
            log.log_end(),
            diverged.epoch,
            diverged.end_offset,
        );
        // Truncation removes whole batches, so the reported loss starts at a batch boundary.
        let truncate_to = match log.base_of_batch_at(diverges_at.max(log.start().batch)) {
            Ok(truncate_to) => truncate_to,
            Err(error) => return MessageOutcome::DiskFailed(error.to_string()),
        };

        // After an unclean election, the records to remove may have been acknowledged. The image must show their loss
        // before they are truncated (R7).
        let registration = &self.view.registration;
        let unclean_epoch = registration
            .unclean_epoch
            .filter(|epoch| Some(*epoch) > log.last_record_epoch());
        if let Some(unclean_epoch) = unclean_epoch
            && truncate_to < log.log_end()
            && !registration.has_recorded_loss(unclean_epoch, truncate_to, log.log_end())
        {
            let report = ReportDataLoss {
                partition,
                node: self.view.me,
                broker_epoch: self.view.my_epoch,
                unclean_epoch,
                from: truncate_to,
                to: Some(log.log_end()),
            };
            self.back_off(timing, cx.now);
            return MessageOutcome::DataLoss(Box::new(report));
        }

        // Only an unclean election can take back committed records.
        if diverges_at < log.high_watermark() && unclean_epoch.is_none() {
            return MessageOutcome::Damaged(format!(
                "the leader's history diverges at {diverges_at}, but records up to {} are committed here",
                log.high_watermark()
            ));
        }

        let new_start = if diverges_at < truncate_to {
            // The histories diverge below this log's start, so they share no records.
            Some(diverges_at)
        } else {
            // Compaction may have removed older records in favor of those that are now truncated (R20).
            // A replica that can be elected loses no committed record here, and compaction compares no others. Its mark
            // can only be this high because of an earlier unclean election, and the quorum would never let it reset.
            let lacks_older = truncate_to < log.compacted().compared_end
                && !registration.is_electable(self.view.me);
            // If only deleted records remain, their epochs cannot be compared, and may belong to the lost history.
            let has_only_deleted_records = unclean_epoch.is_some()
                && !registration.is_electable(self.view.me)
                && truncate_to > Offset::ZERO
                && truncate_to == log.start().batch;

            if lacks_older && !is_injected(Bug::KeepCompacted) {
                Some(Offset::ZERO)
            } else {
                has_only_deleted_records.then_some(truncate_to)
            }
        };
        if new_start.is_some()
            && let Some(outcome) = self.defer_reset_until_reported(cx, log, timing)
        {
            return outcome;
        }

        info!(partition = log.name(), epoch = %self.epoch, from = %log.log_end(), to = %truncate_to, "log truncated");
        let result = match new_start {
            Some(start) => log.truncate_fully_and_start_at(start),
            None => log.truncate_to(truncate_to),
        };
        self.after_truncation(cx, result)
    }
}
