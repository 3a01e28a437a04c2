//! Flushes, checkpoints, and what a replica does when its disk fails (R13).

use std::time::Duration;

use quorate_log::{Damage, Dir, FlushDone, LogError};
use quorate_metadata::{Registration, ReportDataLoss};
use quorate_types::{Durability, LeaderEpoch};
use tracing::{error, warn};

use crate::events::{Action, Context, ReadDone};
use crate::replica::{Replica, Role};

/// How often a topic with `durability=page-cache` is flushed. A power loss of all replicas loses at most
/// the records of about this time.
pub(crate) const PAGE_CACHE_FLUSH: Duration = Duration::from_millis(50);

impl<D: Dir> Replica<D> {
    /// Starts a flush if there is something to flush and none is running.
    pub(crate) fn start_flush(&mut self, now: Duration, out: &mut Vec<Action<D>>) {
        if matches!(self.role, Role::Failed(_) | Role::Damaged) {
            return;
        }
        let pause = match self.view.as_ref().map(|view| view.settings.durability) {
            Some(Durability::PageCache) => PAGE_CACHE_FLUSH,
            _ => Duration::ZERO,
        };
        if now < self.flushed_at + pause {
            return;
        }
        let work = self.log.take_file_work(now).into_iter();
        out.extend(work.map(Action::FileWork));
        // S71: compaction is the only regular reader of a follower's log.
        let compacts = self
            .view
            .as_ref()
            .is_some_and(|view| view.settings.cleanup.compacts);
        if matches!(self.role, Role::Follower(_)) && !compacts {
            out.extend(self.log.take_eviction().map(Action::FileWork));
        }
        if let Some(ticket) = self.log.start_flush() {
            self.flushed_at = now;
            self.flushing_since = Some(now);
            out.push(Action::Flush(ticket));
        }
    }

    pub(crate) fn on_flush(&mut self, cx: &Context<'_>, done: FlushDone, out: &mut Vec<Action<D>>) {
        let flushing_since = self.flushing_since.take();
        self.holds_back_since = None;
        if let Role::Leader(leader) = &mut self.role
            && flushing_since
                .is_some_and(|since| cx.now.saturating_sub(since) > self.timing.slow_flush)
        {
            leader.on_slow_flush(cx.now);
        }
        if let Err(error) = self.log.complete_flush(done) {
            return self.on_disk_failure(cx, &error.to_string(), out);
        }
        if let Role::Follower(follower) = &mut self.role
            && let Err(error) = follower.follow_positions(&mut self.log)
        {
            self.on_disk_failure(cx, &error.to_string(), out);
        }
    }

    /// R13: records that failed to sync count as lost and are never synced again. This replica
    /// stops appending and acknowledging, and reports the failure to the quorum. It does not
    /// truncate the log while it may be elected: the records that it has acknowledged from the page
    /// cache are still there, even for the next process.
    pub(crate) fn on_disk_failure(
        &mut self,
        cx: &Context<'_>,
        why: &str,
        out: &mut Vec<Action<D>>,
    ) {
        error!(partition = %self.log.name(), why, "the log failed");
        if matches!(self.role, Role::Damaged) {
            // This replica has already stopped and reported its damage. Only a restart, which
            // checks every batch, brings it back.
            return;
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.abandon(out);
        }
        let epoch = self
            .view
            .as_ref()
            .map(|view| view.registration.leader_epoch);
        if !matches!(self.role, Role::Failed(_)) {
            self.disk_backoff.on_failure(cx.now);
        }
        self.role = Role::Failed(epoch.unwrap_or(LeaderEpoch::ZERO));
        self.flushing_since = None;
        self.report_damaged(cx.now, why);
        out.push(Action::PublishHistory);
    }

    /// Whether a replica with a damaged segment that may be elected takes a role again. Only as the leader: nobody else has
    /// everything, so it serves what it can read.
    fn leads_damaged(&mut self, now: Duration, is_elected: bool) -> bool {
        if is_elected {
            self.damaged_from = None;
        } else if self.disk_backoff.is_over(now) {
            self.disk_backoff.on_failure(now);
            self.report_damaged(now, "a segment is damaged");
        }
        is_elected
    }

    /// R13: whether a replica whose disk failed may take a role again. The registration must show
    /// that the cluster knows about the failure. If so, truncates the log to the last successful
    /// sync.
    pub(crate) fn try_recover(
        &mut self,
        cx: &Context<'_>,
        failed: LeaderEpoch,
        registration: &Registration,
    ) -> bool {
        // Until the quorum has decided on the report, an earlier proposal may still add this
        // replica to the ISR.
        if self.quorum_report.is_some() {
            return false;
        }
        let electable = registration.isr.contains(&self.me) || registration.elr.contains(&self.me);
        let flushed_end = self.log.flushed_end();
        let damaged_from = self.damaged_from.filter(|_| !electable);
        let kept_end = damaged_from.map_or(flushed_end, |from| from.min(flushed_end));
        if electable {
            let reported = registration.leader_epoch > failed;
            if self.damaged_from.is_some() && self.log.is_usable() {
                return self
                    .leads_damaged(cx.now, reported && registration.leader == Some(self.me));
            }
            if reported && registration.leader == Some(self.me) {
                if !registration.fsync_established {
                    // Truncating the log would lose records that count. Another replica must lead,
                    // or this one after a restart.
                    self.role = Role::Failed(registration.leader_epoch);
                    self.report_damaged(cx.now, "its disk failed");
                } else if !self.disk_backoff.is_over(cx.now) {
                    self.role = Role::Failed(registration.leader_epoch);
                    self.report_damaged(cx.now, "its disk failed repeatedly");
                    return false;
                }
            }
            if !reported || !registration.fsync_established {
                return false;
            }
        } else if let Some(unclean_epoch) = registration.unclean_epoch
            && Some(unclean_epoch) > self.log.last_record_epoch()
            && kept_end < self.log.log_end()
            && !registration.records_loss(unclean_epoch, kept_end, self.log.log_end())
        {
            // R7: the truncated records may have counted before the unclean election.
            if let Some(view) = &self.view
                && self.loss_reported_at < Some(view.applied)
            {
                self.loss_reported_at = Some(view.applied);
                let report = ReportDataLoss {
                    partition: self.id,
                    node: self.me,
                    broker_epoch: view.my_epoch,
                    unclean_epoch,
                    from: kept_end,
                    to: Some(self.log.log_end()),
                };
                self.report_loss(cx.now, report);
            }
            return false;
        }
        if !self.disk_backoff.is_over(cx.now) {
            return false;
        }
        if let Err(error) = self.log.truncate_after_failure(kept_end) {
            self.on_failed_truncation(cx, &error, registration);
            return false;
        }
        if self.damaged_from.take().is_some() {
            warn!(partition = %self.log.name(), end = %kept_end, "truncating the damaged log; the remaining records will be copied from the leader");
        }
        true
    }

