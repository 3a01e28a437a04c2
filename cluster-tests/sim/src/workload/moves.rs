//! Moves: an operator sets random targets, cancels them and marks brokers, and the active controller runs the shipped planner
//! with constant loads. Also the checks of I18, I19 and I26.

use std::sync::Arc;
use std::time::Duration;

use quorate_balance::{BrokerLoad, ReplicaLoad};
use quorate_metadata::{
    BrokerMark, Command, MetadataImage, MoveReason, Registration, ReplicaAssignment, ReplicaChange,
};
use quorate_types::{NodeId, Term, Timestamp, TopicPartition};
use rand::Rng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::cluster::node::ProposalPurpose;
use crate::cluster::quorum::Delivery;
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::invariants::Violation;
use crate::world::World;

const INTERVAL: Duration = ms(30);
/// The planner's clock runs this many times faster, because `replace-after` is at least a second.
const SPEED: u32 = 8;

/// Each partition has a size of its own that never changes.
fn load_of(image: &MetadataImage, node: NodeId) -> BrokerLoad {
    let here = image
        .partitions()
        .iter()
        .filter(|(_, it)| it.has_replica(node));
    let replicas = here.map(|(id, _)| {
        let bytes = u64::from(id.partition.get() + 1) << 30;
        (
            *id,
            ReplicaLoad {
                bytes,
                ..ReplicaLoad::default()
            },
        )
    });
    BrokerLoad {
        disk: None,
        replicas: replicas.collect(),
    }
}

impl World {
    pub(crate) fn start_moves(&mut self) {
        if self.plan.has_moves {
            let set = [
                ("replace-after", "1s"),
                (
                    "balance",
                    ["on", "repair", "off"][self.rng.random_range(0..3)],
                ),
                (
                    "move-bytes",
                    ["64MiB", "40000", "10000"][self.rng.random_range(0..3)],
                ),
            ];
            self.apply_now(Command::AlterCluster {
                set: set
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
                unset: Vec::new(),
            });
            self.schedule(ms(10), SimEvent::MoveOperatorTurn);
        }
    }

    pub(crate) fn move_operator_turn(&mut self) {
        let ids: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        let Some(id) = ids
            .choose(&mut self.rng)
            .copied()
            .filter(|_| !self.is_converging)
        else {
            return;
        };
        let longest = [4, 30, 90][self.rng.random_range(0..3)];
        let wait = ms(self.rng.random_range(1..=longest));
        self.schedule(wait, SimEvent::MoveOperatorTurn);
        let mut nodes = self.node_ids();
        nodes.shuffle(&mut self.rng);
        let command = match self.rng.random_range(0..10) {
            0 => {
                let marks = [BrokerMark::Stays, BrokerMark::Stays, BrokerMark::Drains];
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
        let (clock, wall) = (
            self.clock_of(node),
            Timestamp::from_millis(self.now.as_millis() as i64),
        );
        let index = self.process(node).map_or(0, |process| process.image);
        let image = Arc::clone(&self.quorum.images[index]);
        let active = self.process_mut(node).and_then(|it| it.controller.as_mut());
        let Some(planning) = active
            .map(|it| &mut it.planning)
            .filter(|it| it.next_at <= clock)
        else {
            return;
        };
        planning.next_at = clock + INTERVAL;
        for broker in image.brokers().keys() {
            planning
                .planner
                .loads
                .add(*broker, load_of(&image, *broker), clock * SPEED);
        }
        let plan = planning.planner.plan(&image, clock * SPEED, wall);
        planning.idle_image = plan.changes.is_empty().then_some(index);
        // What the moves under way will bring about is no reason for another one.
        let counted: f64 = plan
            .shares
            .iter()
            .map(|share| share.amounts[0] * f64::from(share.node.get()))
            .sum();
        let targets = image.partitions().values().flat_map(|it| it.target());
        let is_balancing = plan
            .changes
            .iter()
            .any(|it| it.reason == MoveReason::Balance);
        if is_balancing && counted as u32 != targets.map(NodeId::get).sum::<u32>() {
            let what =
                "I19 the planner comes to rest: it balances a layout that moves are changing";
            self.report_violation(None, what.to_owned());
        }
        if !plan.changes.is_empty() {
            let command = Command::AlterReplicas {
                changes: plan.changes,
            };
            self.propose(node, ProposalPurpose::Plan, Some(term), command);
        }
    }

    /// I18, I19: why the moves have not come to rest yet.
    pub(crate) fn pending_move(&self) -> Option<Violation> {
        let image = self.quorum.latest();
        for id in image.moves() {
            let registration = image.partition(id)?;
            let has_source = registration.leader.is_some_and(|it| self.is_healthy(it));
            if has_source && registration.target().all(|node| self.is_healthy(node)) {
                return Some((Some(*id), format!("I18 each move ends: {registration:?}")));
            }
        }
        let leader = self
            .quorum
            .election
            .leader
            .filter(|_| self.plan.has_moves)?;
        let idle_image = self
            .process(leader)?
            .controller
            .as_ref()?
            .planning
            .idle_image;
        let seen = idle_image.map(|index| self.quorum.images[index].partitions());
        let is_at_rest = seen.is_some_and(|partitions| partitions.ptr_eq(image.partitions()));
        (!is_at_rest).then(|| (None, "I19 the planner comes to rest".to_owned()))
    }

    /// I26: no copy is elected while the partition has a complete replica.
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
        let is_copy = |node| monitor.copies.contains(&node) || before.copies.contains(&node);
        // A replica on a new disk is a copy, even if this entry has ended the move that it leaves by.
        let image = self.quorum.latest();
        let has_disk = |it: &&ReplicaAssignment| {
            image
                .broker(it.node)
                .is_some_and(|now| now.directory == it.directory)
        };
        let mut others = before.replicas.iter().filter(has_disk).map(|it| it.node);
        // An election by report compares the logs themselves (OPS-34).
        let is_unclean = after.unclean_epoch != before.unclean_epoch && before.election.is_none();
        let is_wrong = is_unclean
            && after.leader.is_some_and(is_copy)
            && others.any(|node| !is_copy(node) && !after.copies.contains(&node));
        monitor.copies.retain(|node| !after.isr.contains(node));
        if is_unclean
            && let Some(leader) = after.leader
            && before.copies.contains(&leader)
        {
            monitor.elected_copies.insert(leader, after.leader_epoch);
        }
        if is_wrong {
            self.report_violation(Some(id), format!("I26 no copy leads: {after:?}"));
        }
    }
}
