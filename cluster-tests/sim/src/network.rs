//! Connectivity between nodes: rules that block one kind of traffic in one direction, and the state of
//! the replication streams.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_replication::{Beats, Peer, StreamId, ToLeader};
use quorate_types::{LeaderEpoch, NodeId, SubscriptionId};

/// Kinds of traffic; each has its own connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    /// Between followers and leaders.
    Replication,
    /// Heartbeats, probes, proposals, metadata.
    Control,
}

/// Blocks matching traffic until a time. `None` matches everything.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    pub(super) from: Option<NodeId>,
    pub(super) to: Option<NodeId>,
    pub(super) traffic: Option<Traffic>,
    pub(super) until: Duration,
}

impl Rule {
    fn blocks(&self, from: NodeId, to: NodeId, traffic: Traffic) -> bool {
        self.from.is_none_or(|node| node == from)
            && self.to.is_none_or(|node| node == to)
            && self.traffic.is_none_or(|kind| kind == traffic)
    }
}

#[derive(Default)]
pub(super) struct SimNetwork {
    rules: Vec<Rule>,
}

impl SimNetwork {
    pub(super) fn add(&mut self, rule: Rule) {
        self.rules.push(rule);
    }

    pub(super) fn heal(&mut self) {
        self.rules.clear();
    }

    /// The time until which this traffic is blocked, if it is. A node always reaches itself.
    pub(super) fn blocked(
        &self,
        from: NodeId,
        to: NodeId,
        traffic: Traffic,
        now: Duration,
    ) -> Option<Duration> {
        if from == to || self.rules.is_empty() {
            return None;
        }
        let current = self.rules.iter().filter(|rule| rule.until > now);
        let blocking = current.filter(|rule| rule.blocks(from, to, traffic));
        blocking.map(|rule| rule.until).max()
    }

    /// Whether a connection can be opened: traffic must pass both ways.
    pub(super) fn connects(
        &self,
        from: NodeId,
        to: NodeId,
        traffic: Traffic,
        now: Duration,
    ) -> bool {
        self.blocked(from, to, traffic, now).is_none()
            && self.blocked(to, from, traffic, now).is_none()
    }
}

/// A replication stream, until both ends have closed it.
pub(super) struct Stream {
    pub(super) follower: NodeId,
    pub(super) follower_life: u64,
    pub(super) leader: NodeId,
    pub(super) leader_life: u64,
    /// When the last message to the leader arrives; later messages must not overtake it.
    pub(super) up_at: Duration,
    /// When the last message to the follower arrives.
    pub(super) down_at: Duration,
    pub(super) follower_has_it: bool,
    /// Messages to the leader that are held back until the follower's next subscription on another
    /// stream, so that they arrive after it.
    pub(super) held: Option<VecDeque<ToLeader>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamToLeader {
    Opening,
    Open(StreamId),
}

#[derive(Default)]
pub(super) struct Streams {
    pub(super) open: BTreeMap<StreamId, Stream>,
    pub(super) to_leaders: BTreeMap<(NodeId, NodeId), StreamToLeader>,
    pub(super) next_stream: u64,
    /// The leader epoch that each subscription was requested at.
    pub(super) asked: BTreeMap<(NodeId, SubscriptionId), LeaderEpoch>,
    /// Streams whose send buffer is full.
    pub(super) congested: BTreeSet<StreamId>,
}

/// The streams as a node's replicas see them.
pub(super) struct NodeStreams<'a> {
    pub(super) all: &'a Streams,
    pub(super) beats: &'a Beats,
    /// Whether pulses show that the link to a node is cut.
    pub(super) is_link_cut: &'a dyn Fn(NodeId) -> bool,
}

impl quorate_replication::Streams for NodeStreams<'_> {
    fn free_bytes(&self, stream: StreamId) -> usize {
        if self.all.congested.contains(&stream) {
            0
        } else {
            1 << 20
        }
    }

    fn confirmed_at(&self, peer: Peer) -> Option<Duration> {
        self.beats.confirmed_at(peer)
    }

    fn is_link_cut(&self, node: NodeId) -> bool {
        (self.is_link_cut)(node)
    }
}
