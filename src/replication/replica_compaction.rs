//! When a replica compacts its log, and when tombstones may go (R20).

use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_log::{Dir, LogError, PartitionLog};
use quorate_types::{Bug, NodeId, Offset, is_injected};
use tracing::warn;

use crate::compaction::find_due;
use crate::confirmation::PendingCleanup;
use crate::events::{Action, Context};
use crate::leader::ReplicaLeader;
use crate::replica::{Replica, Role};

/// Time until the next pass after one that has failed.
const RETRY: Duration = Duration::from_secs(60);

/// The same for a replica that cannot join the ISR before it is compacted.
const RETRY_BEHIND: Duration = Duration::from_secs(5);

/// Time until the next pass after one that did not reach its end, because its memory was full.
const CONTINUE: Duration = Duration::from_millis(100);

impl<D: Dir> Replica<D> {
    /// Starts a pass of compaction if one is due. Each replica compacts by itself.
    pub(crate) fn compact_if_due(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        let Some(view) = &self.view else { return };
        if self.compaction.is_running {
            return;
        }

        // A replica that is not clean up to the horizon cannot join the ISR, whatever the policy is now.
        let horizon = view.registration.tombstone_horizon;
        let is_behind = self.log.clean_end() < horizon;
        let compacts = view.settings.cleanup.compacts || is_behind;
        // The horizon refers to the leader's history. A follower's log may belong to another one until it is accepted.
        let has_leaders_history = match &self.role {
            Role::Follower(follower) => follower.accepted().is_some(),
            role => matches!(role, Role::Leader(_)),
        };
        if !compacts || !has_leaders_history {
            return self.compaction.reset();
        }

        let (active, has_records) = self.log.active_segment();
        if has_records
            && active < horizon
            && is_behind
            && self.log.log_end() >= horizon
            // Only closed segments are compacted, and without that this replica could not join the ISR.
            && let Err(error) = self.log.close_segment()
        {
            return self.on_disk_failure(cx, &error.to_string(), out);
        }

        // After a truncation, the planned offsets may hold records that are newer than the plan.
        let pending = self.compaction.pending;
        if pending.is_some_and(|(_, generation)| is_behind || generation != self.log.generation()) {
            self.compaction.reset();
        }
        if self.compaction.pending.is_none() {
            self.plan_compaction(cx, out);
        }
        self.compact_if_confirmed(cx, out);
    }

    /// Decides how far to compact, if the log has changed or the time for a check has come.
    fn plan_compaction(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        let Some(view) = &self.view else { return };
        let horizon = view.registration.tombstone_horizon;
        let compacted = self.log.compacted();
        let clean_end = compacted.clean_end;
        let seen = (self.log.compactable_end(horizon), clean_end, horizon);
        let is_planned = self.compaction.next.is_some_and(|at| at <= cx.now);
        if self.compaction.seen == Some(seen) && !is_planned {
            return;
        }

        let segments = self.log.reader().segments(cx.time());
        let due = find_due(&segments, compacted, horizon, &view.settings, cx.time());
        self.compaction.seen = Some(seen);
        self.compaction.next = due.next.map(|pause| cx.now + pause);
        let Some(up_to) = due.up_to else { return };

        if clean_end < horizon || up_to <= clean_end {
            // This pass depends on the horizon, not on the settings.
            self.start_compaction(up_to, out);
        } else {
            let pass = PendingCleanup::new(up_to, cx.now);
            self.compaction.pending = Some((pass, self.log.generation()));
        }
    }

    /// Starts the planned pass once the controller has confirmed the settings (R21).
    fn compact_if_confirmed(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        let (Some(view), Some((pass, _))) = (&self.view, &mut self.compaction.pending) else {
            return;
        };
        if !pass.confirm(cx, self.id.topic_id, &view.settings, &self.timing) {
            return;
        }

        let up_to = pass.end;
        self.compaction.pending = None;
        self.start_compaction(up_to, out);
        if !self.compaction.is_running {
            // The log may have changed since the plan was made.
            self.compaction.seen = None;
            self.compaction.next = (up_to <= self.log.clean_end()).then_some(cx.now);
        }
    }

    fn start_compaction(&mut self, up_to: Offset, out: &mut Vec<Action<D>>) {
        let Some(view) = &self.view else { return };
        let horizon = view.registration.tombstone_horizon;
        let merges = !view.settings.cleanup.deletes;
        if let Some(ticket) = self.log.compaction_ticket(up_to, horizon, merges) {
            self.compaction.is_running = true;
            self.compaction.wanted = up_to;
            out.push(Action::Compact(ticket));
        }
    }

