//! Beats: heartbeats that cover all partitions on a stream between two nodes (R5).
//!
//! The leader's node periodically sends one beat on each stream, with a checksum of its subscriptions. If the
//! follower's node has the same subscriptions, the beat is *confirmed*, which shows that all of them are alive. An idle
//! partition therefore causes no traffic. A stream is *silent* if no beat was confirmed for several intervals.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_log::Dir;
use quorate_types::{SubscriptionId, TopicPartition};

use crate::events::{LeaderLink, Peer, SILENT_INTERVALS, StreamId};
use crate::messages::{Beat, BeatAnswer};
use crate::replica::Replica;

/// The maximum number of unanswered beats that are remembered per stream. Replies to older ones are ignored.
const MAX_UNANSWERED: usize = 16;

/// Hashes a number for use in a checksum. This is the finalizer of SplitMix64.
pub(crate) fn mix(number: u64) -> u64 {
    let mut hash = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

/// The current subscriptions of a loop's replicas on one stream.
#[derive(Debug, Default)]
struct PeerState {
    subscriptions: BTreeMap<TopicPartition, SubscriptionId>,
    /// The sum of [`mix`] over all subscription IDs.
    checksum: u64,
    /// If the peer is a follower: the number and send time of each unanswered beat.
    sent: VecDeque<(u64, Duration)>,
    /// When the last confirmed beat was sent to a follower, or received from a leader.
    confirmed_at: Option<Duration>,
    /// Whether the stream was silent at the last check. Its replicas are notified when this changes.
    is_silent: bool,
}

impl PeerState {
    fn set(&mut self, id: TopicPartition, subscription: Option<SubscriptionId>) {
        let old_subscription = match subscription {
            Some(subscription) => self.subscriptions.insert(id, subscription),
            None => self.subscriptions.remove(&id),
        };

        let hash = |entry: Option<SubscriptionId>| entry.map_or(0, |id| mix(id.get()));
        let checksum = self.checksum.wrapping_sub(hash(old_subscription));
        self.checksum = checksum.wrapping_add(hash(subscription));
    }

    fn has_same_subscriptions(&self, beat: &Beat) -> bool {
        self.subscriptions.len() as u64 == beat.subscriptions && self.checksum == beat.checksum
    }
}

/// The work that [`Beats::due`] returns.
#[derive(Debug, Default)]
pub struct DueBeats {
    /// Beats to send to followers.
    pub beats: Vec<(StreamId, Beat)>,
    /// Partitions whose stream has become silent, or is no longer silent. Each needs an
    /// [`Event::Tick`](crate::Event::Tick).
    pub silent: Vec<TopicPartition>,
}

/// The beats of all streams of a replica loop.
#[derive(Debug)]
pub struct Beats {
    interval: Duration,
    next_at: Duration,
    next_number: u64,
    peers: BTreeMap<Peer, PeerState>,
}

impl Beats {
    /// Creates the state for a loop that sends a beat on each stream once per `interval`.
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            next_at: Duration::ZERO,
            next_number: 0,
            peers: BTreeMap::new(),
        }
    }

    /// Starts tracking a stream that has opened.
    pub fn on_opened(&mut self, peer: Peer) {
        self.peers.insert(peer, PeerState::default());
    }

    /// Forgets a stream that has closed. Notify all replicas first, because they may still ask when it was last
    /// confirmed.
    pub fn on_closed(&mut self, peer: Peer) {
        self.peers.remove(&peer);
    }

    /// Records the subscriptions of a replica if they have changed. Call this after every [`Replica::settle`].
    pub fn update<D: Dir>(&mut self, replica: &mut Replica<D>) {
        if let Some(subscriptions) = replica.take_changed_subscriptions() {
            self.set(replica.id, &subscriptions);
        }
    }

    pub(crate) fn set(&mut self, id: TopicPartition, subscriptions: &[(Peer, SubscriptionId)]) {
        for (peer, state) in &mut self.peers {
            let entry = subscriptions
                .iter()
                .find(|(other_peer, _)| other_peer == peer);
            state.set(id, entry.map(|(_, subscription)| *subscription));
        }
    }

    /// Forgets a replica that has been removed.
    pub fn remove(&mut self, id: &TopicPartition) {
        self.set(*id, &[]);
    }

    /// When [`Self::due`] has something to do next.
    pub fn next_at(&self) -> Duration {
        self.next_at
    }

    /// Returns the beats to send now, and the partitions to notify about their streams.
    pub fn due(&mut self, now: Duration) -> DueBeats {
        let mut work = DueBeats::default();
        if now < self.next_at {
            return work;
        }
        self.next_at = now + self.interval;

        let max_silence = self.interval * SILENT_INTERVALS;
        for (peer, state) in &mut self.peers {
            if state.subscriptions.is_empty() {
                continue;
            }

            let confirmed_at = state.confirmed_at.unwrap_or_default();
            let is_silent = now.saturating_sub(confirmed_at) > max_silence;
            // Notify the partitions also when the silence ends. Otherwise a follower that has left the ISR of an idle
            // partition would never be added again when it returns.
            if is_silent != state.is_silent {
                work.silent.extend(state.subscriptions.keys());
            }
            state.is_silent = is_silent;

            if let Peer::Follower(stream) = peer {
                self.next_number += 1;
                if state.sent.len() == MAX_UNANSWERED {
                    state.sent.pop_front();
                }
                state.sent.push_back((self.next_number, now));
                let beat = Beat {
                    number: self.next_number,
                    subscriptions: state.subscriptions.len() as u64,
                    checksum: state.checksum,
                };
                work.beats.push((*stream, beat));
            }
        }
        work
    }

    /// Builds the reply to a leader's beat. Send it after all acks that are due.
    pub fn on_beat(&mut self, link: LeaderLink, beat: &Beat, now: Duration) -> BeatAnswer {
        let mut has_all = false;
        if let Some(state) = self.peers.get_mut(&Peer::Leader(link))
            && state.has_same_subscriptions(beat)
        {
            has_all = true;
            state.confirmed_at = Some(now);
        }

        BeatAnswer {
            number: beat.number,
            has_all,
        }
    }

    /// Handles a follower's reply. If its subscriptions differ, returns all partitions on the stream, each of which
    /// needs an [`Event::HeartbeatDue`](crate::Event::HeartbeatDue).
    pub fn on_answer(&mut self, stream: StreamId, answer: &BeatAnswer) -> Vec<TopicPartition> {
        let Some(state) = self.peers.get_mut(&Peer::Follower(stream)) else {
            return Vec::new();
        };

        let beat = state
            .sent
            .iter()
            .find(|(number, _)| *number == answer.number);
        let Some((number, sent_at)) = beat.copied() else {
            return Vec::new();
        };
        state
            .sent
            .retain(|(other_number, _)| *other_number > number);

        if answer.has_all {
            state.confirmed_at = state.confirmed_at.max(Some(sent_at));
            return Vec::new();
        }
        self.subscribed(Peer::Follower(stream))
    }

    /// The partitions with a subscription on a stream.
    pub fn subscribed(&self, peer: Peer) -> Vec<TopicPartition> {
        match self.peers.get(&peer) {
            Some(state) => state.subscriptions.keys().copied().collect(),
            None => Vec::new(),
        }
    }

    /// The time of the last beat for which both ends had the same subscriptions: when it was sent to a follower, or
    /// received from a leader.
    pub fn confirmed_at(&self, peer: Peer) -> Option<Duration> {
        self.peers.get(&peer)?.confirmed_at
    }
}
