//! Beats show that the streams between two nodes are alive, with all subscriptions on them (R5). A leader sends one
//! beat a stream, however many partitions the stream carries. A quiet partition therefore costs nothing.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_log::Dir;
use quorate_types::{NodeId, SubscriptionId, TopicPartition};

use crate::events::{Peer, SILENT_INTERVALS, StreamId};
use crate::messages::{Beat, BeatAnswer};
use crate::replica::Replica;

/// Beats that may wait for their answers on one stream. Answers to older ones no longer count.
const MAX_UNANSWERED: usize = 16;

/// A subscription's share of a checksum: the finalizer of SplitMix64.
pub(crate) fn mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// The current subscriptions of this node's replicas with one peer.
#[derive(Debug, Default)]
struct PeerState {
    subscriptions: BTreeMap<TopicPartition, SubscriptionId>,
    /// The sum of [`mix`] over all ids.
    checksum: u64,
    /// To a follower: the number and the time of the last beats.
    sent: VecDeque<(u64, Duration)>,
    /// When the last confirmed beat was sent or, from a leader, received.
    confirmed_at: Option<Duration>,
    /// Its replicas know that it is silent.
    is_silent: bool,
}

impl PeerState {
    fn set(&mut self, id: TopicPartition, subscription: Option<SubscriptionId>) {
        let old = match subscription {
            Some(new) => self.subscriptions.insert(id, new),
            None => self.subscriptions.remove(&id),
        };
        let share = |entry: Option<SubscriptionId>| entry.map_or(0, |id| mix(id.get()));
        let without = self.checksum.wrapping_sub(share(old));
        self.checksum = without.wrapping_add(share(subscription));
    }

    fn equals(&self, beat: &Beat) -> bool {
        self.subscriptions.len() as u64 == beat.subscriptions && self.checksum == beat.checksum
    }
}

/// What has to be done because time has passed.
#[derive(Debug, Default)]
pub struct DueBeats {
    /// Beats to send to followers.
    pub beats: Vec<(StreamId, Beat)>,
    /// Partitions whose stream has fallen silent or is heard again. Each needs an [`Event::Tick`](crate::Event::Tick).
    pub silent: Vec<TopicPartition>,
}

/// The beats of all streams of a node.
#[derive(Debug)]
pub struct Beats {
    interval: Duration,
    next_at: Duration,
    next_number: u64,
    peers: BTreeMap<Peer, PeerState>,
}

impl Beats {
    /// Sends a beat on each stream once per `interval`.
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            next_at: Duration::ZERO,
            next_number: 0,
            peers: BTreeMap::new(),
        }
    }

    /// A stream has opened.
    pub fn on_opened(&mut self, peer: Peer) {
        self.peers.insert(peer, PeerState::default());
    }

    /// A stream has ended. Call it after all replicas know: they may still ask when it was last confirmed.
    pub fn on_closed(&mut self, peer: Peer) {
        self.peers.remove(&peer);
    }

    /// Takes over the subscriptions of a replica, if they have changed. Call it whenever the replica has settled.
    pub fn update<D: Dir>(&mut self, replica: &mut Replica<D>) {
        if let Some(now) = replica.take_changed_subscriptions() {
            self.set(replica.id, &now);
        }
    }

    pub(crate) fn set(&mut self, id: TopicPartition, now: &[(Peer, SubscriptionId)]) {
        for (peer, state) in &mut self.peers {
            let current = now.iter().find(|(other, _)| other == peer);
            state.set(id, current.map(|(_, subscription)| *subscription));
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

    /// The beats to send at this time.
    pub fn due(&mut self, now: Duration) -> DueBeats {
        let mut due = DueBeats::default();
        if now < self.next_at {
            return due;
        }
        self.next_at = now + self.interval;
        let silence = self.interval * SILENT_INTERVALS;
        for (peer, state) in &mut self.peers {
            if state.subscriptions.is_empty() {
                continue;
            }
            let heard = state.confirmed_at.unwrap_or_default();
            let is_silent = now.saturating_sub(heard) > silence;
            // A follower that has left the ISR of a quiet partition must be noticed when it is back.
            if is_silent != state.is_silent {
                due.silent.extend(state.subscriptions.keys());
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
                due.beats.push((*stream, beat));
            }
        }
        due
    }

    /// Answers a leader's beat. Send the answer after the acks that the replicas owe.
    pub fn on_beat(&mut self, leader: NodeId, beat: &Beat, now: Duration) -> BeatAnswer {
        let peer = self.peers.get_mut(&Peer::Leader(leader));
        let confirmed = peer.filter(|state| state.equals(beat));
        let has_all = confirmed.is_some();
        if let Some(state) = confirmed {
            state.confirmed_at = Some(now);
        }
        BeatAnswer {
            number: beat.number,
            has_all,
        }
    }

    /// Takes a follower's answer. Returns the partitions that need an
    /// [`Event::HeartbeatDue`](crate::Event::HeartbeatDue), because the follower has other subscriptions.
    pub fn on_answer(&mut self, stream: StreamId, answer: &BeatAnswer) -> Vec<TopicPartition> {
        let Some(state) = self.peers.get_mut(&Peer::Follower(stream)) else {
            return Vec::new();
        };
        let sent = state
            .sent
            .iter()
            .find(|(number, _)| *number == answer.number);
        let Some((number, at)) = sent.copied() else {
            return Vec::new();
        };
        state.sent.retain(|(other, _)| *other > number);
        if answer.has_all {
            state.confirmed_at = state.confirmed_at.max(Some(at));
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

    /// When the last beat was sent to a follower, or received from a leader, that had the same subscriptions at both
    /// ends.
    pub fn confirmed_at(&self, peer: Peer) -> Option<Duration> {
        self.peers.get(&peer)?.confirmed_at
    }
}
