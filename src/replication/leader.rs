//! The leader's side: the state of its followers, and the high watermark (R2).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_log::{Dir, PartitionLog};
use quorate_metadata::AlterPartition;
use quorate_types::{
    BrokerEpoch, Bug, Durability, ErrorCode, LeaderEpoch, NodeId, Offset, SubscriptionId,
    Timestamp, is_injected,
};

use crate::copying::SendPace;
use crate::divergence::{History, find_divergence, lacks_replaced_records, source_clean_end};
use crate::events::{Action, Context, Peer, ProposalId, ReadPermit, RequestId, StreamId, Timing};
use crate::messages::{
    Accepted, Ack, Diverged, LeaderMessage, OutOfRange, Subscribe, SubscriptionError,
};
use crate::view::PartitionView;
use crate::watched_transactions::WatchedTransactions;

const MINUTE: Duration = Duration::from_secs(60);
/// A follower that was silent this often within a minute returns to the ISR later.
const MAX_SILENCES: u32 = 3;

/// A follower's current subscription.
pub(crate) struct Subscription {
    pub(crate) id: SubscriptionId,
    pub(crate) stream: StreamId,
    pub(crate) broker_epoch: BrokerEpoch,
    /// The acknowledged log end and flushed end. Nothing counts before the first ack.
    pub(crate) acked: Option<(Offset, Offset)>,
    /// The acknowledged log start. `None` before the first ack.
    pub(crate) acked_start: Option<Offset>,
    /// How far the follower's log is compacted, as acknowledged.
    pub(crate) acked_clean_end: Option<Offset>,
    /// The next offset to push.
    pub(crate) next: Offset,
    /// Messages that were pushed and not acknowledged.
    pub(crate) in_flight: VecDeque<MessageInFlight>,
    pub(crate) bytes_in_flight: u64,
    /// A [`ReadTicket`](crate::ReadTicket) reads the next batches.
    pub(crate) is_reading: bool,
    pub(crate) sent_high_watermark: Offset,
    pub(crate) last_sent: Duration,
    pub(crate) pace: SendPace,
    /// The log start that the follower knows.
    pub(crate) sent_log_start: Offset,
    /// When it began. A beat confirms it only if it was sent later.
    pub(crate) since: Duration,
    /// Free bytes of the follower's disk, if it is full and accepts no more records.
    pub(crate) full_disk: Option<u64>,
    /// Since when it has records that it has not flushed, or when it last flushed some of them.
    pub(crate) flushing_since: Option<Duration>,
    /// The follower began without records, and has copied only from logs that were clean up to here (OPS-10).
    pub(crate) source_clean_end: Offset,
}

/// Batches that were pushed to a follower.
pub(crate) struct MessageInFlight {
    pub(crate) end: Offset,
    pub(crate) bytes: u64,
    /// For batches that were read from disk.
    pub(crate) _permit: Option<ReadPermit>,
}

impl Subscription {
    /// A subscription that this leader accepts.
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
        let is_excused =
            self.source_clean_end > Offset::ZERO && is_injected(Bug::HorizonPassesCopy);
        self.next.max(self.source_clean_end) < horizon && !is_excused
    }

    /// When the last beat was sent that confirms this subscription.
    pub(crate) fn confirmed_at(&self, cx: &Context<'_>) -> Option<Duration> {
        let confirmed = cx.streams.confirmed_at(Peer::Follower(self.stream));
        confirmed.filter(|at| *at > self.since)
    }
}

/// What the leader knows about one replica.
pub(crate) struct Follower {
    pub(crate) subscription: Option<Subscription>,
    /// When the last ack arrived. It shows that the connection works in both directions.
    pub(crate) last_ack: Duration,
    /// When the follower last had every record of the leader.
    pub(crate) caught_up_at: Duration,
    /// The leader's log end at an earlier ack, and the time of that ack. A follower that reaches
    /// this offset was caught up at that time.
    pub(crate) catch_up_target: (Offset, Duration),
    /// When it was last proposed out of the ISR because of its slow disk, or because it is often silent.
    pub(crate) slow_at: Option<Duration>,
    /// How often it was proposed out of the ISR within a minute because it did not answer, and when first.
    silences: (u32, Duration),
}

