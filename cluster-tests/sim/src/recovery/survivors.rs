//! I3 across a recovery (OPS-34): the first leader afterward has every acknowledged batch that a surviving replica has,
//! and every other one lies in the range that the election reports.
//!
//! Not verified: the two exceptions of OPS-34, replicas that cannot read their logs, and compacted partitions after an
//! earlier unclean election.

use std::collections::BTreeSet;

use quorate_metadata::{EventKind, MetadataImage, Registration};
use quorate_replication::Status;
use quorate_types::{LeaderEpoch, NodeId, TopicPartition};

use crate::checks::monitor::PartitionMonitor;
use crate::checks::observation::{AckedBatch, ObservedReplica};
use crate::world::World;

const NAME: &str = "I3 a recovery keeps the survivors' acknowledged records";

fn last_epoch(replica: &ObservedReplica) -> Option<LeaderEpoch> {
    let last = replica.batches.last();
    last.filter(|batch| batch.end > replica.client_log_start)
        .map(|batch| batch.epoch)
}

/// The start of the range that the election at `epoch` has reported, if that was an election by report.
fn reported_start(image: &MetadataImage, id: TopicPartition, epoch: LeaderEpoch) -> Option<u64> {
    let history = image.partition_history(&id);
    history.iter().find_map(|event| match event.kind {
        EventKind::RecordsInDoubt(event_epoch, from) if event_epoch == epoch => Some(from.get()),
        _ => None,
    })
}

impl World {
    /// Records, for each partition of the recovered image, the surviving replicas that its election must consider.
    pub(super) fn await_elections(&mut self, survivors: &BTreeSet<NodeId>) {
        let image = self.quorum.latest();
        let has_lost_node = self.nodes.values().any(|node| node.is_lost);

        for (id, monitor) in &mut self.partitions {
            let replicas = image
                .partition(id)
                .into_iter()
                .flat_map(|registration| registration.nodes());
            monitor.survivors = Some(replicas.filter(|node| survivors.contains(node)).collect());
            // The election determines again which replicas are complete.
            monitor.copies.clear();
            // The replicas' reports of losses (R7) may be gone with the lost entries or nodes.
            monitor.may_have_unreported_loss |= has_lost_node || monitor.unclean.is_some();
        }
    }

    /// Keeps the last observations of a registered process that has ended, because its reports still count.
    pub(crate) fn keep_stopped_replicas(&mut self, node: NodeId) {
        for monitor in self.partitions.values_mut() {
            monitor.stopped_replicas.remove(&node);
            let replica = monitor.replicas.remove(&node);
            monitor
                .stopped_replicas
                .extend(replica.map(|replica| (node, replica)));
        }
    }

    /// The log of the node's last registered process.
    fn reported_log<'a>(
        &self,
        monitor: &'a PartitionMonitor,
        node: NodeId,
    ) -> Option<&'a ObservedReplica> {
        let replica = match self.process(node) {
            Some(process) if process.epoch.is_some() => monitor.replicas.get(&node),
            _ => monitor.stopped_replicas.get(&node),
        };
        replica.filter(|replica| replica.status != Status::Damaged)
    }

    /// Checks a changed registration before its partition's monitor learns of the change.
    pub(crate) fn check_survivors(&mut self, id: TopicPartition, registration: &Registration) {
        let (Some(leader), Some(monitor)) = (registration.leader, self.partitions.get_mut(&id))
        else {
            return;
        };

        let survivors = monitor.survivors.take();
        let epoch = registration.leader_epoch;
        let is_new_unclean =
            registration.unclean_epoch > monitor.unclean.map(|election| election.epoch);
        if survivors.is_none() && !is_new_unclean {
            return;
        }

        let start = reported_start(self.quorum.latest(), id, epoch).unwrap_or(0);
        monitor.intact_end = monitor.intact_end.min(start);
        if let Some(survivors) = survivors
            && let Err(reason) = self.compare_logs(&self.partitions[&id], leader, &survivors, start)
        {
            self.report_violation(Some(id), format!("{NAME}: node {leader} {reason}"));
        }
    }

    fn compare_logs(
        &self,
        monitor: &PartitionMonitor,
        leader: NodeId,
        survivors: &BTreeSet<NodeId>,
        reported_start: u64,
    ) -> Result<(), String> {
        if monitor.may_lack_batches() {
            return Ok(());
        }
        let Some(elected) = self.reported_log(monitor, leader) else {
            return Ok(());
        };

        let elected_epoch = last_epoch(elected);
        let missed_unclean_election =
            elected_epoch < monitor.unclean.map(|election| election.epoch);

        for acked in monitor.acked.iter().filter(|acked| !elected.holds(acked)) {
            // The log may start inside a batch, whose first records were deleted and not lost.
            if acked.base.max(elected.client_log_start) < reported_start
                && acked.end > elected.client_log_start
                && !missed_unclean_election
            {
                return Err(format!(
                    "lacks {acked:?}, but the reported range starts at {reported_start}"
                ));
            }

            // A survivor with an older last epoch may lose the batch if a later leader has adopted it (OPS-34), or has
            // appended a retry of it that happens to have the same offset.
            let was_adopted = missed_unclean_election || elected_epoch <= Some(acked.epoch);
            let is_passed_over = |other: &ObservedReplica| {
                has_record_of(other, acked) && !(was_adopted && last_epoch(other) < elected_epoch)
            };
            let mut nodes = survivors.iter();
            let holder = nodes.find(|node| {
                self.reported_log(monitor, **node)
                    .is_some_and(is_passed_over)
            });
            if let Some(holder) = holder {
                return Err(format!("lacks {acked:?}, which node {holder} has"));
            }
        }
        Ok(())
    }
}

fn has_record_of(replica: &ObservedReplica, acked: &AckedBatch) -> bool {
    acked.end > replica.client_log_start && replica.holds(acked)
}
