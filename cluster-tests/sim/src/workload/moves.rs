//! Replica moves, and the checks of I18, I19 and I26.
//!
//! An operator sets random targets, cancels them and drains brokers. The active controller runs the production planner
//! with constant loads.

use std::sync::Arc;
use std::time::Duration;

use quorate_balance::{BrokerLoad, ReplicaLoad};
use quorate_metadata::{
    BrokerMark, Command, MetadataImage, MoveReason, Registration, ReplicaAssignment, ReplicaChange,
};
use quorate_types::{NodeId, Term, Timestamp, TopicPartition};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::cluster::node::ProposalPurpose;
use crate::cluster::quorum::Delivery;
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::invariants::Violation;
use crate::world::World;

const PLANNER_INTERVAL: Duration = ms(30);
/// The planner's clock runs this many times faster, because `replace-after` is at least a second.
const PLANNER_SPEEDUP: u32 = 8;

/// The load that a node reports. Each partition has a different, constant size.
fn load_of(image: &MetadataImage, node: NodeId) -> BrokerLoad {
    let partitions = image
        .partitions()
        .iter()
        .filter(|(_, registration)| registration.has_replica(node));
    let replicas = partitions.map(|(id, _)| {
        let bytes = u64::from(id.partition.get() + 1) << 30;
        let load = ReplicaLoad {
            bytes,
            ..ReplicaLoad::default()
        };
        (*id, load)
    });
    BrokerLoad {
        disk: None,
        replicas: replicas.collect(),
    }
}

impl World {
    pub(crate) fn start_moves(&mut self) {
        if !self.plan.has_moves {
            return;
        }

        let balance = ["on", "repair", "off"][self.rng.random_range(0..3)];
        let move_bytes = ["64MiB", "40000", "10000"][self.rng.random_range(0..3)];
        let settings = [
            ("replace-after", "1s"),
            ("balance", balance),
            ("move-bytes", move_bytes),
        ];
        let set = settings
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into();
        self.apply_now(Command::AlterCluster {
            set,
            unset: Vec::new(),
        });

        self.schedule(ms(10), SimEvent::MoveOperatorTurn);
    }

    pub(crate) fn move_operator_turn(&mut self) {
        let ids: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        let Some(id) = ids.choose(&mut self.rng).copied() else {
            return;
        };
        if self.is_converging {
            return;
        }

        let max_wait_ms = [4, 30, 90][self.rng.random_range(0..3)];
        let wait = ms(self.rng.random_range(1..=max_wait_ms));
        self.schedule(wait, SimEvent::MoveOperatorTurn);
        let mut nodes = self.node_ids();
        nodes.shuffle(&mut self.rng);

        let command = match self.rng.random_range(0..10) {
            0 => {
                let marks = [
                    BrokerMark::Unmarked,
                    BrokerMark::Unmarked,
                    BrokerMark::Draining,
                ];
                let mark = marks[self.rng.random_range(0..3)];
                Command::MarkBroker {
                    node: nodes[0],
                    mark,
                }
            }
            kind => {
                nodes.truncate([1, 2, 2, 3, 3, 3, 3, 4][self.rng.random_range(0..8)]);
                let changes = vec![ReplicaChange::asked(id, (kind > 2).then_some(nodes))];
                Command::AlterReplicas { changes }
            }
        };
        let delivery = Delivery::draw(&mut self.rng, 0.1);
        self.propose_as_operator(command, delivery);
    }

