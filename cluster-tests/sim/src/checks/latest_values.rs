//! I23: a consumer that reads a compacted partition on, over changes of leaders, ends with the same values as one that
//! begins now. So would one that read another in-sync replica, since that may be the next leader.
//!
//! A consumer that misses tombstones, because it took longer than `delete.retention.ms`, must start over. Consumers don't
//! ask former leaders or followers that have left the ISR here: neither stays unaware of that for as long as the setting.

use quorate_replication::{Replica, Status};
use quorate_types::{NodeId, TopicPartition};

use crate::checks::compacted_reader::LatestValues;
use crate::environment::disk::NodeDisk;
use crate::world::World;

const NAME: &str = "I23 a consumer ends with the last values";

/// The most bytes that a consumer reads at a time.
const AT_A_TIME: usize = 500;

/// Whether a leader knows how far its log is committed (R10). Until then, former leaders may have compacted more: records
/// that replace others can lie above its high watermark.
fn knows_committed(leader: &Replica<NodeDisk>) -> bool {
    leader.read_view().latest().is_ok()
}

impl World {
    /// The current leader of a compacted partition, and the tombstone horizon.
    fn leader_of_compacted(&self, id: TopicPartition) -> Option<(&Replica<NodeDisk>, u64)> {
        let registration = self.quorum.latest().partition(&id)?;
        let process = self.process(registration.leader?)?;
        let core = &process.replicas.get(&id)?.core;
        let leads = matches!(core.status(), Status::Leader { epoch, .. } if epoch == registration.leader_epoch);
        leads.then_some((core, registration.tombstone_horizon.get()))
    }

    /// A consumer of a compacted partition reads some records, if this node leads it or serves as a follower of its leader.
    pub(crate) fn read_latest_values(&mut self, id: TopicPartition, node: NodeId) {
        let monitor = self.partitions.get_mut(&id);
        let Some(kept) = monitor.and_then(|known| known.latest_values.as_mut()) else {
            return;
        };
        let mut values = std::mem::take(kept);
        if let Some((leader, horizon)) = self.leader_of_compacted(id)
            && let Some(hosted) = self.process(node).and_then(|it| it.replicas.get(&id))
        {
            let view = hosted.core.read_view();
            let registration = self.quorum.latest().partition(&id);
            let is_in_sync = registration.is_some_and(|partition| partition.isr.contains(&node));
            let serves = view.leading.is_some() || (view.serves_as_follower && is_in_sync);
            if serves && view.leader_epoch == leader.read_view().leader_epoch {
                values.read(&hosted.core, horizon, view.high_watermark.get(), AT_A_TIME);
            }
        }
        if let Some(monitor) = self.partitions.get_mut(&id) {
            monitor.latest_values = Some(values);
        }
    }

    /// What a replica has of the committed records.
    fn values_of(
        &self,
        id: TopicPartition,
        node: NodeId,
        horizon: u64,
        end: u64,
    ) -> Option<LatestValues> {
        let state = self.nodes.get(&node)?;
        let replica = state.process.as_ref()?.replicas.get(&id)?;
        let all = || LatestValues::all(&replica.core, horizon, end);
        (replica.core.log().log_end().get() >= end).then(|| state.disk.without_bit_rot(all))
    }

    /// Compares the last values of the in-sync replicas of a compacted partition.
    pub(crate) fn check_replicas_values(&mut self, id: TopicPartition) {
        let Some((core, horizon)) = self.leader_of_compacted(id) else {
            return;
        };
        if !knows_committed(core) {
            return;
        }
        let Some(registration) = self.quorum.latest().partition(&id) else {
            return;
        };
        let each = registration.isr.iter().filter_map(|node| {
            let replica = self.process(*node)?.replicas.get(&id)?;
            let log = replica.core.log();
            let compared_end = log.reader().compacted().compared_end.min(log.log_end());
            Some((*node, log.high_watermark().max(compared_end).get()))
        });
        let replicas: Vec<_> = each.collect();
        // A new leader may not know yet how much is committed, and a restarted replica may have known more.
        let highest = replicas.iter().map(|(_, committed)| *committed).max();
        let end = highest.unwrap_or_default();
        let leader = registration
            .leader
            .and_then(|leader| self.values_of(id, leader, horizon, end));
        let Some(stored) = leader else {
            return;
        };
        let violation = replicas.into_iter().find_map(|(node, _)| {
            let replica = self.values_of(id, node, horizon, end)?;
            replica
                .differs(&stored)
                .map(|how| format!("replica {node}: {how}"))
        });
        if let Some(how) = violation {
            self.report_violation(Some(id), format!("{NAME}: {how}"));
        }
    }

    /// At the end of a run, compares what each consumer has with what the leader has now, and the replicas with each other.
    pub(crate) fn check_latest_values(&mut self) {
        let ids: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        for id in ids {
            let monitor = self.partitions.get_mut(&id);
            let Some(mut reader) = monitor.and_then(|known| known.latest_values.take()) else {
                continue;
            };
            let Some((core, horizon)) = self.leader_of_compacted(id) else {
                continue;
            };
            let high_watermark = core.log().high_watermark().get();
            while reader.read(core, horizon, high_watermark, usize::MAX) {}
            if knows_committed(core) {
                let stored = LatestValues::all(core, horizon, high_watermark);
                if let Some(how) = reader.differs(&stored) {
                    return self.report_violation(Some(id), format!("{NAME}: a consumer: {how}"));
                }
            }
            self.check_replicas_values(id);
        }
    }
}
