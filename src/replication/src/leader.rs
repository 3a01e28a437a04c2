//! The leader's state: its followers, their subscriptions and positions, and the high watermark (R2).
//!
//! Other modules extend [`ReplicaLeader`] with appending, pushing, ISR changes and transactions.
//!
//! Terms used here:
//! - A *subscription* is a follower's standing request for records, which the leader then pushes to it.
//! - A *beat* is one heartbeat for all partitions on a stream between two nodes. It *confirms* the subscriptions on
//!   that stream if the follower's node replies that it has the same ones.
//! - A log's *clean end* is the offset up to which it is compacted.
//! - The *tombstone horizon* is the offset below which compaction may remove tombstones.

mod isr;
pub(crate) mod kept_epochs;
pub(crate) mod key_scan;
mod mirror;
pub(crate) mod produce;
mod push;
#[cfg(test)]
mod tests;
mod transactions;
pub(crate) mod watched_transactions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_log::{Dir, LogStart, PartitionLog};
use quorate_metadata::AlterPartition;
use quorate_record::ProducerStates;
use quorate_types::{
    BrokerEpoch, Bug, Durability, ErrorCode, LeaderEpoch, NodeId, Offset, RaftIndex,
    SubscriptionId, Timestamp, is_injected,
};

use crate::copying::SendPace;
use crate::divergence::{History, find_divergence, lacks_replaced_records, source_clean_end};
use crate::events::{Action, Context, Peer, ProposalId, ReadPermit, RequestId, StreamId, Timing};
use crate::leader::watched_transactions::WatchedTransactions;
use crate::messages::{
    Accepted, Ack, Diverged, LeaderMessage, OutOfRange, Subscribe, SubscriptionError,
};
use crate::view::PartitionView;

/// The period in which the leader counts how often it has removed a follower from the ISR for not responding.
const SILENCE_PERIOD: Duration = Duration::from_secs(60);
/// A follower that is removed this many times within [`SILENCE_PERIOD`] must wait before it rejoins the ISR (R6).
const MAX_SILENCES: u32 = 3;

/// The two end offsets of a follower's log, as it has acknowledged them.
#[derive(Clone, Copy, Default)]
pub(crate) struct AckedEnds {
    pub(crate) leo: Offset,
    pub(crate) flushed_leo: Offset,
}

impl AckedEnds {
    /// The offset that is compared with the leader's log end to decide whether the follower is caught up (R5).
    fn catch_up_position(self, durability: Durability) -> Offset {
        match durability {
            Durability::Fsync if !is_injected(Bug::StalledStays) => self.flushed_leo,
            _ => self.leo,
        }
    }
}

/// A follower's current subscription.
pub(crate) struct Subscription {
    pub(crate) id: SubscriptionId,
    pub(crate) stream: StreamId,
    pub(crate) broker_epoch: BrokerEpoch,
    /// The highest end offsets that the follower has acknowledged. `None` before the first ack.
    pub(crate) acked: Option<AckedEnds>,
    /// The acknowledged log start. `None` before the first ack.
    pub(crate) acked_start: Option<Offset>,
    /// The acknowledged clean end (R20). `None` before the first ack.
    pub(crate) acked_clean_end: Option<Offset>,
    /// The next offset to push.
    pub(crate) next: Offset,
    /// The messages that were pushed but not yet acknowledged.
    pub(crate) in_flight: VecDeque<MessageInFlight>,
    pub(crate) bytes_in_flight: u64,
    /// Whether a [`ReadTicket`](crate::ReadTicket) is reading the next batches from disk.
    pub(crate) is_reading: bool,
    /// The value of [`PartitionLog::appended_bytes`] up to which the follower has been sent as much as was appended
    /// (S9). Only pushes from memory and [`ReadKind::KeepUp`](crate::ReadKind::KeepUp) reads count.
    pub(crate) matched_bytes: u64,
    /// Until when the high watermark may wait for the follower, so that it can join the ISR. See [`Timing::join_wait`].
    pub(crate) awaited_until: Duration,
    pub(crate) sent_high_watermark: Offset,
    pub(crate) last_sent: Duration,
    /// Throttles the pushes if the follower is a new replica that a reassignment has added.
    pub(crate) pace: SendPace,
    /// The last log start that was sent to the follower.
    pub(crate) sent_log_start: Offset,
    /// When the subscription began. Only beats that were sent later confirm it.
    pub(crate) since: Duration,
    /// Free bytes of the follower's disk, if it is full and accepts no more records.
    pub(crate) full_disk: Option<u64>,
    /// Since when the follower has had unflushed records without its flushed end advancing. `None` if it has flushed
    /// everything.
    pub(crate) flushing_since: Option<Duration>,
    /// If the follower started with an empty log: the lowest clean end among the leaders that it has copied from. The
    /// records that it copies below this offset are already compacted (OPS-10).
    pub(crate) source_clean_end: Offset,
}

