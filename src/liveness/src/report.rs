//! Diagnostics for operators: how quickly a failed machine would be detected, and which links between nodes are broken.
//!
//! Both are derived from *pulses*, the heartbeats that nodes send directly to each other. A broker has *vanished* if enough
//! other brokers, the *witnesses*, report that they miss its pulses.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::NodeId;

use crate::pulses::Pulses;

/// It takes two witnesses to fence a broker as vanished, so at least this many brokers must be active.
const MIN_BROKERS: usize = 3;

/// One node's view of the pulses in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PulseReport {
    /// This node's `broker-session-timeout`.
    pub session: Duration,
    /// The time without a pulse after which a node is silent, or the reason why only the session timeout applies.
    pub silence: Result<Duration, SessionOnly>,
    /// The nodes from which this node has received pulses, sorted by ID.
    pub peers: Vec<PeerReport>,
    /// The sorted pairs of running nodes in which the first node receives no pulses from the second.
    pub cut_links: Vec<(NodeId, NodeId)>,
    /// For how long this node and each of its `peers` have stalled within the last [`STALL_WINDOW`](crate::STALL_WINDOW).
    pub stalls: BTreeMap<NodeId, Duration>,
}

/// The reason why a vanished machine would be detected only when its session expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionOnly {
    /// Fewer than three brokers are active.
    FewBrokers,
    /// Too few brokers have been active for a whole session, which they must be to act as witnesses (M28).
    NewBrokers,
}

/// One node's view of the pulses from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerReport {
    /// The other node.
    pub node: NodeId,
    /// Its `broker-session-timeout`.
    pub session: Duration,
    /// Its silence limit: the time without a pulse after which it is silent.
    pub limit: Duration,
    /// Whether the limit is raised because, in the last ten minutes, the node was fenced as vanished while it was running.
    pub had_false_alarm: bool,
    /// The longest gap between two of its pulses in the last five minutes, not counting gaps that exceeded the limit.
    pub longest_gap: Duration,
}

impl Pulses {
    /// Returns this node's current view of the pulses.
    pub fn report(&self, now: Duration) -> PulseReport {
        let active = self
            .roster
            .members
            .values()
            .filter(|member| member.is_active);
        let witnesses = active
            .clone()
            .filter(|member| !self.is_recent(member.changed_at, now));
        let silence = if active.count() < MIN_BROKERS {
            Err(SessionOnly::FewBrokers)
        } else if witnesses.count() < MIN_BROKERS {
            Err(SessionOnly::NewBrokers)
        } else {
            Ok(self.timing.silence)
        };

        let peers = self.senders.iter().map(|(node, sender)| PeerReport {
            node: *node,
            session: sender.last.session,
            limit: sender.limit,
            had_false_alarm: sender.doublings(now) > 0,
            longest_gap: sender.gaps.longest(),
        });
        let peer_stalls = self
            .senders
            .iter()
            .map(|(node, sender)| (*node, sender.last.stalled));
        PulseReport {
            stalls: peer_stalls
                .chain([(self.me, self.stalls.total())])
                .collect(),
            session: self.timing.session,
            silence,
            peers: peers.collect(),
            cut_links: self.cut_links(now),
        }
    }

    fn cut_links(&self, now: Duration) -> Vec<(NodeId, NodeId)> {
        let others = self.senders.keys().copied();
        let fresh_pulses: Vec<_> = others
            .filter_map(|node| Some((node, self.fresh_pulse(node, now)?)))
            .collect();
        let is_running = |node: NodeId| node == self.me || self.fresh_pulse(node, now).is_some();

        let mut links = Vec::new();
        for (observer, pulse) in &fresh_pulses {
            let silent_nodes = pulse.silent.iter().filter(|node| is_running(**node));
            links.extend(silent_nodes.map(|node| (*observer, *node)));
        }

        // Wait a session timeout before blaming the link between this node and a silent node. The silent node may have
        // vanished, and the other nodes may not have noticed yet.
        let long_silent = self
            .silent(now)
            .filter(|(_, duration)| *duration > self.timing.session);
        for node in long_silent
            .map(|(node, _)| node)
            .chain(self.never_heard(now))
        {
            let is_heard = fresh_pulses.iter().any(|(observer, pulse)| {
                self.roster.observes(*observer, node)
                    && self.has_stable_state(*observer, now)
                    && !pulse.silent.contains(&node)
            });
            if is_heard {
                links.push((self.me, node));
            }
        }

        links.sort_unstable();
        links
    }
}
