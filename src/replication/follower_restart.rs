//! When a follower truncates its log (R4), or begins anew without records (R15, R20, OPS-8).

use quorate_log::{Dir, LogError, LogStart, PartitionLog};
use quorate_metadata::ReportDataLoss;
use quorate_types::{Bug, Offset, is_injected};
use tracing::{info, warn};

use crate::copying::CopyReport;
use crate::divergence::truncation_offset;
use crate::events::{Context, Timing};
use crate::follower::{MessageOutcome, Phase, ReplicaFollower};
use crate::messages::{Diverged, OutOfRange};

impl ReplicaFollower {
    /// The replica's report to the quorum has ended. `is_copy` if it was an applied `BeginCopy`.
    pub(crate) fn on_report_ended(&mut self, is_copy: bool) {
        self.copy_report = match self.copy_report {
            CopyReport::Sent if is_copy => CopyReport::Applied,
            CopyReport::Sent => CopyReport::None,
            other => other,
        };
    }

    /// OPS-8: what to do instead, if the follower may not drop its records yet. It subscribes again meanwhile.
    fn wait_for_copy_report<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> Option<MessageOutcome> {
        let must_report = log.last_record_epoch().is_some() && !is_injected(Bug::BeginAnewSilently);
        let outcome = match self.copy_report {
            CopyReport::None if must_report => MessageOutcome::BeginCopy,
            CopyReport::Sent => MessageOutcome::Done,
            CopyReport::None | CopyReport::Applied => return None,
        };
        self.back_off(timing, cx.now);
        Some(outcome)
    }

    /// R15, R20: the leader has already deleted the records that come next here, or compaction has removed some that this log
    /// needs. Start again with an empty log at the leader's log start.
    pub(crate) fn on_out_of_range<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        message: &OutOfRange,
    ) -> MessageOutcome {
        let (partition, start) = (message.partition, message.log_start.batch);
        // An electable replica is never this far behind, so this image is out of date. Wait for a
        // newer one. An empty log waits until the leader is compacted up to the tombstone horizon.
        let is_empty = log.last_record_epoch().is_none() && log.log_end() == start;
        if is_empty || self.view.registration.is_electable(self.view.me) {
            self.back_off(timing, cx.now);
            return MessageOutcome::Done;
        }
        if let Some(outcome) = self.wait_for_copy_report(cx, log, timing) {
            return outcome;
        }
        warn!(
            %partition, %start, end = %log.log_end(),
            "the leader no longer has all records that this log lacks: restarting with an empty log"
        );
        self.restart_log(cx, log, start)
    }

    /// A log without records agrees with any leader's log. But after an unclean election the leader
    /// may have records before this log's start. Retention did not delete those here, so this
    /// replica lacks them (R15).
    pub(crate) fn lacks_earlier_records<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        log_start: Offset,
    ) -> bool {
        let registration = &self.view.registration;
        registration.unclean_epoch.is_some()
            && !registration.is_electable(self.view.me)
            && log.last_record_epoch().is_none()
            && log.log_end() > log_start
    }

    /// Empties the log, starts it at `start` and subscribes again.
    pub(crate) fn restart_log<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        start: Offset,
    ) -> MessageOutcome {
        self.after_cut(cx, log.truncate_fully_and_start_at(start))
    }

    /// Forgets the leader's positions and subscribes again, unless the truncation has failed.
    fn after_cut(&mut self, cx: &Context<'_>, cut: Result<(), LogError>) -> MessageOutcome {
        if let Err(error) = cut {
            return MessageOutcome::DiskFailed(error.to_string());
        }
        self.leader_high_watermark = Offset::ZERO;
        self.leader_log_start = LogStart::default();
        self.phase = Phase::Delayed(cx.now);
        MessageOutcome::Done
    }

    /// R4: truncates the log durably where the histories diverge, and subscribes again.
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
        // Truncation removes whole batches, so the reported loss starts at a batch.
        let truncate_to = match log.base_of_batch_at(diverges_at.max(log.start().batch)) {
            Ok(truncate_to) => truncate_to,
            Err(error) => return MessageOutcome::DiskFailed(error.to_string()),
        };
        let registration = &self.view.registration;
        let unclean = registration
            .unclean_epoch
            .filter(|epoch| Some(*epoch) > log.last_record_epoch());
        if let Some(unclean_epoch) = unclean
            && truncate_to < log.log_end()
            && !registration.records_loss(unclean_epoch, truncate_to, log.log_end())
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
        if diverges_at < log.high_watermark() && unclean.is_none() {
            return MessageOutcome::Damaged(format!(
                "the leader's history diverges at {diverges_at}, but records up to {} are committed here",
                log.high_watermark()
            ));
        }
        let new_start = if diverges_at < truncate_to {
            // The histories diverge below this log's start, so they share no records.
            Some(diverges_at)
        } else {
            // Compaction has removed older records of the keys that are cut now.
            let lacks_older = truncate_to < log.compacted().compared_end;
            (lacks_older && !is_injected(Bug::KeepCompacted)).then_some(Offset::ZERO)
        };
        if new_start.is_some()
            && let Some(outcome) = self.wait_for_copy_report(cx, log, timing)
        {
            return outcome;
        }
        info!(%partition, epoch = %self.epoch, from = %log.log_end(), to = %truncate_to, "log truncated");
        let cut = match new_start {
            Some(start) => log.truncate_fully_and_start_at(start),
            None => log.truncate_to(truncate_to),
        };
        self.after_cut(cx, cut)
    }
}
