//! When a replica needs a tick. A replica that does nothing has no deadline, or one that is hours away.

use std::time::Duration;

use quorate_log::{Dir, PartitionLog};
use quorate_record::SILENT_ROUNDS;
use quorate_types::{Durability, NodeId, SubscriptionId};

use crate::beats::mix;
use crate::events::{Context, Peer, Timing};
use crate::leader::ReplicaLeader;
use crate::replica::{Replica, Role};
use crate::replica_flush::PAGE_CACHE_FLUSH;

/// Time since the last tick until the next attempt, if one was due and could not succeed yet.
const RETRY: Duration = Duration::from_millis(50);

impl ReplicaLeader {
    /// When the leader has something to do next.
    fn next_deadline<D: Dir>(
        &self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
        ticked_at: Duration,
    ) -> Option<Duration> {
        let waiting = self
            .proposal
            .as_ref()
            .filter(|proposal| proposal.id.is_none());
        let retry = waiting.map(|proposal| proposal.retry_at);
        let followers = self.followers.iter().filter_map(|(node, follower)| {
            let current = follower.subscription.as_ref();
            let positions = current.and_then(|subscription| subscription.positions_due(log));
            let lags = self.lags_at(cx, *node, log, timing, ticked_at);
            // A follower with a slow disk may join the ISR again.
            let slow_until = follower.slow_at.map(|at| at + timing.replica_lag_time_max);
            let returns = slow_until.filter(|at| *at > cx.now);
            let throttled = current.and_then(|subscription| subscription.pace.due_at());
            [positions, lags, returns, throttled]
                .into_iter()
                .flatten()
                .min()
        });
        let registration = &self.view.registration;
        let minimum = registration.effective_min_isr(&self.view.settings);
        // The leader may have to resign (R6).
        let lacks_members = registration.isr.len() < minimum;
        let resigns = lacks_members.then(|| ticked_at + timing.heartbeat_interval);
        let clean_since = self.clean_since.filter(|_| self.proposal.is_none());
        let horizon = clean_since.map(|(_, since)| {
            let at = since + self.tombstone_retention();
            at.max(ticked_at + RETRY)
        });
        let others = self.expires_at.into_iter().chain(retry).chain(resigns);
        let aborts = self.transactions.next_abort;
        others.chain(horizon).chain(aborts).chain(followers).min()
    }

    /// When an in-sync follower has to be proposed out of the ISR, if nothing happens until then. `None` while it has
    /// everything and confirms the beats: the end of that is an event.
    fn lags_at<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
        ticked_at: Duration,
    ) -> Option<Duration> {
        let follower = self.followers.get(&node)?;
        if self.proposal.is_some() || !self.view.registration.isr.contains(&node) {
            return None;
        }
        let position = self.position(node);
        let current = follower.subscription.as_ref();
        let confirms = current.is_some_and(|subscription| {
            cx.is_confirmed(Peer::Follower(subscription.stream), timing)
        });
        let is_quiet = confirms && position >= Some(log.log_end());
        let since = self.last_caught_up(cx, follower, log.log_end());
        let lags_from = since + timing.replica_lag_time_max + Duration::from_millis(1);
        let flushing_since = current.and_then(|subscription| subscription.flushing_since);
        let is_slow = flushing_since.map(|since| {
            let at = since + timing.slow_flush + Duration::from_millis(1);
            at.max(ticked_at + timing.heartbeat_interval)
        });
        let lags = (!is_quiet).then(|| lags_from.max(ticked_at + RETRY));
        let silent_at = self.silent_at(cx, node, log, timing);
        let is_silent = silent_at.map(|at| {
            if ticked_at <= at {
                at + Duration::from_millis(1)
            } else {
                ticked_at + timing.heartbeat_interval
            }
        });
        lags.into_iter().chain(is_slow).chain(is_silent).min()
    }
}

impl<D: Dir> Replica<D> {
    /// When the replica needs an [`Event::Tick`](crate::Event::Tick) at the latest, as of the last time it settled.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.next_deadline
    }

    pub(crate) fn set_deadline(&mut self, cx: &Context<'_>) {
        self.checkpoint_lags_since = if self.log.must_checkpoint() {
            self.checkpoint_lags_since.or(Some(cx.now))
        } else {
            None
        };
        let timing = &self.timing;
        let role = match &self.role {
            Role::Idle | Role::Damaged => None,
            Role::Failed(_) => Some(self.ticked_at + RETRY),
            Role::Leader(leader) => leader.next_deadline(cx, &self.log, timing, self.ticked_at),
            Role::Follower(follower) => {
                follower.next_deadline(cx, &self.log, timing, self.ticked_at)
            }
        };
        let log = match self.role {
            Role::Failed(_) | Role::Damaged => None,
            _ => self.log_deadline(),
        };
        let round = timing.producer_id_expiration / u32::from(SILENT_ROUNDS);
        let silence = self
            .silence_round_since
            .filter(|_| !self.log.producers().is_empty())
            .map(|since| since + round);
        self.next_deadline = [self.report_due(), role, log, silence]
            .into_iter()
            .flatten()
            .min();
    }

    /// When to flush, to checkpoint or to save the log, or to find that a flush hangs.
    fn log_deadline(&self) -> Option<Duration> {
        let timing = &self.timing;
        let durability = self.view.as_ref().map(|view| view.settings.durability);
        let waits = durability == Some(Durability::PageCache)
            && self.flushing_since.is_none()
            && self.log.must_flush();
        let flush = waits.then(|| self.flushed_at + PAGE_CACHE_FLUSH);
        let hangs = self.flushing_since.map(|since| {
            let limit = (timing.slow_flush / 2).min(timing.replica_lag_time_max);
            (since + limit).max(self.ticked_at + timing.heartbeat_interval)
        });
        let times = [
            self.next_checkpoint(),
            flush,
            hangs,
            self.log.next_file_work(),
            self.retention.deadline(),
            self.compaction.deadline(),
            self.repair_gives_up_at(),
        ];
        times.into_iter().flatten().min()
    }

    /// The accepted subscriptions of this replica, if they have changed since the last call.
    pub(crate) fn take_changed_subscriptions(&mut self) -> Option<Vec<(Peer, SubscriptionId)>> {
        let mut checksum = 0_u64;
        self.visit_subscriptions(|peer, id| {
            let number = match peer {
                Peer::Follower(stream) => stream.0,
                Peer::Leader(node) => !u64::from(node.get()),
            };
            checksum = checksum.wrapping_add(mix(mix(number) ^ id.get()));
        });
        if std::mem::replace(&mut self.known_subscriptions, checksum) == checksum {
            return None;
        }
        let mut all = Vec::new();
        self.visit_subscriptions(|peer, id| all.push((peer, id)));
        Some(all)
    }

    fn visit_subscriptions(&self, mut visit: impl FnMut(Peer, SubscriptionId)) {
        match &self.role {
            Role::Leader(leader) => {
                for follower in leader.followers.values() {
                    if let Some(subscription) = &follower.subscription {
                        visit(Peer::Follower(subscription.stream), subscription.id);
                    }
                }
            }
            Role::Follower(follower) => {
                if let Some(id) = follower.accepted() {
                    visit(Peer::Leader(follower.leader), id);
                }
            }
            Role::Idle | Role::Failed(_) | Role::Damaged => {}
        }
    }
}