    pub(crate) fn run_planner(&mut self, node: NodeId, term: Term) {
        let clock = self.clock_of(node);
        let wall = Timestamp::from_millis(self.now.as_millis() as i64);
        let index = self.process(node).map_or(0, |process| process.image);
        let image = Arc::clone(&self.quorum.images[index]);
        let active = self
            .process_mut(node)
            .and_then(|process| process.controller.as_mut());
        let Some(planning) = active
            .map(|controller| &mut controller.planning)
            .filter(|planning| planning.next_at <= clock)
        else {
            return;
        };

        planning.next_at = clock + PLANNER_INTERVAL;
        for broker in image.brokers().keys() {
            planning
                .planner
                .loads
                .add(*broker, load_of(&image, *broker), clock * PLANNER_SPEEDUP);
        }

        let plan = planning.planner.plan(&image, clock * PLANNER_SPEEDUP, wall);
        planning.idle_image = plan.changes.is_empty().then_some(index);
        // The planner must count the moves in progress as complete, or it would start needless ones. The sums of the
        // node IDs are a checksum of the layout that it has assumed.
        let planned_checksum: f64 = plan
            .shares
            .iter()
            .map(|share| share.amounts[0] * f64::from(share.node.get()))
            .sum();

        let targets = image
            .partitions()
            .values()
            .flat_map(|registration| registration.target());
        let is_balancing = plan
            .changes
            .iter()
            .any(|change| change.reason == MoveReason::Balance);
        if is_balancing && planned_checksum as u32 != targets.map(NodeId::get).sum::<u32>() {
            let message =
                "I19 the planner eventually stops: it balances a layout that moves are changing";
            self.report_violation(None, message.to_owned());
        }

        if !plan.changes.is_empty() {
            let command = Command::AlterReplicas {
                changes: plan.changes,
            };
            self.propose(node, ProposalPurpose::Plan, Some(term), command);
        }
    }

    /// Finds a move that should have completed (I18), or a planner that is still active (I19).
    pub(crate) fn pending_move(&self) -> Option<Violation> {
        let image = self.quorum.latest();
        for id in image.moves() {
            let registration = image.partition(id)?;
            let has_source = registration
                .leader
                .is_some_and(|leader| self.is_healthy(leader));
            if has_source && registration.target().all(|node| self.is_healthy(node)) {
                return Some((
                    Some(*id),
                    format!("I18 every move completes: {registration:?}"),
                ));
            }
        }

        if !self.plan.has_moves {
            return None;
        }

        let leader = self.quorum.election.leader?;
        let idle_image = self
            .process(leader)?
            .controller
            .as_ref()?
            .planning
            .idle_image;
        let planned_partitions = idle_image.map(|index| self.quorum.images[index].partitions());
        let is_idle =
            planned_partitions.is_some_and(|partitions| partitions.ptr_eq(image.partitions()));
        (!is_idle).then(|| (None, "I19 the planner eventually stops".to_owned()))
    }

    /// Checks that no incomplete copy is elected while the partition has a complete replica (I26).
    pub(crate) fn check_copies(
        &mut self,
        id: TopicPartition,
        before: &Registration,
        after: &Registration,
    ) {
        self.counts.moves += u64::from(before.moving.is_some() && after.moving.is_none());
        let Some(monitor) = self.partitions.get_mut(&id) else {
            return;
        };

        let has_left = before.nodes().any(|node| !after.has_replica(node));
        monitor.may_have_unreported_loss |=
            has_left && (after.unclean_epoch.is_some() || after.election.is_some());
        let added = after.nodes().filter(|node| !before.has_replica(*node));
        monitor.copies.extend(added);

        let is_copy = |node| monitor.copies.contains(&node) || before.incomplete.contains(&node);
        // A replica on a new disk is a copy, even if this entry has completed the move that removes it.
        let image = self.quorum.latest();
        let has_disk = |replica: &&ReplicaAssignment| {
            let broker = image.broker(replica.node);
            broker.is_some_and(|broker| broker.directory == replica.directory)
        };
        let mut others = before
            .replicas
            .iter()
            .filter(has_disk)
            .map(|replica| replica.node);

        // An election by report compares the logs themselves (OPS-34).
        let is_unclean = after.unclean_epoch != before.unclean_epoch && before.election.is_none();
        let is_violation = is_unclean
            && after.leader.is_some_and(is_copy)
            && others.any(|node| !is_copy(node) && !after.incomplete.contains(&node));
        monitor.copies.retain(|node| !after.isr.contains(node));

        if is_unclean
            && let Some(leader) = after.leader
            && before.incomplete.contains(&leader)
        {
            monitor.elected_copies.insert(leader, after.leader_epoch);
        }

        if is_violation {
            self.report_violation(Some(id), format!("I26 no copy leads: {after:?}"));
        }
    }
}