/// Batches that were pushed to a follower.
pub(crate) struct MessageInFlight {
    pub(crate) end: Offset,
    pub(crate) bytes: u64,
    /// Held until the ack arrives, if the batches were read from disk.
    pub(crate) _permit: Option<ReadPermit>,
}

impl Subscription {
    /// Creates the state for a subscription that begins at the follower's log end.
    fn new<D: Dir>(
        stream: StreamId,
        subscribe: &Subscribe,
        log: &PartitionLog<D>,
        now: Duration,
    ) -> Self {
        Self {
            id: subscribe.subscription,
            stream,
            broker_epoch: subscribe.broker_epoch,
            acked: None,
            acked_start: None,
            acked_clean_end: None,
            next: subscribe.fetch_offset,
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            is_reading: false,
            matched_bytes: log.appended_bytes(),
            awaited_until: Duration::ZERO,
            sent_high_watermark: Offset::ZERO,
            last_sent: now,
            pace: SendPace::default(),
            sent_log_start: log.log_start(),
            since: now,
            full_disk: subscribe.full_disk,
            flushing_since: None,
            source_clean_end: source_clean_end(
                subscribe.compacted.source_clean_end,
                subscribe.last_fetched_epoch.map(|_| subscribe.fetch_offset),
                log.clean_end(),
            ),
        }
    }

    /// Whether the follower may have old records whose tombstones it would never get (R20).
    pub(crate) fn lacks_tombstones(&self, horizon: Offset) -> bool {
        let skips_check =
            self.source_clean_end > Offset::ZERO && is_injected(Bug::HorizonPassesCopy);
        self.next.max(self.source_clean_end) < horizon && !skips_check
    }

    /// The send time of the last beat that confirmed this subscription.
    pub(crate) fn confirmed_at(&self, cx: &Context<'_>) -> Option<Duration> {
        let confirmed_at = cx.streams.confirmed_at(Peer::Follower(self.stream));
        confirmed_at.filter(|at| *at > self.since)
    }
}

/// The producers that a follower cannot learn from records, because its log is empty or may have to be emptied (TS-18).
fn producers_for<D: Dir>(subscribe: &Subscribe, log: &PartitionLog<D>) -> ProducerStates {
    let start = subscribe.fetch_offset;
    let may_start_empty = subscribe.last_fetched_epoch.is_none() || start == log.start().batch;
    if may_start_empty && start > Offset::ZERO && !is_injected(Bug::CopyWithoutProducers) {
        log.producers().below(start)
    } else {
        ProducerStates::default()
    }
}

/// The leader's state for one other replica. It outlives that replica's subscriptions.
pub(crate) struct Follower {
    pub(crate) subscription: Option<Subscription>,
    /// When the last ack arrived. It shows that the connection works in both directions.
    pub(crate) last_ack: Duration,
    /// When the follower last had every record of the leader.
    pub(crate) caught_up_at: Duration,
    /// The leader's log end at an earlier ack, and the time of that ack. A follower that reaches
    /// this offset was caught up at that time.
    pub(crate) catch_up_target: (Offset, Duration),
    /// When the leader last proposed to remove the follower because of a slow disk or repeated silence.
    pub(crate) slow_at: Option<Duration>,
    /// How often the follower was removed from the ISR for not responding since `first_silence_at`.
    silences: u32,
    first_silence_at: Duration,
}

impl Follower {
    /// Counts a removal from the ISR because the follower did not respond. From the third removal within a minute, the
    /// follower must wait before it rejoins (R6).
    pub(crate) fn on_removed_for_silence(&mut self, now: Duration) {
        if self.silences == 0 || now.saturating_sub(self.first_silence_at) > SILENCE_PERIOD {
            self.silences = 0;
            self.first_silence_at = now;
        }

        self.silences += 1;
        if self.silences >= MAX_SILENCES {
            self.slow_at = Some(now);
        }
    }