    /// Plans compaction again after the topic's settings have changed, and cancels a pass that the new ones may forbid (R21).
    pub(crate) fn on_settings_changed(&mut self, old: &TopicSettings, new: &TopicSettings) {
        self.compaction.reset();
        if new.cleanup != old.cleanup || new.min_compaction_lag_ms > old.min_compaction_lag_ms {
            self.log.cancel_compaction();
        }
    }

    /// A pass of compaction has ended. `Ok(false)`: it has not reached its end.
    pub(crate) fn on_compacted(
        &mut self,
        cx: &Context<'_>,
        result: Result<bool, LogError>,
        out: &mut Vec<Action<D>>,
    ) {
        self.compaction.is_running = false;
        let pause = match result {
            Ok(true) if self.log.clean_end() >= self.compaction.wanted => return,
            Ok(_) => CONTINUE,
            Err(error) => {
                warn!(partition = self.log.name(), %error, "the log could not be compacted; retrying later");
                if let Some(damage) = error.damage().filter(|damage| self.can_repair(damage)) {
                    self.on_unreadable(cx, damage, out);
                }
                let horizon = self
                    .view
                    .as_ref()
                    .map(|view| view.registration.tombstone_horizon);
                if horizon > Some(self.log.clean_end()) {
                    RETRY_BEHIND
                } else {
                    RETRY
                }
            }
        };
        self.compaction.next = Some(cx.now + pause);
    }
}

impl ReplicaLeader {
    /// Notes which tombstones this log may have lost before the last unclean election. That matters until another replica
    /// joins the ISR.
    pub(crate) fn note_unclean_horizon<D: Dir>(&mut self, log: &PartitionLog<D>) {
        let registration = &self.view.registration;
        let is_alone = registration.isr == [self.view.me] && registration.elr.is_empty();
        if let Some(unclean_epoch) = registration.unclean_epoch.filter(|_| is_alone) {
            let start = log.epochs().start_of(unclean_epoch);
            let began = start.unwrap_or(self.epoch_start);
            self.unclean_horizon = log.compacted().tombstones_complete_from.min(began);
        }
    }

    /// The offset below which tombstones may be gone.
    fn tombstone_horizon(&self) -> Offset {
        let horizon = self.view.registration.tombstone_horizon;
        horizon.max(self.unclean_horizon)
    }

    /// Whether a follower has compacted its log up to the tombstone horizon. Otherwise, if it led, consumers could read old
    /// records whose tombstones are gone elsewhere.
    pub(crate) fn is_clean(&self, node: NodeId) -> bool {
        let horizon = self.tombstone_horizon();
        horizon == Offset::ZERO || self.acked_clean_end(node) >= Some(horizon)
    }

    fn acked_clean_end(&self, node: NodeId) -> Option<Offset> {
        let subscription = self.followers.get(&node)?.subscription.as_ref()?;
        subscription.acked_clean_end
    }

    /// The next tombstone horizon: an offset up to which every replica that may be elected has been compacted for
    /// `delete.retention.ms`.
    pub(crate) fn next_horizon<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
    ) -> Option<Offset> {
        let registration = &self.view.registration;
        if registration.tombstone_horizon < self.unclean_horizon {
            // This log has been without these tombstones for long, and no other replica is in sync yet.
            return Some(self.unclean_horizon);
        }
        if !self.view.settings.cleanup.compacts || !registration.elr.is_empty() {
            self.clean_since = None;
            return None;
        }
        let mut clean = log.clean_end();
        for node in self.maximal_isr() {
            if node != self.view.me {
                clean = clean.min(self.acked_clean_end(node).unwrap_or_default());
            }
        }
        // OPS-10: a copy would have to begin anew, or to compact everything again.
        let lives = |node: &&NodeId| self.view.eligible_epoch(**node).is_some();
        let copies = registration.copies.iter().filter(lives);
        for node in copies.filter(|_| !is_injected(Bug::HorizonPassesCopy)) {
            let noted = self.subscription(*node).map(|it| it.source_clean_end);
            clean = clean.min(noted.max(self.acked_clean_end(*node)).unwrap_or_default());
        }
        let horizon = registration.tombstone_horizon;
        if clean <= horizon {
            self.clean_since = None;
            return None;
        }
        let is_next = |(offset, _): &(Offset, Duration)| *offset > horizon && *offset <= clean;
        let known = self.clean_since.filter(is_next);
        let (offset, since) = *self.clean_since.insert(known.unwrap_or((clean, cx.now)));
        (cx.now >= since + self.tombstone_retention()).then_some(offset)
    }

    pub(crate) fn tombstone_retention(&self) -> Duration {
        Duration::from_millis(self.view.settings.delete_retention_ms)
    }
}
