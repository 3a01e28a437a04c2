//! Connectivity between nodes: rules that block one kind of traffic in one direction, and the state of
//! the replication streams.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_replication::{LeaderLink, StreamId, ToLeader};
use quorate_types::{Lanes, LeaderEpoch, NodeId, SubscriptionId};

/// A kind of traffic. Each kind has its own connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// Between followers and leaders.
    Replication,
    /// Heartbeats, probes, proposals and metadata.
    Control,
}

/// Blocks matching traffic until a time. `None` matches everything.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockRule {
    pub(crate) from: Option<NodeId>,
    pub(crate) to: Option<NodeId>,
    pub(crate) traffic: Option<Traffic>,
    pub(crate) until: Duration,
}

impl BlockRule {
    fn blocks(&self, from: NodeId, to: NodeId, traffic: Traffic) -> bool {
        self.from.is_none_or(|node| node == from)
            && self.to.is_none_or(|node| node == to)
            && self.traffic.is_none_or(|kind| kind == traffic)
    }
}

#[derive(Default)]
pub(crate) struct SimNetwork {
    rules: Vec<BlockRule>,
}

impl SimNetwork {
    pub(crate) fn add(&mut self, rule: BlockRule) {
        self.rules.push(rule);
    }

    pub(crate) fn heal(&mut self) {
        self.rules.clear();
    }

    /// The time until which this traffic is blocked, if it is. A node always reaches itself.
    pub(crate) fn blocked_until(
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
    pub(crate) fn can_connect(
        &self,
        from: NodeId,
        to: NodeId,
        traffic: Traffic,
        now: Duration,
    ) -> bool {
        self.blocked_until(from, to, traffic, now).is_none()
            && self.blocked_until(to, from, traffic, now).is_none()
    }
}

/// A replication stream, until both ends have closed it.
pub(crate) struct Stream {
    pub(crate) follower: NodeId,
    pub(crate) follower_process_id: u64,
    pub(crate) leader: NodeId,
    pub(crate) leader_process_id: u64,
    pub(crate) lanes: Lanes,
    /// When the last message to the leader arrives; later messages must not overtake it.
    pub(crate) up_at: Duration,
    /// When the last message to the follower arrives.
    pub(crate) down_at: Duration,
    pub(crate) follower_has_it: bool,
    /// Messages to the leader that are held back until the follower's next subscription on another
    /// stream, so that they arrive after it.
    pub(crate) held: Option<VecDeque<ToLeader>>,
}

impl Stream {
    /// The follower's name for the stream.
    pub(crate) fn link(&self) -> LeaderLink {
        LeaderLink {
            leader: self.leader,
            lanes: self.lanes,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamToLeader {
    Opening,
    Open(StreamId),
}

#[derive(Default)]
pub(crate) struct Streams {
    pub(crate) open: BTreeMap<StreamId, Stream>,
    pub(crate) to_leaders: BTreeMap<(NodeId, LeaderLink), StreamToLeader>,
    pub(crate) next_stream: u64,
    /// The leader epoch that each subscription was requested at.
    pub(crate) asked: BTreeMap<(NodeId, SubscriptionId), LeaderEpoch>,
    /// While a checker collects them, the follower and the stream of each new subscription.
    pub(crate) subscribed_links: Option<BTreeSet<(NodeId, LeaderLink)>>,
    /// Streams whose send buffer is full.
    pub(crate) congested: BTreeSet<StreamId>,
    /// Until when the new streams of a node break soon after they have opened.
    pub(crate) flapping_until: BTreeMap<NodeId, Duration>,
}