    /// When an ack or a confirmed beat last showed that the follower is alive and its connection works.
    pub(crate) fn heard_at(&self, cx: &Context<'_>) -> Duration {
        self.last_ack.max(self.confirmed_at(cx).unwrap_or_default())
    }

    /// The send time of the last beat that confirmed the follower's current subscription.
    fn confirmed_at(&self, cx: &Context<'_>) -> Option<Duration> {
        self.subscription.as_ref()?.confirmed_at(cx)
    }

    /// See [`AckedEnds::catch_up_position`]. `None` before the first ack of the current subscription.
    fn catch_up_position(&self, durability: Durability) -> Option<Offset> {
        let ends = self.subscription.as_ref()?.acked?;
        Some(ends.catch_up_position(durability))
    }

    /// Stores what the confirmed beats prove about this follower: that it was alive, and caught up if its catch-up
    /// `position` has reached `log_end`.
    ///
    /// To keep idle partitions cheap, a beat does not update the state of each partition. Its effect is derived on
    /// demand from the subscription and the log end, so it must be stored before the subscription ends or the log
    /// grows.
    pub(crate) fn record_beats(
        &mut self,
        cx: &Context<'_>,
        position: Option<Offset>,
        log_end: Offset,
    ) {
        self.caught_up_at = self.last_caught_up(cx, position, log_end);
        self.last_ack = self.heard_at(cx);
    }

    /// When the follower last had every record of the leader.
    fn last_caught_up(
        &self,
        cx: &Context<'_>,
        position: Option<Offset>,
        log_end: Offset,
    ) -> Duration {
        if position >= Some(log_end)
            && let Some(confirmed_at) = self.confirmed_at(cx)
        {
            self.caught_up_at.max(confirmed_at)
        } else {
            self.caught_up_at
        }
    }
}

/// A produce request that cannot be answered yet.
pub(crate) struct DelayedProduce {
    pub(crate) base: Offset,
    pub(crate) deadline: Duration,
    pub(crate) append_time: Option<Timestamp>,
    /// Set for a conditional request that is refused once the log is committed up to `base`. Otherwise the request's batch
    /// is in the log at `base`.
    pub(crate) conflict: Option<Conflict>,
}

/// Why the condition of a produce request does not hold.
#[derive(Clone, Copy)]
pub(crate) enum Conflict {
    /// The log does not end at this expected offset (R22).
    End(Offset),
    /// The record at this offset has the batch's key (R26).
    Key(Offset),
}

/// A proposed ISR that the image has not confirmed yet.
pub(crate) struct Proposal {
    pub(crate) command: AlterPartition,
    /// The ID of the current attempt, or `None` while the proposal waits for a retry.
    pub(crate) id: Option<ProposalId>,
    pub(crate) retry_at: Duration,
}

/// The state of a replica while it leads. Each leader epoch starts with a new one.
pub(crate) struct ReplicaLeader {
    pub(crate) epoch: LeaderEpoch,
    /// The log end when the epoch began.
    pub(crate) epoch_start: Offset,
    pub(crate) view: PartitionView,
    pub(crate) followers: BTreeMap<NodeId, Follower>,
    /// Requests with `acks=all` that wait for the high watermark, ordered by the end offsets of their batches.
    pub(crate) delayed_produces: BTreeMap<(Offset, RequestId), DelayedProduce>,
    /// Requests with `acks=1` that wait for this replica's flush, because it is the only in-sync replica (R3).
    pub(crate) unflushed_produces: BTreeMap<(Offset, RequestId), DelayedProduce>,
    /// A lower bound for the deadlines of all waiting requests.
    pub(crate) expires_at: Option<Duration>,
    pub(crate) proposal: Option<Proposal>,
    /// All replicas that this leader has proposed for the ISR since the partition epoch last changed in the image. Each
    /// of these proposals may still be applied (R2, KIP-497).
    pub(crate) proposed_members: BTreeSet<NodeId>,
    /// Whether an earlier attempt to propose had an unknown outcome, and may therefore still be applied.
    pub(crate) outcome_unknown: bool,
    /// The log start that every replica that can be elected has on disk. See [`crate::Replica::settled_start`].
    pub(crate) settled_start: Offset,
    /// The candidate for the next tombstone horizon: an offset up to which all members of the maximal ISR have
    /// compacted their logs, and the time since which that has been true (R20).
    pub(crate) clean_since: Option<(Offset, Duration)>,
    /// The offset below which this log may lack tombstones. It is set after an unclean election, which resets the
    /// tombstone horizon in the registration (R20).
    pub(crate) unclean_horizon: Offset,
    pub(crate) transactions: WatchedTransactions,
    /// The state index of the mirror for which this leader has reported a handover (LK-14).
    pub(crate) reported_handover: Option<RaftIndex>,
}

