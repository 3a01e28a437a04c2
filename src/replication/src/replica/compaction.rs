//! Runs a replica's compaction passes, and lets the leader advance the tombstone horizon: the offset below which
//! tombstones may be removed (R20).
//!
//! A log is *clean* up to an offset if it is compacted up to there. The highest such offset is its *clean end*.

use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_log::{Dir, LogError, PartitionLog};
use quorate_types::{Bug, NodeId, Offset, is_injected};
use tracing::warn;

use crate::cleanup::compaction::{CompactionInputs, plan_pass};
use crate::cleanup::confirmation::PendingCleanup;
use crate::events::{Action, Context};
use crate::leader::ReplicaLeader;
use crate::replica::{Replica, Role};

/// The delay before the next pass after a failed one.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The delay after a failed pass for a replica that cannot join the ISR until it has compacted its log.
const URGENT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The delay before the next pass after one that stopped early because its key map was full.
const CONTINUE_DELAY: Duration = Duration::from_millis(100);

impl<D: Dir> Replica<D> {
    /// Starts a compaction pass if one is due. Each replica compacts its log independently.
    pub(crate) fn compact_if_due(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        let Some(view) = &self.view else { return };
        if self.compaction.is_running {
            return;
        }

        // A replica that is not clean up to the horizon cannot join the ISR, whatever the policy is now.
        let horizon = view.registration.tombstone_horizon;
        let is_behind = self.log.clean_end() < horizon;
        let must_compact = view.settings.cleanup.compacts || is_behind;
        // The horizon is an offset in the leader's log. A follower's log may diverge from that log until the leader has
        // accepted its subscription.
        let has_leaders_history = match &self.role {
            Role::Follower(follower) => follower.accepted().is_some(),
            role => matches!(role, Role::Leader(_)),
        };
        if !must_compact || !has_leaders_history {
            return self.compaction.reset();
        }

        // Only closed segments are compacted, so the active one must be closed if it holds records below the horizon.
        let (active_base, has_records) = self.log.active_segment();
        if has_records
            && active_base < horizon
            && is_behind
            && self.log.log_end() >= horizon
            && let Err(error) = self.log.close_segment()
        {
            return self.on_disk_failure(cx, &error.to_string(), out);
        }

        // After a truncation, the planned offsets may hold records that are newer than the plan.
        let pending_pass = self.compaction.pending;
        if pending_pass
            .is_some_and(|(_, generation)| is_behind || generation != self.log.generation())
        {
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
        let inputs = CompactionInputs {
            compactable_end: self.log.compactable_end(horizon),
            clean_end,
            horizon,
        };
        let is_due = self.compaction.next.is_some_and(|at| at <= cx.now);
        if self.compaction.inputs == Some(inputs) && !is_due {
            return;
        }

        let segments = self.log.reader().segments(cx.cluster_time.undisputed());
        let time = cx.cluster_time.agreed();
        let plan = plan_pass(&segments, compacted, horizon, &view.settings, time);
        self.compaction.inputs = Some(inputs);
        self.compaction.next = plan.next.map(|delay| cx.now + delay);
        let Some(up_to) = plan.up_to else { return };

        if clean_end < horizon || up_to <= clean_end {
            // This pass depends only on the horizon and not on the settings, so it needs no confirmation.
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
            // No pass was started, perhaps because the log has changed since the plan was made. Plan again.
            self.compaction.inputs = None;
            self.compaction.next = (up_to <= self.log.clean_end()).then_some(cx.now);
        }
    }

    fn start_compaction(&mut self, up_to: Offset, out: &mut Vec<Action<D>>) {
        assert!(
            !self.compaction.is_running,
            "{}: two compaction passes would rewrite the same segments",
            self.log.name()
        );

        let Some(view) = &self.view else { return };
        let horizon = view.registration.tombstone_horizon;
        let merges_segments = !view.settings.cleanup.deletes;
        if let Some(ticket) = self.log.compaction_ticket(up_to, horizon, merges_segments) {
            self.compaction.is_running = true;
            self.compaction.target = up_to;
            out.push(Action::Compact(ticket));
        }
    }

    /// Plans compaction again after the topic's settings have changed, and cancels a pass that the new ones may forbid
    /// (R21).
    pub(crate) fn on_settings_changed(&mut self, old: &TopicSettings, new: &TopicSettings) {
        self.compaction.reset();
        if new.cleanup != old.cleanup || new.min_compaction_lag_ms > old.min_compaction_lag_ms {
            self.log.cancel_compaction();
        }
    }

    /// Handles the end of a compaction pass, and schedules another one if it failed or stopped early.
    pub(crate) fn on_compacted(
        &mut self,
        cx: &Context<'_>,
        result: Result<bool, LogError>,
        out: &mut Vec<Action<D>>,
    ) {
        self.compaction.is_running = false;

        let delay = match result {
            Ok(true) if self.log.clean_end() >= self.compaction.target => return,
            Ok(_) => CONTINUE_DELAY,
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
                    URGENT_RETRY_DELAY
                } else {
                    RETRY_DELAY
                }
            }
        };

