//! Recoveries (OPS-31): the quorum is destroyed together with the end of its log and with some nodes, and an operator
//! continues the cluster from an earlier image. That image may be older than what the survivors know, like a backup.
//!
//! Only separate ranges of seeds have recoveries, so this module changes no other run.

mod numbers;
pub(crate) mod state;
mod survivors;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_log::set_aside_logs;
use quorate_metadata::{Command, MetadataImage, Outcome, Recovery, Secret};
use quorate_types::{ClusterId, NodeId, Timestamp, TopicPartition};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::cluster::controller::VOTER_COUNT;
use crate::cluster::quorum::Election;
use crate::environment::clock::ms;
use crate::environment::network::{BlockRule, Traffic};
use crate::events::SimEvent;
use crate::trace::note;
use crate::workload::clients::Load;
use crate::world::World;

/// The outage in runs with groups. It outlasts the session of every member, as a real one does (OPS-33).
const OUTAGE_WITH_GROUPS: Duration = ms(700);

impl World {
    /// Gives the cluster an ID, and schedules one or two recoveries.
    pub(crate) fn schedule_recoveries(&mut self, faulty_steps: u64) {
        if self.recoveries.is_none() {
            return;
        }

        let cluster_id = ClusterId::from_bytes(self.rng.random());

        self.apply_now(Command::BootstrapCluster {
            cluster_id,
            level: 1,
        });

        let first_step = self.counts.steps + self.rng.random_range(0..faulty_steps * 3 / 4);
        let mut due_steps = vec![first_step];
        if self.rng.random_bool(0.3) {
            let second_step = first_step + self.rng.random_range(0..faulty_steps / 2);
            due_steps.insert(0, second_step);
        }

        let earliest_image = self.quorum.index();
        if let Some(recoveries) = &mut self.recoveries {
            recoveries.due_steps = due_steps;
            recoveries.earliest_image = earliest_image;
        }
    }

    /// Destroys and recovers the quorum if that is due. Otherwise it sometimes lets clients and the operator act.
    pub(crate) fn recovery_turn(&mut self) {
        let steps = self.counts.steps;
        let Some(recoveries) = &mut self.recoveries else {
            return;
        };

        if recoveries.due_steps.pop_if(|due| *due <= steps).is_some() {
            self.destroy_and_recover();
        } else if self.made_progress && self.rng.random_bool(0.01) {
            self.allocate_producer_ids();
            self.accept_losses();
        }
    }

    fn allocate_producer_ids(&mut self) {
        let outcome = self.apply_now(Command::AllocateProducerIds { count: 10 });
        if let Outcome::ProducerIds { first, count } = outcome
            && let Some(recoveries) = &mut self.recoveries
            && let Err(reason) = recoveries.numbers.on_producer_ids(first, count)
        {
            self.report_violation(None, reason);
        }
    }

    /// Checks that a new image reuses no index, epoch or ID (I20).
    pub(crate) fn check_numbers(&mut self, before: &MetadataImage, after: &MetadataImage) {
        if let Some(recoveries) = &mut self.recoveries
            && let Err(reason) = recoveries.numbers.on_image(before, after)
        {
            self.report_violation(None, reason);
        }
    }

    /// Runs `partition recover --accept-loss` for each partition that waits for a lost node, as an operator would. It
    /// does so only when all remaining nodes are active.
    pub(crate) fn accept_losses(&mut self) {
        let image = Arc::clone(self.quorum.latest());
        let mut nodes = self.nodes.iter();
        if self.recoveries.is_none()
            || !nodes.all(|(id, node)| node.is_lost || image.is_active(*id))
        {
            return;
        }

        for (id, registration) in image.partitions() {
            let is_lost = |node: &NodeId| self.node(*node).is_lost;
            let is_stuck = match &registration.election {
                Some(election) => election.awaited.iter().all(is_lost),
                None => registration.leader.is_none(),
            };
            if is_stuck && !registration.nodes().all(|node| is_lost(&node)) {
                self.apply_now(Command::RecoverPartition { partition: *id });
            }
        }
    }

    fn destroy_and_recover(&mut self) {
        let mut others: Vec<NodeId> = self.node_ids();
        others.retain(|node| !self.node(*node).is_lost);
        let voters = others.iter().filter(|node| node.get() <= VOTER_COUNT);
        let voters: Vec<NodeId> = voters.copied().collect();
        let survivor = *voters.choose(&mut self.rng).expect("a voter has survived");
        others.retain(|node| *node != survivor);
        others.shuffle(&mut self.rng);
        let lost_count = [0, 1, 1, 2, 2][self.rng.random_range(0..5)];
        let mut survivors = others.split_off(lost_count.min(others.len()));
        survivors.push(survivor);

        // The operator may overlook a lost node, or declare a node lost that later returns.
        let mut declared_lost = BTreeSet::new();
        for node in self.node_ids() {
            let is_mistaken = node != survivor && self.rng.random_bool(0.1);
            if survivors.contains(&node) == is_mistaken {
                declared_lost.insert(node);
            }
        }

        if self.rng.random_bool(0.3) {
            self.strand_leader();
        }

        self.stop_all_nodes();
        let image = self.recovered_image(survivor, &declared_lost);
        for node in &survivors {
            self.join(*node, &image);
        }

        let awaited = survivors
            .iter()
            .filter(|node| !declared_lost.contains(node));
        self.start_new_quorum(image, &awaited.copied().collect());
    }

