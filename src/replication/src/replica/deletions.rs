//! Deletes old records, because they have expired or on a client's request (R15). The leader raises its log start, and
//! its followers adopt it.

use quorate_config::Retention;
use quorate_log::{Dir, LogStart, PartitionLog};
use quorate_types::{Bug, LeaderEpoch, NodeId, Offset, is_injected};
use tracing::debug;

use crate::cleanup::confirmation::PendingCleanup;
use crate::cleanup::retention::{
    RETRY_DELAY, RetentionCheck, RetentionInputs, check_delay, find_expired,
};
use crate::events::{Action, Context};
use crate::leader::ReplicaLeader;
use crate::replica::{Replica, Role};

impl<D: Dir> Replica<D> {
    /// Deletes the expired records if this replica leads.
    ///
    /// The size limit is checked whenever a segment is closed. The age limit is checked every few minutes, as in Kafka,
    /// so records that were written with old timestamps stay for that long.
    pub(crate) fn expire_records(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        self.delete_if_confirmed(cx, out);
        if self.retention.pending.is_none() {
            self.plan_deletion(cx);
            self.delete_if_confirmed(cx, out);
        }
    }

    /// Decides which records have expired, if the log or the limits have changed or the time for a check has come.
    fn plan_deletion(&mut self, cx: &Context<'_>) {
        let Role::Leader(leader) = &self.role else {
            return;
        };

        let settings = &leader.view.settings;
        let inputs = RetentionInputs {
            epoch: leader.epoch,
            active: self.log.active_segment(),
            log_start: self.log.log_start(),
            limits: settings.local_retention(),
            max_local_start: leader.view.max_local_start(),
        };
        let is_due = self.retention.next.is_some_and(|at| at <= cx.now);
        if self.retention.inputs == Some(inputs) && !is_due {
            return;
        }

        let old_inputs = self.retention.inputs.replace(inputs);
        let keeps_schedule = !is_due
            && old_inputs
                .is_some_and(|old| old.epoch == inputs.epoch && old.limits == inputs.limits);
        if !keeps_schedule {
            self.retention.next = None;
        }
        if inputs.limits == Retention::default() {
            self.retention.next = None;
            return;
        }

        let time = cx.cluster_time.agreed();
        let time_for_age = if is_due { time } else { None };
        let segments = self.log.reader().segments(cx.cluster_time.undisputed());
        let committed_end = self.log.last_stable().min(self.log.flushed_end());
        let expired = find_expired(
            &segments,
            self.log.log_end(),
            committed_end.min(inputs.max_local_start.unwrap_or(committed_end)),
            inputs.limits,
            time_for_age,
        );

        let expiry_at = expired
            .next
            .map(|at| cx.now + check_delay(at, time, inputs.limits.ms));
        let retry_at = expired.has_more_uncommitted.then(|| cx.now + RETRY_DELAY);
        self.retention.next = [self.retention.next, expiry_at, retry_at]
            .into_iter()
            .flatten()
            .min();

        if expired.before > self.log.log_start() {
            let deletion = PendingCleanup::new(expired.before, cx.now);
            self.retention.pending = Some(match time_for_age {
                Some(_) => deletion,
                // Producers could fill the disk while a deletion by size waits for the controller's next confirmation.
                None => deletion.with_tolerance(self.timing.session_timeout),
            });
        }
    }

    /// Carries out the planned deletion once the controller has confirmed the settings (R21). Drops it if the
    /// leadership or the limits have changed.
    fn delete_if_confirmed(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        let Role::Leader(leader) = &self.role else {
            self.retention = RetentionCheck::default();
            return;
        };
        let (Some(deletion), Some(inputs)) = (&mut self.retention.pending, self.retention.inputs)
        else {
            return;
        };

        let settings = &leader.view.settings;
        if inputs.epoch != leader.epoch || inputs.limits != settings.local_retention() {
            self.retention.pending = None;
            return;
        }
        if !deletion.confirm(cx, self.id.topic_id, settings, &self.timing) {
            return;
        }

        let start = deletion.end;
        self.retention.pending = None;
        self.delete_before(cx, inputs.epoch, LogStart::at_batch(start), out);
        debug!(partition = self.log.name(), %start, "deleted expired records");
    }

    /// Deletes the records before a new log start, if this replica leads in `epoch`. Records that a remote log
    /// still needs are never deleted, even if that was decided before the topic got one (TS-10).
    pub(crate) fn delete_before(
        &mut self,
        cx: &Context<'_>,
        epoch: LeaderEpoch,
        start: LogStart,
        out: &mut Vec<Action<D>>,
    ) {
        if let Role::Leader(leader) = &self.role
            && leader.epoch == epoch
            && leader
                .view
                .max_local_start()
                .is_none_or(|max_local_start| start.offset <= max_local_start)
            && let Err(error) = self.log.delete_before(start)
        {
            self.on_disk_failure(cx, &error.to_string(), out);
        }
    }

    /// Deletes the segments before `before` to free disk space, if their records are in the object store (TS-10).
    /// If the active segment is among them and only partly uploaded, closes it, so that it can go after the next upload.
    pub(crate) fn delete_uploaded(
        &mut self,
        cx: &Context<'_>,
        before: Offset,
        out: &mut Vec<Action<D>>,
    ) {
        let max_local_start = match &self.role {
            Role::Leader(leader) => leader.view.max_local_start(),
            Role::Follower(follower) if follower.accepted().is_some() => {
                follower.view.max_local_start()
            }
            _ => None,
        };
        let Some(max_local_start) = max_local_start else {
            return;
        };

        let (active_base, _) = self.log.active_segment();
        let mut result = Ok(());
        if active_base < before.min(max_local_start) {
            result = self.log.close_active_segment();
        }
        if before <= max_local_start {
            result = result.and_then(|()| self.log.delete_before(LogStart::at_batch(before)));
        }
        if let Err(error) = result {
            self.on_disk_failure(cx, &error.to_string(), out);
        }
    }

    /// The log start that every replica that can be elected has on disk (R15). No later leader has records below it,
    /// except after an unclean election. `None` unless this replica leads.
    pub fn settled_start(&self) -> Option<Offset> {
        match &self.role {
            Role::Leader(leader) => Some(leader.settled_start),
            _ => None,
        }
    }
}

impl ReplicaLeader {
    /// Whether a follower's durable log start has reached this leader's. Also true before the follower's first ack.
    pub(crate) fn has_reached_log_start<D: Dir>(
        &self,
        node: NodeId,
        log: &PartitionLog<D>,
    ) -> bool {
        self.acked_start(node)
            .is_none_or(|start| start >= log.log_start())
            || is_injected(Bug::ForgetDeletions)
    }

    fn acked_start(&self, node: NodeId) -> Option<Offset> {
        self.subscription(node)?.acked_start
    }

    /// Advances [`Replica::settled_start`] to the lowest durable log start in the maximal ISR. It stands still while
    /// the ISR is too small for `acks=all` writes, because members of the ELR could then be elected too.
    pub(crate) fn settle_start<D: Dir>(&mut self, log: &PartitionLog<D>) {
        let registration = &self.view.registration;
        if self.settled_start >= log.flushed_start()
            || registration.isr.len() < registration.effective_min_isr(&self.view.settings)
        {
            return;
        }

        let mut lowest_start = log.flushed_start();
        for node in self.maximal_isr() {
            if node != self.view.me {
                let Some(start) = self.acked_start(node) else {
                    return;
                };
                lowest_start = lowest_start.min(start);
            }
        }
        self.settled_start = self.settled_start.max(lowest_start);
    }
}