    /// Stops the replica if only a restart can repair its log. Otherwise the truncation is tried
    /// again later. If this replica was elected meanwhile, it asks for another leader.
    fn on_failed_truncation(
        &mut self,
        cx: &Context<'_>,
        error: &LogError,
        registration: &Registration,
    ) {
        match error {
            LogError::Corrupt { .. } => {
                error!(
                    partition = %self.log.name(), %error,
                    "the log cannot be truncated; stopping the replica"
                );
                self.stop_damaged(&error.to_string());
                self.report_damaged(cx.now, &error.to_string());
            }
            LogError::Failed(_) => {
                error!(
                    partition = %self.log.name(), %error,
                    "only a restart can repair the log; stopping the replica"
                );
                self.role = Role::Damaged;
                self.report_damaged(cx.now, &error.to_string());
            }
            _ => {
                warn!(partition = %self.log.name(), %error, "the log cannot be truncated yet");
                self.disk_backoff.on_failure(cx.now);
                if registration.leader == Some(self.me) {
                    self.role = Role::Failed(registration.leader_epoch);
                    self.report_damaged(cx.now, &error.to_string());
                }
            }
        }
    }

    /// Batches for a follower were read from disk.
    pub(crate) fn on_read(&mut self, cx: &Context<'_>, done: ReadDone, out: &mut Vec<Action<D>>) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if let Err(damage) = leader.on_read(cx, self.id, &self.log, done, out) {
            self.on_unreadable(cx, damage, out);
        }
    }

    /// R13: a batch of this log cannot be read from disk, and cannot be repaired. If another replica is in sync, this one
    /// leaves the ISR, truncates its log before the damaged segment, and gets the rest from the leader. If it is the only
    /// one, it goes on: no other replica could do better.
    pub(crate) fn on_unrepairable(
        &mut self,
        cx: &Context<'_>,
        damage: Damage,
        out: &mut Vec<Action<D>>,
    ) {
        let why = damage.why;
        if matches!(self.role, Role::Damaged) {
            return;
        }
        let members = self.view.as_ref().map(|view| &view.registration.isr);
        if members.is_some_and(|isr| isr.iter().all(|member| *member == self.me)) {
            if self.logged_read_error.as_ref() != Some(&why) {
                error!(
                    partition = %self.log.name(),
                    why, "a batch cannot be read; no other replica is in sync, so this one keeps serving the rest"
                );
                self.logged_read_error = Some(why);
            }
            return;
        }
        let has_failed = matches!(self.role, Role::Failed(_));
        if let Some(segment) = damage.segment {
            self.damaged_from = Some(self.damaged_from.map_or(segment, |from| from.min(segment)));
            if has_failed {
                // It is truncated anyway.
                return;
            }
            error!(partition = %self.log.name(), why, "the replica is damaged, so another replica must lead");
            self.leave_role(out);
            self.disk_backoff.on_failure(cx.now);
            let epoch = self
                .view
                .as_ref()
                .map(|view| view.registration.leader_epoch);
            self.role = Role::Failed(epoch.unwrap_or(LeaderEpoch::ZERO));
        } else {
            error!(
                partition = %self.log.name(),
                why, "replica is damaged and has stopped; restart the node to repair it"
            );
            self.leave_role(out);
            self.stop_damaged(&why);
        }
        self.report_damaged(cx.now, &why);
        out.push(Action::PublishHistory);
    }

    /// Stops the replica, and marks the log so that the next start checks every batch.
    fn stop_damaged(&mut self, why: &str) {
        self.role = Role::Damaged;
        if let Err(error) = self.log.mark_damaged(why) {
            error!(
                partition = %self.log.name(), %error,
                "cannot mark the log as damaged, so the damage may go unnoticed at the next start"
            );
        }
    }

    /// When the next checkpoint is due.
    pub(crate) fn next_checkpoint(&self) -> Option<Duration> {
        let since = self.checkpoint_lags_since?;
        Some(if self.log.is_checkpoint_urgent() {
            since
        } else {
            since + self.timing.checkpoint_interval
        })
    }

    pub(crate) fn checkpoint_if_due(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        let is_due = self.next_checkpoint().is_some_and(|at| at <= cx.now);
        if !is_due || matches!(self.role, Role::Failed(_) | Role::Damaged) {
            return;
        }
        self.checkpoint_lags_since = None;
        if let Err(error) = self.log.checkpoint() {
            self.on_disk_failure(cx, &error.to_string(), out);
        }
    }
}