    /// Stops a leader that has unreplicated records, and waits until its successor has acknowledged others in their place.
    /// The outdated log is then often the longest one.
    fn strand_leader(&mut self) {
        let image = Arc::clone(self.quorum.latest());
        let mut partitions = image.partitions().iter();
        let Some((id, leader)) =
            partitions.find_map(|(id, registration)| Some((*id, registration.leader?)))
        else {
            return;
        };

        let until = self.now + ms(25);
        self.network.add(BlockRule {
            from: Some(leader),
            to: None,
            traffic: Some(Traffic::Replication),
            until: until + ms(1),
        });
        self.run_until(until);
        self.node_mut(leader).is_lost = true;
        self.kill(leader);

        let acked_count =
            |world: &Self| world.partitions.get(&id).map(|monitor| monitor.acked.len());
        let old_count = acked_count(self);
        let end = self.now + ms(200);
        while acked_count(self) == old_count && self.run_next_event(end) {}
    }

    /// Stops every node and marks it as lost. [`Self::join`] revives the survivors.
    fn stop_all_nodes(&mut self) {
        note!(self, None, "the quorum is destroyed");
        for node in self.node_ids() {
            self.node_mut(node).is_lost = true;
            self.kill(node);
        }

        if self.groups.is_some() {
            let steps = self.counts.steps;
            self.run_until(self.now + OUTAGE_WITH_GROUPS);
            // The clients' retries during the outage must not use up the run.
            self.counts.steps = steps;
        }
        self.events
            .retain(|event| !matches!(event, SimEvent::ProposalArrives(_)));
    }

    /// Runs `recover --new-quorum` on one of the recent images.
    fn recovered_image(
        &mut self,
        survivor: NodeId,
        declared_lost: &BTreeSet<NodeId>,
    ) -> MetadataImage {
        let earliest = self
            .recoveries
            .as_ref()
            .map_or(0, |recoveries| recoveries.earliest_image);
        let max_lost_entries = [0, 3, 15, 60, 1_000][self.rng.random_range(0..5)];
        let latest = self.quorum.index();
        let position = latest.saturating_sub(self.rng.random_range(0..=max_lost_entries));
        let old = Arc::clone(&self.quorum.images[position.max(earliest)]);
        note!(
            self,
            None,
            "node {survivor} recovers from entry {}; lost nodes: {declared_lost:?}",
            old.applied().index
        );

        let recovery = Recovery {
            cluster_id: ClusterId::from_bytes(self.rng.random()),
            survivor,
            lost: declared_lost.clone(),
            seen_index: self.node(survivor).seen,
            other_former_ids: Vec::new(),
            time: Timestamp::from_millis(self.now.as_millis() as i64),
            key: Secret::new("key"),
        };

        let image = old.recover(&recovery).expect("the recovery is valid");
        self.recover_transactions(&old, &image);
        image
    }

    /// Runs `recover --join` on a stopped node, and starts it a little later.
    fn join(&mut self, node: NodeId, image: &MetadataImage) {
        let former = image.former_clusters().last().expect("it was recovered");
        let state = self.node_mut(node);
        state.is_lost = false;
        // A backup of the disk would belong to the former cluster.
        state.backup = None;
        state.disk.revive();
        state.disk.fail_syncs(0);

        let keeps_log = |id: &TopicPartition| image.keeps_log(former, node, id);
        let moved =
            set_aside_logs(&state.disk, former.cluster_id, keeps_log).expect("the disk works");
        note!(self, None, "node {node} joins, and sets aside {moved:?}");
        self.start_later(node);
    }

    /// Makes `image` the new quorum's first image, and tells the checkers what the lost entries have undone.
    fn start_new_quorum(&mut self, image: MetadataImage, survivors: &BTreeSet<NodeId>) {
        self.counts.recoveries += 1;
        self.restore_topics(&image);
        if let Some(groups) = &mut self.groups {
            groups.offsets.on_recovery();
        }
        if let Some(oracle) = &mut self.schemas {
            self.counts.schemas.lost_keys += oracle.on_recovery(image.schemas());
        }

        self.quorum.election = Election {
            term: image.applied().term,
            leader: None,
        };
        self.publish(image);
        self.quorum.first_image = self.quorum.index();
        if let Some(recoveries) = &mut self.recoveries {
            recoveries.earliest_image = self.quorum.first_image;
        }

        self.await_elections(survivors);
        self.schedule_election();
    }

    /// Drops the topics that lost entries have created, and brings back those that they have deleted.
    fn restore_topics(&mut self, image: &MetadataImage) {
        let Some(recoveries) = &mut self.recoveries else {
            return;
        };
        self.topics.append(&mut recoveries.deleted_topics);
        self.topics.retain(|topic| image.topic(topic.id).is_some());

        for (id, mut monitor) in std::mem::take(&mut recoveries.deleted_monitors) {
            if image.partition(&id).is_some() {
                monitor.replicas.clear();
                monitor.may_have_unreported_loss = true;
                // Its replicas may have compacted records that were appended while nobody observed them.
                if monitor.compacts {
                    monitor.originals = None;
                    monitor.checkers.clear();
                }
                self.partitions.insert(id, monitor);
                self.add_producers(id, Load::Light);
            }
        }
    }
}