impl ReplicaLeader {
    pub(crate) fn new(view: PartitionView, epoch_start: Offset, now: Duration) -> Self {
        let mut leader = Self {
            epoch: view.registration.leader_epoch,
            epoch_start,
            view,
            followers: BTreeMap::new(),
            delayed_produces: BTreeMap::new(),
            unflushed_produces: BTreeMap::new(),
            expires_at: None,
            proposal: None,
            proposed_members: BTreeSet::new(),
            outcome_unknown: false,
            settled_start: Offset::ZERO,
            clean_since: None,
            unclean_horizon: Offset::ZERO,
            transactions: WatchedTransactions::default(),
            reported_handover: None,
        };
        leader.sync_followers(epoch_start, now);
        leader
    }

    /// Applies a newer view of the same leader epoch.
    pub(crate) fn update_view(&mut self, view: PartitionView, log_end: Offset, now: Duration) {
        assert_eq!(
            view.registration.leader_epoch, self.epoch,
            "a leader's state must not outlive its epoch"
        );

        // A higher partition epoch ends all earlier proposals: none of them can be applied anymore.
        if view.registration.partition_epoch > self.view.registration.partition_epoch {
            self.proposal = None;
            self.proposed_members.clear();
            self.outcome_unknown = false;
        }

        // A new ISR member may have compacted its log later than the old members, so the wait starts over.
        let old_isr = &self.view.registration.isr;
        let new_isr = &view.registration.isr;
        if new_isr.iter().any(|member| !old_isr.contains(member)) {
            self.clean_since = None;
        }

        self.view = view;
        self.sync_followers(log_end, now);
    }

    /// Adds and removes followers so that they match the registration's replicas.
    fn sync_followers(&mut self, log_end: Offset, now: Duration) {
        let me = self.view.me;
        let registration = &self.view.registration;
        self.followers
            .retain(|node, _| registration.has_replica(*node));

        for replica in registration
            .replicas
            .iter()
            .filter(|replica| replica.node != me)
        {
            self.followers
                .entry(replica.node)
                .or_insert_with(|| Follower {
                    subscription: None,
                    last_ack: now,
                    caught_up_at: now,
                    catch_up_target: (log_end, now),
                    slow_at: None,
                    silences: 0,
                    first_silence_at: Duration::ZERO,
                });
        }
    }

    /// The position of a replica that counts toward the high watermark. With `durability=fsync`, only flushed records
    /// count.
    fn counted_position(&self, leo: Offset, flushed_leo: Offset) -> Offset {
        match self.view.settings.durability {
            Durability::Fsync => flushed_leo,
            Durability::PageCache => leo,
        }
    }

    /// The leader's own counted position.
    pub(crate) fn own_position<D: Dir>(&self, log: &PartitionLog<D>) -> Offset {
        self.counted_position(log.log_end(), log.flushed_end())
    }

    pub(crate) fn subscription(&self, node: NodeId) -> Option<&Subscription> {
        self.followers.get(&node)?.subscription.as_ref()
    }

    /// A follower's counted position, or `None` before the first ack of its subscription.
    pub(crate) fn position(&self, node: NodeId) -> Option<Offset> {
        let ends = self.subscription(node)?.acked?;
        Some(self.counted_position(ends.leo, ends.flushed_leo))
    }

    /// The ISR and every replica that a pending proposal may add to it (R2).
    pub(crate) fn maximal_isr(&self) -> BTreeSet<NodeId> {
        self.view
            .registration
            .isr
            .iter()
            .copied()
            .chain(self.proposed_members.iter().copied())
            .collect()
    }

    pub(crate) fn is_in_maximal_isr(&self, node: NodeId) -> bool {
        self.view.registration.isr.contains(&node) || self.proposed_members.contains(&node)
    }

    /// Calls [`Follower::record_beats`] for the followers that `is_affected` selects.
    pub(crate) fn record_beats(
        &mut self,
        cx: &Context<'_>,
        log_end: Offset,
        is_affected: impl Fn(NodeId, &Follower) -> bool,
    ) {
        let durability = self.view.settings.durability;
        for (node, follower) in &mut self.followers {
            if is_affected(*node, follower) {
                let position = follower.catch_up_position(durability);
                follower.record_beats(cx, position, log_end);
            }
        }
    }

