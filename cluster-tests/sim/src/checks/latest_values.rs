//! I23: a consumer that keeps reading a compacted partition across leader changes ends up with the same values as one
//! that starts now. So would one that read another in-sync replica, because that may be the next leader.
//!
//! A consumer that misses tombstones, because it took longer than `delete.retention.ms`, must start over. Consumers
//! here do not ask former leaders, or followers that have left the ISR, because neither stays unaware of its removal
//! for that long.

use quorate_replication::{Replica, Status};
use quorate_types::{NodeId, TopicPartition};

use crate::checks::compacted_reader::LatestValues;
use crate::environment::disk::NodeDisk;
use crate::world::World;

const NAME: &str = "I23 consumers end up with the latest values";

/// The maximum number of bytes in one read.
const MAX_READ_BYTES: usize = 500;

/// Whether a leader knows how far its log is committed (R10). Until then, former leaders may have compacted more: records
/// that replace others can lie above its high watermark.
fn knows_committed_end(leader: &Replica<NodeDisk>) -> bool {
    leader.read_view().latest().is_ok()
}

impl World {
    /// The current leader of a compacted partition, and the tombstone horizon.
    fn leader_of_compacted(&self, id: TopicPartition) -> Option<(&Replica<NodeDisk>, u64)> {
        let registration = self.quorum.latest().partition(&id)?;
        let replica = self.replica(registration.leader?, id)?;
        let is_leader = matches!(replica.status(), Status::Leader { epoch, .. } if epoch == registration.leader_epoch);
        is_leader.then_some((replica, registration.tombstone_horizon.get()))
    }

    /// Lets the consumer of a compacted partition read some records, if this node leads it or serves as its leader's
    /// follower.
    pub(crate) fn read_latest_values(&mut self, id: TopicPartition, node: NodeId) {
        let monitor = self.partitions.get_mut(&id);
        let Some(latest_values) = monitor.and_then(|monitor| monitor.latest_values.as_mut()) else {
            return;
        };

        let mut values = std::mem::take(latest_values);
        if let Some((leader, horizon)) = self.leader_of_compacted(id)
            && let Some(replica) = self.replica(node, id)
        {
            let view = replica.read_view();
            let registration = self.quorum.latest().partition(&id);
            let is_in_sync = registration.is_some_and(|partition| partition.isr.contains(&node));
            let serves = view.leading.is_some() || (view.serves_as_follower && is_in_sync);
            if serves && view.leader_epoch == leader.read_view().leader_epoch {
                values.read(replica, horizon, view.high_watermark.get(), MAX_READ_BYTES);
            }
        }

        if let Some(monitor) = self.partitions.get_mut(&id) {
            monitor.latest_values = Some(values);
        }
    }

    /// The latest values in a replica's log below `end`. `None` if the log is shorter.
    fn values_of(
        &self,
        id: TopicPartition,
        node: NodeId,
        horizon: u64,
        end: u64,
    ) -> Option<LatestValues> {
        let state = self.nodes.get(&node)?;
        let replica = self.replica(node, id)?;
        let read_all = || LatestValues::read_all(replica, horizon, end);
        (replica.log().log_end().get() >= end).then(|| state.disk.without_bit_rot(read_all))
    }

    /// Compares the last values of the in-sync replicas of a compacted partition.
    pub(crate) fn check_replicas_values(&mut self, id: TopicPartition) {
        let Some((replica, horizon)) = self.leader_of_compacted(id) else {
            return;
        };
        if !knows_committed_end(replica) {
            return;
        }
        let Some(registration) = self.quorum.latest().partition(&id) else {
            return;
        };

        let replicas = registration.isr.iter().filter_map(|node| {
            let replica = self.replica(*node, id)?;
            let log = replica.log();
            let compared_end = log.reader().compacted().compared_end.min(log.log_end());
            Some((*node, log.high_watermark().max(compared_end).get()))
        });
        let replicas: Vec<_> = replicas.collect();

        // A new leader may not know yet how much is committed, and a restarted replica may have known more.
        let highest = replicas.iter().map(|(_, committed)| *committed).max();
        let end = highest.unwrap_or_default();
        let leader = registration
            .leader
            .and_then(|leader| self.values_of(id, leader, horizon, end));
        let Some(leader_values) = leader else {
            return;
        };

        let violation = replicas.into_iter().find_map(|(node, _)| {
            let replica = self.values_of(id, node, horizon, end)?;
            replica
                .difference_from(&leader_values)
                .map(|difference| format!("replica {node}: {difference}"))
        });
        if let Some(difference) = violation {
            self.report_violation(Some(id), format!("{NAME}: {difference}"));
        }
    }

    /// At the end of a run, compares what each consumer has with what the leader has now, and the replicas with each other.
    pub(crate) fn check_latest_values(&mut self) {
        let ids: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        for id in ids {
            let monitor = self.partitions.get_mut(&id);
            let Some(mut reader) = monitor.and_then(|monitor| monitor.latest_values.take()) else {
                continue;
            };
            let Some((replica, horizon)) = self.leader_of_compacted(id) else {
                continue;
            };

            let high_watermark = replica.log().high_watermark().get();
            while reader.read(replica, horizon, high_watermark, usize::MAX) {}
            if knows_committed_end(replica) {
                let leader_values = LatestValues::read_all(replica, horizon, high_watermark);
                if let Some(difference) = reader.difference_from(&leader_values) {
                    return self
                        .report_violation(Some(id), format!("{NAME}: a consumer: {difference}"));
                }
            }
            self.check_replicas_values(id);
        }
    }
}
