//! Findings from the heartbeats that nodes exchange directly (pulses): broken links and mismatched session timeouts.
//! This module also describes how quickly the cluster detects a *vanished* node, one whose pulses have stopped (M27).

use std::time::Duration;

use quorate_liveness::{PulseReport, PulseTiming, Pulses, SessionOnly};
use quorate_types::format_duration;

use super::{Evidence, Severity};
use crate::incidents::Subject;
use crate::insight::Insight;

impl Evidence<'_> {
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
    use quorate_types::NodeId;

    use super::*;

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