impl Follower {
    /// The follower leaves the ISR because it does not answer. From the third time in a minute on, it has to wait before it
    /// returns.
    pub(crate) fn on_silence(&mut self, now: Duration) {
        let (count, first) = self.silences;
        self.silences = if count == 0 || now.saturating_sub(first) > MINUTE {
            (1, now)
        } else {
            (count + 1, first)
        };
        if self.silences.0 >= MAX_SILENCES {
            self.slow_at = Some(now);
        }
    }

    /// When the follower last showed that it is alive and that its connection works.
    pub(crate) fn heard_at(&self, cx: &Context<'_>) -> Duration {
        let current = self.subscription.as_ref();
        let confirmed = current.and_then(|subscription| subscription.confirmed_at(cx));
        self.last_ack.max(confirmed.unwrap_or_default())
    }

    /// Keeps what the beats have shown, before it changes: the subscription ends, or the log grows. `position` is
    /// the follower's position that counts.
    pub(crate) fn keep_confirmed(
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
        let current = self.subscription.as_ref();
        let level = current.filter(|_| position >= Some(log_end));
        let confirmed = level.and_then(|subscription| subscription.confirmed_at(cx));
        self.caught_up_at.max(confirmed.unwrap_or_default())
    }
}

/// An appended batch that waits for the high watermark.
pub(crate) struct DelayedProduce {
    pub(crate) base: Offset,
    pub(crate) deadline: Duration,
    pub(crate) append_time: Option<Timestamp>,
}

/// A proposed ISR that the image has not confirmed yet.
pub(crate) struct Proposal {
    pub(crate) command: AlterPartition,
    /// The id of the current attempt; `None` while the proposal waits for a retry.
    pub(crate) id: Option<ProposalId>,
    pub(crate) retry_at: Duration,
}

