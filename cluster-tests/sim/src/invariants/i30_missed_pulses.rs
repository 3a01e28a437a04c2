//! I30 and I33: what a fencing for silence needs. `cluster/pulses.rs` checks I31 and I32.
//!
//! Does not check fencings that the controller proposed before the broker was last unfenced. The simulated network
//! delivers them, but a Raft leader appends its own proposals in their order.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{BrokerState, Command, MetadataImage, VANISHED};
use quorate_types::{Incarnation, NodeId, RaftIndex, Timestamp};

use super::checker::AppliedEntry;
use crate::plan::{PULSE_TIMING, SESSION_TIMEOUT};

/// What has become of the pulses, by simulated time.
#[derive(Default)]
pub struct MissedPulses {
    /// Since when each observer has run without hearing each other node.
    unheard_since: BTreeMap<(NodeId, NodeId), Duration>,
    /// The sender and the time of the newest pulse that each observer has from each other node.
    newest: BTreeMap<(NodeId, NodeId), (Incarnation, Duration)>,
    /// When an observer last ran and had not heard a node for the limit.
    missed_at: BTreeMap<(NodeId, NodeId), Duration>,
    /// The last fencing for silence of each broker.
    fenced: BTreeMap<NodeId, (RaftIndex, Duration)>,
    unfenced_at: BTreeMap<NodeId, Timestamp>,
    /// The last fencing for silence that each controller has proposed for each broker.
    proposed: BTreeMap<(NodeId, NodeId), Command>,
    fencings: u64,
}

/// The limit by the fastest clock.
const LIMIT: Duration = Duration::from_micros(PULSE_TIMING.silence.as_micros() as u64 * 9 / 10);

fn vanished(command: &Command) -> Option<NodeId> {
    match command {
        Command::FenceBroker { node, cause, .. } if cause.starts_with(VANISHED) => Some(*node),
        _ => None,
    }
}

impl MissedPulses {
    pub fn fencings(&self) -> u64 {
        self.fencings
    }

    /// A pulse has arrived. One that another has overtaken says nothing new.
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

    /// An observer has stood still for this long. What it has not heard meanwhile does not count, unless the pause was too
    /// short to notice.
    pub fn on_resumed(&mut self, observer: NodeId, pause: Duration, now: Duration) {
        for (pair, since) in &mut self.unheard_since {
            if pair.0 == observer && pause > PULSE_TIMING.interval * 4 {
                *since = now;
            }
        }
    }

    /// An observer runs, and may say whom it does not hear.
    pub fn on_running(&mut self, observer: NodeId, now: Duration) {
        for (pair, since) in &self.unheard_since {
            if pair.0 == observer && now >= *since + LIMIT {
                self.missed_at.insert(*pair, now);
            }
        }
    }

    /// I30, when a controller with this image proposes a command. It repeats the command until it is applied.
    pub fn check_witnesses(
        &mut self,
        controller: NodeId,
        image: &MetadataImage,
        command: &Command,
        now: Duration,
    ) -> Result<(), String> {
        let Some(node) = vanished(command) else {
            return Ok(());
        };
        if self
            .proposed
            .insert((controller, node), command.clone())
            .as_ref()
            == Some(command)
        {
            return Ok(());
        }
        // A witness's pulse is not older than the last heartbeat, which is within the session.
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
            "I30: node {node} is fenced for silence, but only {witnesses} of {observers:?} have missed it"
        ))
    }

    /// Notes fencings, and checks I33.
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
        let Some(node) = vanished(command).filter(|node| {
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
        Err(format!("I33: silence has fenced {fenced:?} in one session"))
    }

    /// The entry that last fenced a broker for silence.
    pub fn last_fencing(&self, node: NodeId) -> Option<RaftIndex> {
        self.fenced.get(&node).map(|(index, _)| *index)
    }
}
