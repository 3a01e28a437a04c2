//! Deletes old records: expired ones, and those that somebody asks to delete. The leader does it, and its followers follow
//! its log start (R15).

use quorate_log::{Dir, LogStart, PartitionLog};
use quorate_types::{Bug, LeaderEpoch, NodeId, Offset, is_injected};
use tracing::debug;

use crate::confirmation::PendingCleanup;
use crate::events::{Action, Context};
use crate::leader::ReplicaLeader;
use crate::replica::{Replica, Role};
use crate::retention::{RETRY, RetentionCheck, Seen, find_expired, limits, pause, retention_time};

impl<D: Dir> Replica<D> {
    /// Deletes the expired records if this replica leads. By their number of bytes, segments expire when another one was
    /// closed. By their age, they expire at a look every few minutes, as in Kafka: records that were written with old
    /// timestamps stay for that time.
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
        let seen = Seen {
            epoch: leader.epoch,
            active: self.log.active_segment(),
            log_start: self.log.log_start(),
            limits: limits(settings),
        };
        let is_due = self.retention.next.is_some_and(|at| at <= cx.now);
        if self.retention.seen == Some(seen) && !is_due {
            return;
        }
        let before = self.retention.seen.replace(seen);
        let is_planned = !is_due
            && before.is_some_and(|last| (last.epoch, last.limits) == (seen.epoch, seen.limits));
        let planned = self.retention.next.take().filter(|_| is_planned);
        if seen.limits == (None, None) {
            return;
        }
        let time = retention_time(cx, &self.timing);
        // A segment whose timestamps are in the future gets this time as its age for good, so it must not be a slow clock's.
        let segments = self.log.reader().segments(cx.time());
        let by_age = time.filter(|_| is_due);
        let committed = self.log.last_stable().min(self.log.flushed_end());
        let ends = (self.log.log_end(), committed);
        let expired = find_expired(&segments, ends, settings, by_age);
        let next = expired
            .next
            .map(|at| cx.now + pause(at, time, seen.limits.0));
        let retry = expired.is_uncommitted.then(|| cx.now + RETRY);
        self.retention.next = planned.into_iter().chain(next).chain(retry).min();
        if expired.before > self.log.log_start() {
            let deletion = PendingCleanup::new(expired.before, cx.now);
            self.retention.pending = Some(match by_age {
                Some(_) => deletion,
                // Producers could fill the disk while a deletion by size waits for the next heartbeat.
                None => deletion.with_tolerance(self.timing.session_timeout),
            });
        }
    }

    /// Carries out the planned deletion once the controller has confirmed the settings (R21). Drops it if the leadership or the
    /// limits have changed.
    fn delete_if_confirmed(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        let Role::Leader(leader) = &self.role else {
            self.retention = RetentionCheck::default();
            return;
        };
        let (Some(deletion), Some(seen)) = (&mut self.retention.pending, self.retention.seen)
        else {
            return;
        };

        let settings = &leader.view.settings;
        if seen.epoch != leader.epoch || seen.limits != limits(settings) {
            self.retention.pending = None;
            return;
        }
        if !deletion.confirm(cx, self.id.topic_id, settings, &self.timing) {
            return;
        }

        let start = deletion.end;
        self.retention.pending = None;
        self.delete_before(cx, seen.epoch, LogStart::at_batch(start), out);
        debug!(partition = self.log.name(), %start, "deleted expired records");
    }

    /// Deletes the records before a new log start, if this replica leads at `epoch`.
    pub(crate) fn delete_before(
        &mut self,
        cx: &Context<'_>,
        epoch: LeaderEpoch,
        start: LogStart,
        out: &mut Vec<Action<D>>,
    ) {
        if matches!(&self.role, Role::Leader(leader) if leader.epoch == epoch)
            && let Err(error) = self.log.delete_before(start)
        {
            self.on_disk_failure(cx, &error.to_string(), out);
        }
    }

    /// If this replica leads: an offset below which no later leader has records, unless an unclean election makes it
    /// leader (R15).
    pub fn settled_start(&self) -> Option<Offset> {
        match &self.role {
            Role::Leader(leader) => Some(leader.settled_start),
            _ => None,
        }
    }
}

impl ReplicaLeader {
    /// Whether a follower has deleted what this leader has deleted. True if it has not acknowledged anything yet.
    pub(crate) fn has_deleted<D: Dir>(&self, node: NodeId, log: &PartitionLog<D>) -> bool {
        let current = self.subscription(node);
        let acked = current.and_then(|subscription| subscription.acked_start);
        acked.is_none_or(|start| start >= log.log_start()) || is_injected(Bug::ForgetDeletions)
    }

    /// Finds out which log start every replica has that may be elected. Enough members must be in sync: otherwise members
    /// of the ELR may be elected, too.
    pub(crate) fn settle_start<D: Dir>(&mut self, log: &PartitionLog<D>) {
        let registration = &self.view.registration;
        if self.settled_start >= log.flushed_start()
            || registration.isr.len() < registration.effective_min_isr(&self.view.settings)
        {
            return;
        }
        let mut settled = log.flushed_start();
        for node in self.maximal_isr() {
            if node != self.view.me {
                let current = self.subscription(node);
                let Some(start) = current.and_then(|subscription| subscription.acked_start) else {
                    return;
                };
                settled = settled.min(start);
            }
        }
        self.settled_start = self.settled_start.max(settled);
    }
}