    /// When a follower last had every record of this leader.
    pub(crate) fn last_caught_up(
        &self,
        cx: &Context<'_>,
        follower: &Follower,
        log_end: Offset,
    ) -> Duration {
        let position = follower.catch_up_position(self.view.settings.durability);
        follower.last_caught_up(cx, position, log_end)
    }

    /// Advances the high watermark to the lowest counted position in the maximal ISR (R2). Returns whether it moved.
    pub(crate) fn advance_high_watermark<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        assert!(
            log.log_end() >= self.epoch_start,
            "{}: a leader's log was truncated",
            log.name()
        );

        // Replicas in the ELR must have every committed record, so nothing is committed while the ISR is too small (R8).
        let registration = &self.view.registration;
        if registration.isr.len() < registration.effective_min_isr(&self.view.settings) {
            return false;
        }

        let mut target = self.own_position(log);
        let no_members = BTreeSet::new();
        let proposed_members = if is_injected(Bug::HwOverCommitted) {
            &no_members
        } else {
            &self.proposed_members
        };
        let maximal_isr = registration.isr.iter().chain(proposed_members);
        for node in maximal_isr.filter(|node| **node != self.view.me) {
            match self.position(*node) {
                Some(position) => target = target.min(position),
                None => return false,
            }
        }

        // A follower that is about to join the ISR also holds the high watermark back. Otherwise, under load, that
        // follower might never reach the high watermark.
        for node in self.followers.keys().copied() {
            if self.is_about_to_join(cx, node, log, timing) {
                target = target.min(self.position(node).unwrap_or(target));
            }
        }

