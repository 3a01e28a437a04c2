//! Starts duplicate processes with the ID of an existing node (M32). A duplicate has an empty disk or a copy of the
//! node's directory, and the node's address or another one. The node itself may be running, starting, paused, cut off
//! or down.
//!
//! The production [`Claims`] decides on each check-in. A duplicate that is admitted registers and then ends, which
//! displaces the node's process (M14). It never hosts replicas, because a simulated node has one disk. Its effects
//! on Raft are tested in `src/quorum/src/fault_tests`.

use quorate_liveness::{Admission, Candidate, Claims, Location, Sighting};
use quorate_metadata::{Broker, Command, Outcome, RegisterBroker};
use quorate_types::{BootId, DirectoryId, Endpoint, Incarnation, NodeId, RaftIndex};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::environment::network::Traffic;
use crate::trace::note;
use crate::world::World;

/// The average number of events between two duplicates.
const EVENTS_PER_DUPLICATE: u32 = 40;

/// Draws a duplicate of a registered broker, and its address.
fn draw_duplicate(rng: &mut StdRng, broker: &Broker) -> (Candidate, Endpoint) {
    let is_copy = rng.random_bool(0.6);
    let mut endpoint = broker.internal.clone();
    if rng.random_bool(0.7) {
        endpoint.host = "elsewhere".into();
    }

    let candidate = Candidate {
        node: broker.node,
        directory: if is_copy {
            broker.directory
        } else {
            DirectoryId::from_bytes(rng.random())
        },
        incarnation: Incarnation {
            start: broker.incarnation.start + 1,
            random: rng.random(),
        },
        address: endpoint.to_string(),
        is_admitted: false,
        // Runs are shorter than the delay, so some duplicates have been waiting from the start.
        has_waited: rng.random_bool(0.5),
        is_older_copy: is_copy && rng.random_bool(0.5),
    };
    (candidate, endpoint)
}

impl World {
    /// Sometimes starts a duplicate of a node. Call it after each event while faults are injected.
    pub(crate) fn maybe_start_duplicate(&mut self) {
        let Some(rng) = &mut self.duplicates else {
            return;
        };
        if !rng.random_ratio(1, EVENTS_PER_DUPLICATE) {
            return;
        }
        let node = NodeId::new(rng.random_range(1..=self.plan.nodes));
        let Some(broker) = self.quorum.latest().broker(node).cloned() else {
            return;
        };

        // An earlier duplicate is registered, and has ended.
        if broker.internal.host == "elsewhere" {
            return;
        }

        let (candidate, endpoint) = draw_duplicate(rng, &broker);
        let new_directory = DirectoryId::from_bytes(rng.random());
        let sighting = self.sighting_of(node);
        self.counts.duplicates += 1;
        let directory = match self.check_in(&candidate, sighting) {
            Admission::Granted if !candidate.is_older_copy => candidate.directory,
            Admission::Granted | Admission::GrantedAsCopy { .. } => new_directory,
            Admission::Postponed { .. } | Admission::Duplicate { .. } => return,
        };

        let registration = RegisterBroker {
            boot: BootId::from_bytes([0xdd; 16]),
            seen_index: Some(if directory == broker.directory {
                broker.seen_index
            } else {
                RaftIndex::ZERO
            }),
            ..RegisterBroker::new(node, directory, candidate.incarnation, endpoint)
        };
        if self.register_duplicate(registration) && matches!(sighting, Sighting::Process { .. }) {
            let message = format!(
                "M32 one process per node: a duplicate has displaced node {node}, which answered"
            );
            self.report_violation(None, message);
        }
    }

    /// What the other nodes find at a node's address. One that reaches the process is enough to refuse a duplicate.
    fn sighting_of(&self, node: NodeId) -> Sighting {
        let is_reachable = self.node_ids().into_iter().any(|other| {
            other != node
                && self
                    .network
                    .can_connect(other, node, Traffic::Control, self.now)
        });

        match self.process(node) {
            Some(_) if !is_reachable && self.nodes.len() > 1 => Sighting::Absent,
            Some(process) if process.is_paused => Sighting::Hangs,
            Some(process) => Sighting::Process {
                incarnation: process.incarnation,
                directory: process.directory,
                is_admitted: process.epoch.is_some(),
            },
            None => Sighting::Absent,
        }
    }

    fn check_in(&self, candidate: &Candidate, sighting: Sighting) -> Admission {
        let image = self.quorum.latest();
        let mut claims = Claims::default();
        let mut locations = claims.locations(image, candidate.node);
        // A process that has a new directory joins the quorum before it registers.
        if let Some(process) = self.process(candidate.node)
            && let Some(registered) = locations.first()
        {
            locations.push(Location {
                directory: Some(process.directory),
                ..registered.clone()
            });
        }

        let sightings: Vec<_> = locations
            .into_iter()
            .map(|location| (location, sighting))
            .collect();
        let has_leader = self.quorum.election.leader.is_some();
        claims.decide(image, candidate, &sightings, has_leader)
    }

    /// Registers a duplicate, unless the node's replicas are needed to keep acknowledged records. Returns whether
    /// the quorum has accepted it.
    fn register_duplicate(&mut self, registration: RegisterBroker) -> bool {
        let node = registration.node;
        let is_registering = self
            .process(node)
            .is_some_and(|process| process.epoch.is_none());
        if is_registering || !self.may_be_replaced(node) {
            return false;
        }

        let was_damaged: Vec<_> = self
            .partitions
            .values()
            .map(|monitor| monitor.damaged)
            .collect();
        self.node_mut(node).has_replaced_disk = true;

        for id in self.replicas_on(node) {
            if let Some(monitor) = self.partitions.get_mut(&id) {
                monitor.damaged = true;
            }
        }

        note!(self, None, "node {node}: a duplicate process registers");
        let outcome = self.apply_now(Command::RegisterBroker(registration));
        if matches!(outcome, Outcome::Registered { .. }) {
            self.counts.takeovers += 1;
            return true;
        }

        // Nothing was replaced, so the checkers need not tolerate a loss.
        self.node_mut(node).has_replaced_disk = false;
        for (monitor, damaged) in self.partitions.values_mut().zip(was_damaged) {
            monitor.damaged = damaged;
        }
        false
    }
}
