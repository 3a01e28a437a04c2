//! Findings from the heartbeats that nodes exchange directly (pulses): broken links, nodes that stall, and mismatched
//! session timeouts. This module also describes how quickly the cluster detects a *vanished* node, one whose pulses have
//! stopped (M27).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_liveness::{PulseReport, PulseTiming, Pulses, STALL_WINDOW, SessionOnly};
use quorate_types::{NodeId, format_duration};

use super::{Evidence, Severity};
use crate::incidents::Subject;
use crate::insight::Insight;

/// A node is reported if it has stalled for this much of [`STALL_WINDOW`].
const MIN_STALLED: Duration = Duration::from_secs(6);
/// It must also have stalled this many times as long as some other node, because a busy machine delays all of its nodes.
const STALL_FACTOR: u32 = 3;

/// The nodes that stall much more than others (OPS-49).
fn stalling_nodes(mut stalls: BTreeMap<NodeId, Duration>) -> BTreeMap<NodeId, Duration> {
    let least = stalls.values().min().copied().unwrap_or_default();
    stalls.retain(|_, stalled| *stalled >= MIN_STALLED.max(least * STALL_FACTOR));
    stalls
}

impl Evidence<'_> {
    fn check_stalls(&mut self, mut stalls: BTreeMap<NodeId, Duration>) {
        stalls.retain(|node, _| self.insight.is_up(self.image, *node));
        for (node, stalled) in stalling_nodes(stalls) {
            let what = format!("Node {node} keeps stalling");
            let why = format!(
                "Its process did not run for at least {} s of the last {} s. Writes to every partition with a replica on it \
                 are delayed, including those that other nodes lead.",
                stalled.as_secs(),
                STALL_WINDOW.as_secs()
            );
            let advice = format!(
                "Check its machine for CPU limits, CPU steal time, swapping and busy neighbors. Until then, `quorate broker \
                 drain {node}` moves its replicas, if other nodes can take them."
            );
            self.add(Severity::Warning, Subject::Node(node), what, why, &advice);
        }
    }

    pub(super) fn check_pulses(&mut self) {
        let state = &self.insight.state;
        let me = state.me;
        let report = state.quorum.with_pulses(Pulses::report);

        let links = &report.cut_links;
        for (receiver, sender) in links.iter().copied() {
            let is_cut_both_ways = links.contains(&(sender, receiver));
            // A link that is cut in both directions is listed twice. Report it once, under the lower node ID.
            let what = match (is_cut_both_ways, receiver < sender) {
                (true, true) => format!("Nodes {receiver} and {sender} cannot reach each other"),
                (true, false) => continue,
                (false, _) => {
                    format!("Node {receiver} is not receiving heartbeats from node {sender}")
                }
            };
            let why = "Both nodes are running, but they cannot keep each other's replicas in sync.";
            let advice = "Check the network and the firewalls between their internal addresses.";
            let subject = Subject::Node(receiver);
            self.add(Severity::Warning, subject, what, why.to_owned(), advice);
        }

        let differing = report
            .peers
            .iter()
            .filter(|peer| peer.session != report.session);
        let others: Vec<String> = differing
            .map(|peer| format!("{} on node {}", format_duration(peer.session), peer.node))
            .collect();
        if !others.is_empty() {
            let what = "The nodes have different values of broker-session-timeout".to_owned();
            let why = format!(
                "The value is {} on node {me}, {}. Each pair of nodes uses the longer of their two values.",
                format_duration(report.session),
                others.join(", ")
            );
            let advice = "Set the same value on all nodes.";
            self.add(Severity::Warning, Subject::Cluster, what, why, advice);
        }

        self.check_stalls(report.stalls);
    }
}

impl Insight {
    /// Describes how long a node may send no pulses before it is considered down: one line for the usual limit, plus
    /// one for each node that has a longer limit.
    pub fn failure_detection(&self) -> Vec<String> {
        describe_limits(&self.state.quorum.with_pulses(Pulses::report))
    }
}

fn describe_limits(report: &PulseReport) -> Vec<String> {
    let after = |time: Duration| format!("after {} ms without a heartbeat", time.as_millis());
    let silence = match report.silence {
        Ok(silence) => silence,
        Err(reason) => {
            let why = match reason {
                SessionOnly::FewBrokers => "fewer than three nodes are active",
                SessionOnly::NewBrokers => "a node has just joined",
            };
            return vec![format!(
                "{} (the full session timeout), because {why}",
                after(report.session)
            )];
        }
    };

    let slower_peers = report.peers.iter().filter(|peer| peer.limit > silence);
    let lines = slower_peers.map(|peer| {
        let why = if peer.had_false_alarm {
            "it was recently fenced while it was still running"
        } else if peer.limit == PulseTiming::new(peer.session).silence {
            "its broker-session-timeout is longer"
        } else {
            "its recent heartbeats were late"
        };
        format!("node {} {}, because {why}", peer.node, after(peer.limit))
    });
    std::iter::once(after(silence)).chain(lines).collect()
}

#[cfg(test)]
mod tests {
    use quorate_liveness::PeerReport;

    use super::*;

    #[test]
    fn a_node_is_reported_only_if_it_stalls_much_more_than_another() {
        let reported = |seconds: &[u64]| -> Vec<u32> {
            let stalls = seconds.iter().copied().map(Duration::from_secs);
            let nodes = stalling_nodes((1..).map(NodeId::new).zip(stalls).collect());
            nodes.into_keys().map(NodeId::get).collect()
        };

        assert_eq!(reported(&[0, 20, 1]), [2]);
        assert_eq!(reported(&[9, 20, 1]), [1, 2]);
        for seconds in [&[0, 5, 0][..], &[8, 12, 7], &[20]] {
            assert!(reported(seconds).is_empty(), "{seconds:?}");
        }
    }

    #[test]
    fn the_status_names_the_limits_that_have_grown() {
        let millis = Duration::from_millis;
        let peer = |node, session, limit, had_false_alarm| PeerReport {
            node: NodeId::new(node),
            session: millis(session),
            limit,
            had_false_alarm,
            longest_gap: Duration::ZERO,
        };
        let silence = millis(500) / 6;
        let mut report = PulseReport {
            session: millis(500),
            silence: Ok(silence),
            peers: vec![
                peer(2, 500, silence, false),
                peer(3, 500, millis(120), false),
                peer(4, 500, silence * 2, true),
                peer(5, 3_000, millis(500), false),
            ],
            cut_links: Vec::new(),
            stalls: BTreeMap::new(),
        };
        assert_eq!(
            describe_limits(&report),
            [
                "after 83 ms without a heartbeat",
                "node 3 after 120 ms without a heartbeat, because its recent heartbeats were late",
                "node 4 after 166 ms without a heartbeat, because it was recently fenced while it was still running",
                "node 5 after 500 ms without a heartbeat, because its broker-session-timeout is longer",
            ]
        );
        report.silence = Err(SessionOnly::FewBrokers);
        let line = "after 500 ms without a heartbeat (the full session timeout), because fewer than three nodes are active";
        assert_eq!(describe_limits(&report), [line]);
    }
}