        if target <= log.high_watermark() {
            return false;
        }
        log.set_high_watermark(target);
        true
    }

    /// Compares a follower's log with this one. Accepts the subscription if they agree, and otherwise tells the
    /// follower where to truncate (R4) or reset (R15) its log.
    pub(crate) fn on_subscribe<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        stream: StreamId,
        from: NodeId,
        subscribe: &Subscribe,
        out: &mut Vec<Action<D>>,
    ) {
        let partition = subscribe.partition;
        let id = subscribe.subscription;
        self.record_beats(cx, log.log_end(), |node, _| node == from);
        let may_be_in_isr = self.is_in_maximal_isr(from);

        let Some(follower) = self.followers.get_mut(&from) else {
            let code = ErrorCode::NotLeaderOrFollower;
            let message = SubscriptionError {
                partition,
                subscription: id,
                code,
            };
            out.push(Action::ToFollower {
                stream,
                message: LeaderMessage::Error(message),
            });
            return;
        };

        // The new subscription replaces all earlier positions of the follower, even higher ones.
        follower.subscription = None;
        let subscription = Subscription::new(stream, subscribe, log, cx.now);

        // Even if the follower's log agrees with this one, it must start over empty in two cases (R20): it may have old
        // records whose tombstones it would never receive, or compaction has removed records in favor of newer ones
        // that an unclean election then lost.
        let registration = &self.view.registration;
        let lacks_tombstones = subscription.lacks_tombstones(registration.tombstone_horizon);
        let lacks_replaced =
            lacks_replaced_records(registration, from, may_be_in_isr, subscribe, log)
                && !is_injected(Bug::KeepCompacted);
        // A copy skips the records that are in the object store (TS-17).
        let remote_end = self.view.remote_end();
        let can_skip = subscribe.fetch_offset < remote_end
            && registration.incomplete.contains(&from)
            && !may_be_in_isr;
        let history =
            match find_divergence(subscribe, log.epochs(), log.start().batch, log.log_end()) {
                History::Agrees if lacks_tombstones || lacks_replaced || can_skip => {
                    History::BelowStart
                }
                history => history,
            };

        let message = match history {
            History::BelowStart => LeaderMessage::OutOfRange(OutOfRange {
                partition,
                subscription: id,
                log_start: log.start().max(LogStart::at_batch(remote_end)),
            }),
            History::Diverges(epoch, end_offset) => LeaderMessage::Diverged(Diverged {
                partition,
                subscription: id,
                epoch,
                end_offset,
            }),
            History::Agrees => {
                follower.catch_up_target = (log.log_end(), cx.now);
                follower.subscription = Some(subscription);
                LeaderMessage::Accepted(Accepted {
                    partition,
                    subscription: id,
                    log_start: log.start(),
                    clean_end: log.clean_end(),
                    remote_end,
                    producers: Box::new(producers_for(subscribe, log)),
                })
            }
        };
        out.push(Action::ToFollower { stream, message });
    }

    /// Records a follower's positions, reopens its flow control window, and updates when it was last caught up (R5).
    /// Ignores acks of earlier subscriptions and acks with impossible positions.
    pub(crate) fn on_ack<D: Dir>(
        &mut self,
        log: &PartitionLog<D>,
        from: NodeId,
        stream: StreamId,
        ack: &Ack,
        timing: &Timing,
        now: Duration,
    ) {
        let durability = self.view.settings.durability;
        let Some(follower) = self.followers.get_mut(&from) else {
            return;
        };
        let Some(subscription) = follower.subscription.as_mut() else {
            return;
        };

        let is_current = subscription.id == ack.subscription && subscription.stream == stream;
        if !is_current && !is_injected(Bug::UnboundAcks) {
            return;
        }
        if ack.leo > log.log_end() || ack.flushed_leo > ack.leo {
            return;
        }

        follower.last_ack = now;
        let old_ends = subscription.acked.unwrap_or_default();
        let ends = AckedEnds {
            leo: old_ends.leo.max(ack.leo),
            flushed_leo: old_ends.flushed_leo.max(ack.flushed_leo),
        };
        assert!(
            ends.leo <= log.log_end(),
            "{}: a follower is credited with records that the leader does not have",
            log.name()
        );
        subscription.acked = Some(ends);

        if ends.flushed_leo >= ends.leo {
            subscription.flushing_since = None;
        } else if ends.flushed_leo != old_ends.flushed_leo || subscription.flushing_since.is_none()
        {
            subscription.flushing_since = Some(now);
        }

        // Unlike the end offsets, the log start and the clean end can decrease, because the first batch may make the
        // follower discard its log and start over.
        subscription.acked_start = Some(ack.log_start);
        subscription.acked_clean_end = Some(ack.clean_end);

        let in_flight = &mut subscription.in_flight;
        let count = in_flight.partition_point(|message| message.end <= ends.leo);
        let acked_bytes: u64 = in_flight.drain(..count).map(|message| message.bytes).sum();
        subscription.bytes_in_flight -= acked_bytes;

        let position = ends.catch_up_position(durability);
        let (target, target_set_at) = follower.catch_up_target;
        if position >= target && now.saturating_sub(target_set_at) <= timing.join_wait() {
            subscription.awaited_until = now + timing.join_wait();
        }
        if position >= log.log_end() {
            follower.caught_up_at = now;
            follower.catch_up_target = (log.log_end(), now);
        } else if position >= target {
            follower.caught_up_at = follower.caught_up_at.max(target_set_at);
            follower.catch_up_target = (log.log_end(), now);
        }
    }

    pub(crate) fn on_stream_closed(&mut self, cx: &Context<'_>, log_end: Offset, stream: StreamId) {
        self.record_beats(cx, log_end, |_, _| true);

        for follower in self.followers.values_mut() {
            if follower
                .subscription
                .as_ref()
                .is_some_and(|subscription| subscription.stream == stream)
            {
                follower.subscription = None;
            }
        }
    }

    pub(crate) fn on_unsubscribe(
        &mut self,
        cx: &Context<'_>,
        log_end: Offset,
        from: NodeId,
        id: SubscriptionId,
    ) {
        self.record_beats(cx, log_end, |node, _| node == from);

        if let Some(follower) = self.followers.get_mut(&from)
            && follower
                .subscription
                .as_ref()
                .is_some_and(|subscription| subscription.id == id)
        {
            follower.subscription = None;
        }
    }

    /// Counts the in-sync replicas that have every record below `end`, and those that have also flushed them.
    pub(crate) fn count_replicas_with<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        end: Offset,
    ) -> (u32, u32) {
        let mut replicas = u32::from(log.log_end() >= end);
        let mut fsynced = u32::from(log.flushed_end() >= end);

        for node in &self.view.registration.isr {
            if let Some(subscription) = self.subscription(*node)
                && let Some(ends) = subscription.acked
            {
                replicas += u32::from(ends.leo >= end);
                fsynced += u32::from(ends.flushed_leo >= end);
            }
        }
        (replicas, fsynced)
    }
}
