//! Runs the checkers of a partition after every step that touches it.
//!
//! The modules here collect what the checkers need to know. Most checkers themselves are in `invariants`.

pub(crate) mod compacted_reader;
mod conditional_appends;
mod final_answers;
mod idle_replicas;
mod latest_values;
pub(crate) mod monitor;
pub(crate) mod observation;
pub(crate) mod observed_batch;
mod original_batches;
mod steps;

use quorate_metadata::{Delta, MetadataImage};
use quorate_replication::Replica;
use quorate_types::{NodeId, TopicPartition};

use super::invariants::i27_retention_safety;
use super::trace::note;
use super::world::World;
use crate::environment::clock::true_time;
use crate::environment::disk::NodeDisk;
use monitor::{Compaction, PartitionMonitor};
use observation::{Observation, ObservedReplica, StepEvent, UnreportedLoss};

impl World {
    /// Updates and checks the partitions that an entry of the metadata log has changed.
    pub(super) fn on_committed(&mut self, old: &MetadataImage, new: &MetadataImage, delta: &Delta) {
        for id in &delta.deleted {
            let monitor = self.partitions.remove(id);
            if let (Some(recoveries), Some(monitor)) = (&mut self.recoveries, monitor) {
                recoveries.deleted_monitors.insert(*id, monitor);
            }
            self.end_producers(*id);
        }

        for id in &delta.partitions {
            let Some(registration) = new.partition(id) else {
                continue;
            };

            self.check_survivors(*id, registration);
            let topic = new.topic(id.topic_id);
            let compacts = match &self.setting_changes {
                Some(changes) => changes.may_compact,
                None => topic.is_some_and(|topic| topic.settings.cleanup.compacts),
            };
            let compaction = match (compacts, &self.transactions) {
                (false, _) => Compaction::Never,
                (true, None) if self.link.is_some() => Compaction::WithGaps,
                (true, None) => Compaction::WithoutTransactions,
                (true, Some(_)) => Compaction::WithTransactions,
            };

            let time_lag_ms = self.time_lag_ms();
            let entry = self.partitions.entry(*id);
            let monitor = entry.or_insert_with(|| PartitionMonitor::new(compaction));
            monitor.retention_safety.time_lag_ms = time_lag_ms;

            for topic in old.topic(id.topic_id).into_iter().chain(topic) {
                monitor
                    .retention_safety
                    .allow(&topic.settings, true_time(self.now));
            }

            monitor.page_cache = !registration.fsync_established;
            let may_lack_batches = monitor.may_lack_batches();
            let before = old.partition(id);
            if let Some(epoch) = registration.unclean_epoch
                && monitor.unclean.map(|unclean| unclean.epoch) < Some(epoch)
            {
                monitor.on_unclean_election(epoch);
                self.counts.unclean_elections += 1;
            }

            if before.is_some_and(|before| before.leader_epoch != registration.leader_epoch) {
                self.counts.elections += 1;
            }

            note!(
                self,
                Some(*id),
                "registration: {:?} copies {:?} leader {:?} epoch {} isr {:?} elr {:?} partition epoch {}{}",
                node_numbers(&registration.nodes().collect::<Vec<_>>()),
                node_numbers(&registration.incomplete),
                registration.leader.map(NodeId::get),
                registration.leader_epoch,
                node_numbers(&registration.isr),
                node_numbers(&registration.elr),
                registration.partition_epoch,
                if registration.fsync_established {
                    ", fsync established"
                } else {
                    ""
                }
            );

            self.check_remote_change(*id, old, new);
            if let Some(before) = before {
                self.check_copies(*id, before, registration);
                if registration.tombstone_horizon > before.tombstone_horizon {
                    self.on_horizon_raised(*id, registration);
                }
            }

            self.check_partition(*id, None, StepEvent::None);
            if may_lack_batches && self.transactions.is_none() {
                self.check_replicas_values(*id);
            }
        }
    }