/// A replica that leads at one epoch.
pub(crate) struct ReplicaLeader {
    pub(crate) epoch: LeaderEpoch,
    /// The log end when the epoch began.
    pub(crate) epoch_start: Offset,
    pub(crate) view: PartitionView,
    pub(crate) followers: BTreeMap<NodeId, Follower>,
    pub(crate) delayed_produces: BTreeMap<(Offset, RequestId), DelayedProduce>,
    /// Requests with `acks=1` that wait for this replica's flush, because it is the only in-sync replica (R3).
    pub(crate) unflushed_produces: BTreeMap<(Offset, RequestId), DelayedProduce>,
    /// No request times out before.
    pub(crate) expires_at: Option<Duration>,
    pub(crate) proposal: Option<Proposal>,
    /// All replicas proposed for the ISR since the image's partition epoch. Each of these proposals
    /// may still be applied (R2, KIP-497).
    pub(crate) proposed_members: BTreeSet<NodeId>,
    /// A proposal with an unknown outcome may still be applied.
    pub(crate) outcome_unknown: bool,
    /// See [`Replica::settled_start`](crate::Replica::settled_start).
    pub(crate) settled_start: Offset,
    /// An offset up to which all members of the maximal ISR are compacted, and since when.
    pub(crate) clean_since: Option<(Offset, Duration)>,
    /// Below this offset, this log may have lost tombstones before the last unclean election, which has reset the tombstone
    /// horizon.
    pub(crate) unclean_horizon: Offset,
    pub(crate) transactions: WatchedTransactions,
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
        };
        leader.sync_followers(epoch_start, now);
        leader
    }

    /// Takes a newer image of the same leader epoch. A higher partition epoch settles all earlier
    /// proposals.
    pub(crate) fn update_view(&mut self, view: PartitionView, log_end: Offset, now: Duration) {
        if view.registration.partition_epoch > self.view.registration.partition_epoch {
            self.proposal = None;
            self.proposed_members.clear();
            self.outcome_unknown = false;
        }
        let known = &self.view.registration.isr;
        if view
            .registration
            .isr
            .iter()
            .any(|member| !known.contains(member))
        {
            self.clean_since = None;
        }
        self.view = view;
        self.sync_followers(log_end, now);
    }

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
                    silences: (0, Duration::ZERO),
                });
        }
    }

    /// The position that counts for the high watermark: with `durability = fsync` only flushed records
    /// do.
    fn counted_position(&self, leo: Offset, flushed: Offset) -> Offset {
        match self.view.settings.durability {
            Durability::Fsync => flushed,
            Durability::PageCache => leo,
        }
    }

    /// The leader's own position that counts.
    pub(crate) fn own_position<D: Dir>(&self, log: &PartitionLog<D>) -> Offset {
        self.counted_position(log.log_end(), log.flushed_end())
    }

    pub(crate) fn subscription(&self, node: NodeId) -> Option<&Subscription> {
        self.followers.get(&node)?.subscription.as_ref()
    }

    /// A follower's position that counts; `None` before the first ack of its subscription.
    pub(crate) fn position(&self, node: NodeId) -> Option<Offset> {
        let (leo, flushed) = self.subscription(node)?.acked?;
        Some(self.counted_position(leo, flushed))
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

    /// Calls [`Follower::keep_confirmed`] for the followers that `concerned` names.
    pub(crate) fn keep_confirmed(
        &mut self,
        cx: &Context<'_>,
        log_end: Offset,
        concerned: impl Fn(NodeId, &Follower) -> bool,
    ) {
        let durability = self.view.settings.durability;
        for (node, follower) in &mut self.followers {
            if concerned(*node, follower) {
                let position = Self::reached_position(durability, follower);
                follower.keep_confirmed(cx, position, log_end);
            }
        }
    }

    /// How far a follower has caught up; `None` before the first ack of its subscription.
    fn reached_position(durability: Durability, follower: &Follower) -> Option<Offset> {
        let acked = follower.subscription.as_ref()?.acked?;
        Some(Self::reached(durability, acked))
    }

    /// How far a follower has caught up that has acknowledged this log end and flushed end.
    fn reached(durability: Durability, (leo, flushed): (Offset, Offset)) -> Offset {
        match durability {
            Durability::Fsync if !is_injected(Bug::StalledStays) => flushed,
            _ => leo,
        }
    }

    /// When a follower last had every record of this leader.
    pub(crate) fn last_caught_up(
        &self,
        cx: &Context<'_>,
        follower: &Follower,
        log_end: Offset,
    ) -> Duration {
        let position = Self::reached_position(self.view.settings.durability, follower);
        follower.last_caught_up(cx, position, log_end)
    }

    /// Advances the high watermark as far as R2 allows. Returns whether it moved.
    pub(crate) fn advance_high_watermark<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        let required = self
            .view
            .registration
            .effective_min_isr(&self.view.settings);
        if self.view.registration.isr.len() < required {
            return false;
        }
        let mut target = self.own_position(log);
        let none = BTreeSet::new();
        let proposed = if is_injected(Bug::HwOverCommitted) {
            &none
        } else {
            &self.proposed_members
        };
        let maximal = self.view.registration.isr.iter().chain(proposed);
        for node in maximal.filter(|node| **node != self.view.me) {
            match self.position(*node) {
                Some(position) => target = target.min(position),
                None => return false,
            }
        }
        // A follower that is about to be proposed holds the high watermark back. Otherwise it would
        // never catch up with it.
        for node in self.eligible_followers(cx, log, timing) {
            target = target.min(self.position(node).unwrap_or(target));
        }
        if target <= log.high_watermark() {
            return false;
        }
        log.set_high_watermark(target);
        true
    }

    pub(crate) fn on_subscribe<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        stream: StreamId,
        from: NodeId,
        subscribe: &Subscribe,
        out: &mut Vec<Action<D>>,
    ) {
        let (partition, id) = (subscribe.partition, subscribe.subscription);
        self.keep_confirmed(cx, log.log_end(), |node, _| node == from);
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
        let horizon = self.view.registration.tombstone_horizon;
        // The new subscription replaces all earlier positions of the follower, even higher ones.
        follower.subscription = None;
        let compared = find_divergence(subscribe, log.epochs(), log.start().batch, log.log_end());
        let accepted = Subscription::new(stream, subscribe, log, cx.now);
        let lacks_tombstones = accepted.lacks_tombstones(horizon);
        let registration = &self.view.registration;
        let lacks_replaced =
            lacks_replaced_records(registration, from, may_be_in_isr, subscribe, log)
                && !is_injected(Bug::KeepCompacted);
        let history = match compared {
            // It may have old records whose tombstones it would never get, or lack some whose replacements are lost (R20).
            History::Agrees if lacks_tombstones || lacks_replaced => History::BelowStart,
            other => other,
        };
        let message = match history {
            History::BelowStart => LeaderMessage::OutOfRange(OutOfRange {
                partition,
                subscription: id,
                log_start: log.start(),
            }),
            History::Diverges(epoch, end_offset) => LeaderMessage::Diverged(Diverged {
                partition,
                subscription: id,
                epoch,
                end_offset,
            }),
            History::Agrees => {
                follower.catch_up_target = (log.log_end(), cx.now);
                follower.subscription = Some(accepted);
                LeaderMessage::Accepted(Accepted {
                    partition,
                    subscription: id,
                    log_start: log.start(),
                    clean_end: log.clean_end(),
                })
            }
        };
        out.push(Action::ToFollower { stream, message });
    }

    /// Ignores acks of old subscriptions. Within one subscription, positions only rise.
    pub(crate) fn on_ack<D: Dir>(
        &mut self,
        log: &PartitionLog<D>,
        from: NodeId,
        stream: StreamId,
        ack: &Ack,
        now: Duration,
    ) {
        let durability = self.view.settings.durability;
        let Some(follower) = self.followers.get_mut(&from) else {
            return;
        };
        let Some(subscription) = follower.subscription.as_mut() else {
            return;
        };
        let current = subscription.id == ack.subscription && subscription.stream == stream;
        if !current && !is_injected(Bug::UnboundAcks) {
            return;
        }
        if ack.leo > log.log_end() || ack.flushed_leo > ack.leo {
            return;
        }
        follower.last_ack = now;
        let (leo_before, flushed_before) = subscription.acked.unwrap_or_default();
        let leo = leo_before.max(ack.leo);
        let flushed = flushed_before.max(ack.flushed_leo);
        subscription.acked = Some((leo, flushed));
        let stalled_since = subscription
            .flushing_since
            .filter(|_| flushed == flushed_before)
            .or(Some(now));
        subscription.flushing_since = stalled_since.filter(|_| flushed < leo);
        // Both fall if the follower begins anew with the first batch that it gets.
        subscription.acked_start = Some(ack.log_start);
        subscription.acked_clean_end = Some(ack.clean_end);
        let in_flight = &mut subscription.in_flight;
        let count = in_flight.partition_point(|message| message.end <= leo);
        let acked = in_flight.drain(..count).map(|message| message.bytes);
        subscription.bytes_in_flight -= acked.sum::<u64>();
        let position = Self::reached(durability, (leo, flushed));
        let (target, set_at) = follower.catch_up_target;
        if position >= log.log_end() {
            follower.caught_up_at = now;
            follower.catch_up_target = (log.log_end(), now);
        } else if position >= target {
            follower.caught_up_at = follower.caught_up_at.max(set_at);
            follower.catch_up_target = (log.log_end(), now);
        }
    }

    pub(crate) fn on_stream_closed(&mut self, cx: &Context<'_>, log_end: Offset, stream: StreamId) {
        self.keep_confirmed(cx, log_end, |_, _| true);
        for follower in self.followers.values_mut() {
            if follower
                .subscription
                .as_ref()
                .is_some_and(|current| current.stream == stream)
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
        self.keep_confirmed(cx, log_end, |node, _| node == from);
        if let Some(follower) = self.followers.get_mut(&from)
            && follower
                .subscription
                .as_ref()
                .is_some_and(|current| current.id == id)
        {
            follower.subscription = None;
        }
    }

    /// How many replicas of the ISR have every record below `end`, and how many have flushed them
    /// to disk.
    pub(crate) fn count_replicas_with<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        end: Offset,
    ) -> (u32, u32) {
        let mut have = u32::from(log.log_end() >= end);
        let mut synced = u32::from(log.flushed_end() >= end);
        for node in &self.view.registration.isr {
            let subscription = self
                .followers
                .get(node)
                .and_then(|follower| follower.subscription.as_ref());
            if let Some((leo, flushed)) = subscription.and_then(|current| current.acked) {
                have += u32::from(leo >= end);
                synced += u32::from(flushed >= end);
            }
        }
        (have, synced)
    }
}
