//! I30 and I33: a broker is fenced for missed pulses only if most of its observers have missed them, and only a
//! minority of the brokers is fenced that way within one session. `cluster/pulses.rs` checks I31 and I32.
//!
//! Not verified: fencings that the controller proposed before the broker was last unfenced. The simulated network
//! delivers them, but a Raft leader appends its own proposals in order.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{BrokerState, Command, MetadataImage, VANISHED};
use quorate_types::{Incarnation, NodeId, RaftIndex, Timestamp};

use super::checker::AppliedEntry;
use crate::plan::{PULSE_TIMING, SESSION_TIMEOUT};

/// The history of pulses, in simulated time. Pairs of nodes are an observer or controller, and the node that it
/// monitors.
#[derive(Default)]
pub struct MissedPulses {
    /// The time since which each observer has been running without a pulse from each other node.
    unheard_since: BTreeMap<(NodeId, NodeId), Duration>,
    /// The sender and the time of the newest pulse that each observer has from each other node.
    newest: BTreeMap<(NodeId, NodeId), (Incarnation, Duration)>,
    /// The last time at which a running observer had missed a node's pulses for `SILENCE_LIMIT`.
    missed_at: BTreeMap<(NodeId, NodeId), Duration>,
    /// The index and time of each broker's last fencing for missed pulses.
    fenced: BTreeMap<NodeId, (RaftIndex, Duration)>,
    unfenced_at: BTreeMap<NodeId, Timestamp>,
    /// The last such fencing that each controller has proposed for each broker.
    proposed: BTreeMap<(NodeId, NodeId), Command>,
    fencings: u64,
}

/// The time without pulses after which an observer with the fastest clock reports a node.
const SILENCE_LIMIT: Duration =
    Duration::from_micros(PULSE_TIMING.silence.as_micros() as u64 * 9 / 10);

/// The node that a command fences for missed pulses, if it does.
fn vanished_node(command: &Command) -> Option<NodeId> {
    match command {
        Command::FenceBroker { node, cause, .. } if cause.starts_with(VANISHED) => Some(*node),
        _ => None,
    }
}

impl MissedPulses {
    pub fn fencings(&self) -> u64 {
        self.fencings
    }

    /// Records the arrival of a pulse, unless a newer one has overtaken it.
    pub fn on_pulse(
        &mut self,
        observer: NodeId,
        node: NodeId,
        sent: (Incarnation, Duration),
        now: Duration,
    ) {
        let newest = self.newest.entry((observer, node)).or_insert(sent);
        if newest.0 != sent.0 || newest.1 <= sent.1 {
            *newest = sent;
            self.unheard_since.insert((observer, node), now);
        }
    }

    /// Records that an observer was paused. The pulses that it missed meanwhile do not count, unless the pause was too
    /// short to notice.
    pub fn on_resumed(&mut self, observer: NodeId, pause: Duration, now: Duration) {
        for (pair, since) in &mut self.unheard_since {
            if pair.0 == observer && pause > PULSE_TIMING.interval * 4 {
                *since = now;
            }
        }
    }

    /// Records that an observer is running, and so may report the nodes whose pulses it has missed.
    pub fn on_running(&mut self, observer: NodeId, now: Duration) {
        for (pair, since) in &self.unheard_since {
            if pair.0 == observer && now >= *since + SILENCE_LIMIT {
                self.missed_at.insert(*pair, now);
            }
        }
    }

    /// Checks I30 when a controller with this image proposes a command. Repeats of the command are not checked again.
    pub fn check_witnesses(
        &mut self,
        controller: NodeId,
        image: &MetadataImage,
        command: &Command,
        now: Duration,
    ) -> Result<(), String> {
        let Some(node) = vanished_node(command) else {
            return Ok(());
        };
        let previous = self.proposed.insert((controller, node), command.clone());
        if previous.as_ref() == Some(command) {
            return Ok(());
        }

        // An observer's report is no older than its last heartbeat, which is within the session.
        let since = now.saturating_sub(SESSION_TIMEOUT * 9 / 8);
        let others = image
            .brokers()
            .values()
            .filter(|broker| broker.node != node);
        let observers: Vec<NodeId> = others
            .filter(|broker| broker.state == BrokerState::Active)
            .map(|broker| broker.node)
            .collect();
        let has_missed = |id: &&NodeId| {
            self.missed_at
                .get(&(**id, node))
                .is_some_and(|at| *at >= since)
        };
        let witnesses = observers.iter().filter(has_missed).count();
        if witnesses >= 2 && witnesses * 2 > observers.len() {
            return Ok(());
        }

        Err(format!(
            "I30: node {node} is fenced for missed pulses, but only {witnesses} of {observers:?} have missed it"
        ))
    }

    /// Records the fencings of an entry, and checks I33.
    pub fn on_entry(&mut self, entry: &AppliedEntry<'_>, now: Duration) -> Result<(), String> {
        let is_active = |image: &MetadataImage, node| {
            image
                .broker(node)
                .is_some_and(|broker| broker.state == BrokerState::Active)
        };
        let command = &entry.envelope.commands[0];
        if let Command::UnfenceBroker { node, .. } = command
            && !is_active(entry.before, *node)
        {
            self.unfenced_at
                .insert(*node, Timestamp::from_millis(now.as_millis() as i64));
        }

        let Some(node) = vanished_node(command).filter(|node| {
            is_active(entry.before, *node)
                && !is_active(entry.after, *node)
                && self.unfenced_at.get(node) < Some(&entry.envelope.time)
        }) else {
            return Ok(());
        };

        self.fencings += 1;
        self.fenced.insert(node, (entry.at.index, now));
        let recent = self
            .fenced
            .iter()
            .filter(|(_, (_, at))| now < *at + SESSION_TIMEOUT);
        let fenced: Vec<&NodeId> = recent.map(|(id, _)| id).collect();
        if fenced.len() * 2 < entry.after.brokers().len() {
            return Ok(());
        }

        Err(format!(
            "I33: nodes {fenced:?} were fenced for missed pulses within one session"
        ))
    }

    /// The index of the entry that last fenced a broker for missed pulses.
    pub fn last_fencing(&self, node: NodeId) -> Option<RaftIndex> {
        self.fenced.get(&node).map(|(index, _)| *index)
    }
}