    /// Observes a replica that has stepped, then checks its partition once for each pending event.
    fn observe_replica(&mut self, id: TopicPartition, node: NodeId, core: &Replica<NodeDisk>) {
        let Some(monitor) = self.partitions.get_mut(&id) else {
            self.step_events.clear();
            return;
        };

        let state = &self.nodes[&node];
        let Some(process) = &state.process else {
            return;
        };
        let Some(hosted) = process.replicas.get(&id) else {
            return;
        };

        // A failed journal can interrupt a truncation, which leaves the log unreadable until the node stops (J7).
        if process.disk.failure().is_some() && !core.log().is_usable() {
            return self.step_events.clear();
        }

        let entry = monitor.replicas.entry(node);
        let replica = entry.or_insert_with(|| ObservedReplica::new(hosted.number));
        let generation = replica.generation;
        // The quorum learns of the disk's losses only when the node registers (R9).
        let unreported = UnreportedLoss {
            cache: process.epoch.is_none() || state.has_failed_sync,
            damage: state.has_replaced_disk
                || process.damaged.iter().any(|damage| damage.partition == id),
        };

        let registration = self.quorum.latest().partition(&id);
        let horizon = registration.map_or(0, |registration| registration.tombstone_horizon.get());
        let originals = monitor
            .originals
            .as_mut()
            .map(|originals| (originals, horizon));
        replica.has_link_gaps = self.link.is_some();
        let observe = || replica.observe(core, hosted, unreported, &state.disk, originals);
        let result = state.disk.without_bit_rot(observe);
        let truncations = u64::from(replica.generation > generation);
        let positions = replica.log_end << 20 ^ replica.high_watermark << 10 ^ replica.flushed;
        monitor.highest_log_start = monitor.highest_log_start.max(replica.log_start);
        monitor.confirm_doubtful(node);
        self.counts.truncations += truncations;
        self.trace.mix(positions);

        if let Err(reason) = result {
            let message =
                format!("I22 compaction removes only obsolete records: node {node}: {reason}");
            self.report_violation(Some(id), message);
        }

        self.observe_remote_replica(id, node, core, truncations > 0);
        self.observe_mirror(id, node, core);
        self.check_retention_safety(id, node, core);
        let mut step_events = std::mem::take(&mut self.step_events);
        if step_events.is_empty() {
            self.check_partition(id, Some(node), StepEvent::None);
        }

        for event in step_events.drain(..) {
            self.check_partition(id, Some(node), event);
        }
        self.step_events = step_events;
    }

    /// Checks that a replica has removed only records that the topic's settings allow it to remove (I27).
    fn check_retention_safety(
        &mut self,
        id: TopicPartition,
        node: NodeId,
        replica: &Replica<NodeDisk>,
    ) {
        if self.setting_changes.is_none() && self.remote.is_none() {
            return;
        }

        let time_lag_ms = self.time_lag_ms();
        let state = &self.nodes[&node];
        let topic = self.quorum.latest().topic(id.topic_id);
        let (Some(topic), Some(monitor)) = (topic, self.partitions.get_mut(&id)) else {
            return;
        };

        let now = true_time(self.now);
        monitor.retention_safety.time_lag_ms = time_lag_ms;
        let check = || {
            monitor
                .retention_safety
                .check(node, replica, &topic.settings, now)
        };
        if let Err(reason) = state.disk.without_bit_rot(check) {
            self.report_violation(
                Some(id),
                format!("{}: {reason}", i27_retention_safety::NAME),
            );
        }
    }

    /// Runs every checker of a partition, and reports the first violation.
    pub(super) fn check_partition(
        &mut self,
        id: TopicPartition,
        stepped_node: Option<NodeId>,
        event: StepEvent,
    ) {
        let Some(monitor) = self.partitions.get_mut(&id) else {
            return;
        };

        let registration = self.quorum.latest().partition(&id);
        let observation = Observation {
            stepped_node,
            page_cache: monitor.page_cache,
            replicas: &monitor.replicas,
            registration: registration.map(|registration| &**registration),
            acked: &monitor.acked,
            acked_version: monitor.acked_version,
            unclean: monitor.unclean,
            event,
        };

        let mut violation = None;
        for checker in &mut monitor.checkers {
            if let Err(reason) = checker.check(&observation) {
                violation.get_or_insert_with(|| format!("{}: {reason}", checker.name()));
            }
        }

        if let Err(reason) = monitor.conditions.check(&observation) {
            violation.get_or_insert_with(|| format!("{}: {reason}", conditional_appends::NAME));
        }

        if let (Some(node), StepEvent::ProduceRefused(refusal)) = (stepped_node, observation.event)
        {
            monitor.acknowledge_end(node, refusal.end);
        }

        if let Some(message) = violation {
            self.report_violation(Some(id), message);
        }
    }
}

fn node_numbers(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.get()).collect()
}