        self.compaction.next = Some(cx.now + delay);
    }
}

impl ReplicaLeader {
    /// Sets `unclean_horizon` to the offset below which this log may have removed tombstones before the last unclean
    /// election. This matters only until another replica joins the ISR.
    pub(crate) fn note_unclean_horizon<D: Dir>(&mut self, log: &PartitionLog<D>) {
        let registration = &self.view.registration;
        let is_alone = registration.isr == [self.view.me] && registration.elr.is_empty();
        if is_alone && let Some(unclean_epoch) = registration.unclean_epoch {
            let epoch_start = log.epochs().start_of(unclean_epoch);
            let epoch_start = epoch_start.unwrap_or(self.epoch_start);
            self.unclean_horizon = log.compacted().tombstones_complete_from.min(epoch_start);
        }
    }

    /// The offset below which tombstones may have been removed.
    fn tombstone_horizon(&self) -> Offset {
        let horizon = self.view.registration.tombstone_horizon;
        horizon.max(self.unclean_horizon)
    }

    /// Whether a follower has compacted its log up to the tombstone horizon. If it became the leader before that,
    /// consumers could read old records whose tombstones they would never see.
    pub(crate) fn is_clean(&self, node: NodeId) -> bool {
        let horizon = self.tombstone_horizon();
        horizon == Offset::ZERO || self.acked_clean_end(node) >= Some(horizon)
    }

    fn acked_clean_end(&self, node: NodeId) -> Option<Offset> {
        self.subscription(node)?.acked_clean_end
    }

    /// The tombstone horizon to propose, if it can advance: an offset up to which every replica that can be elected has
    /// been clean for `delete.retention.ms`.
    pub(crate) fn next_horizon<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
    ) -> Option<Offset> {
        let registration = &self.view.registration;
        if registration.tombstone_horizon < self.unclean_horizon {
            // This log already lacks these tombstones, and no other replica is in sync yet, so there is no need to
            // wait.
            return Some(self.unclean_horizon);
        }
        if !self.view.settings.cleanup.compacts || !registration.elr.is_empty() {
            self.clean_since = None;
            return None;
        }

        let mut clean_end = log.clean_end();
        for node in self.maximal_isr() {
            if node != self.view.me {
                clean_end = clean_end.min(self.acked_clean_end(node).unwrap_or_default());
            }
        }

        // The horizon must not pass a live replica that is still filling an empty log (a copy). That replica would then
        // have to start over, or compact everything again (OPS-10).
        for &node in &registration.incomplete {
            let is_alive = self.view.eligible_epoch(node).is_some();
            if is_alive && !is_injected(Bug::HorizonPassesCopy) {
                let source_clean_end = self
                    .subscription(node)
                    .map(|subscription| subscription.source_clean_end);
                let copy_clean_end = source_clean_end.max(self.acked_clean_end(node));
                clean_end = clean_end.min(copy_clean_end.unwrap_or_default());
            }
        }

        let horizon = registration.tombstone_horizon;
        if clean_end <= horizon {
            self.clean_since = None;
            return None;
        }

        // Keep the current candidate while it is valid, so that further compaction does not restart its wait.
        let (candidate, since) = match self.clean_since {
            Some((offset, since)) if horizon < offset && offset <= clean_end => (offset, since),
            _ => (clean_end, cx.now),
        };
        self.clean_since = Some((candidate, since));
        (cx.now >= since + self.tombstone_retention()).then_some(candidate)
    }

    pub(crate) fn tombstone_retention(&self) -> Duration {
        Duration::from_millis(self.view.settings.delete_retention_ms)
    }
}
