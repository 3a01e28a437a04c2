//! What the pulses show to people: when a vanished machine is noticed, and what stands in the way.

use std::time::Duration;

use quorate_types::NodeId;

use crate::pulses::Pulses;

/// With fewer active brokers, a broker cannot have two witnesses.
const MIN_BROKERS: usize = 3;

/// What one node knows from pulses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PulseReport {
    /// This node's `broker-session-timeout`.
    pub session: Duration,
    /// After how long without a pulse a node is silent, or why only the session counts.
    pub silence: Result<Duration, SessionOnly>,
    /// The nodes that this one has heard, sorted by id.
    pub peers: Vec<PeerReport>,
    /// Pairs of living nodes of which the first does not hear the second, sorted.
    pub cut_links: Vec<(NodeId, NodeId)>,
}

/// Why a vanished machine is noticed only when its session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionOnly {
    /// Fewer than three brokers are active.
    FewBrokers,
    /// Too few brokers have been active for a session, and can be witnesses (M28).
    NewBrokers,
}

/// What a node knows about another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerReport {
    /// The other node.
    pub node: NodeId,
    /// Its `broker-session-timeout`.
    pub session: Duration,
    /// After how long without a pulse it is silent.
    pub limit: Duration,
    /// Whether that is longer because it was fenced by a false alarm in the last ten minutes.
    pub had_false_alarm: bool,
    /// The longest gap between two of its pulses in the last five minutes, unless it was silent.
    pub longest_gap: Duration,
}

impl Pulses {
    /// What this node knows at present.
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
        PulseReport {
            session: self.timing.session,
            silence,
            peers: peers.collect(),
            cut_links: self.cut_links(now),
        }
    }

    fn cut_links(&self, now: Duration) -> Vec<(NodeId, NodeId)> {
        let others = self.senders.keys().copied();
        let fresh: Vec<_> = others
            .filter_map(|node| Some((node, self.fresh_pulse(node, now)?)))
            .collect();
        let lives = |node: NodeId| node == self.me || self.fresh_pulse(node, now).is_some();
        let mut links = Vec::new();
        for (observer, pulse) in &fresh {
            let missed = pulse.silent.iter().filter(|node| lives(**node));
            links.extend(missed.map(|node| (*observer, *node)));
        }
        // The others may need longer to notice that a node has vanished.
        let lasting = self
            .silent(now)
            .filter(|(_, lasts)| *lasts > self.timing.session);
        for node in lasting.map(|(node, _)| node).chain(self.never_heard(now)) {
            let is_heard = fresh.iter().any(|(observer, pulse)| {
                self.roster.observes(*observer, node)
                    && self.is_settled(*observer, now)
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
