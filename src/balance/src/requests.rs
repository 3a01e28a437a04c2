//! Support for operators' requests: choosing the brokers for a new replication factor (OPS-19), and checking that manual
//! moves fit on the disks.

use quorate_metadata::{MetadataImage, MoveReason, Refusal, ReplicaChange};
use quorate_types::words::counted;
use quorate_types::{ByteSize, ErrorCode, TopicId};

use crate::layout::{BYTES, Layout, dot};
use crate::loads::Loads;

/// Returns the changes that give each partition of a topic `factor` replicas.
///
/// # Errors
/// `INVALID_REPLICATION_FACTOR` if there are too few brokers, or too few that can currently accept a replica.
pub fn with_factor(
    image: &MetadataImage,
    loads: &Loads,
    topic: TopicId,
    factor: usize,
) -> Result<Vec<ReplicaChange>, Refusal> {
    let refuse = |message| Refusal {
        code: ErrorCode::InvalidReplicationFactor,
        message,
    };

    let count = image
        .brokers()
        .values()
        .filter(|broker| broker.mark.stays())
        .count();
    if !(1..=count).contains(&factor) {
        let brokers = counted(count as u64, "node", "nodes");
        let choice = match count {
            1 => "1".to_owned(),
            _ => format!("a value from 1 to {count}"),
        };
        return Err(refuse(format!(
            "replication factor {factor} is not possible with {brokers}; choose {choice}"
        )));
    }

    let mut layout = Layout::new(image, loads);
    for partition_index in 0..layout.partitions.len() {
        let partition = &layout.partitions[partition_index];
        let mut target = partition.target.clone();
        if partition.id.topic_id != topic || target.len() == factor {
            continue;
        }

        while target.len() > factor {
            target.remove(layout.least_needed(partition_index, &target));
        }
        while target.len() < factor {
            target.push(layout.best_broker(partition_index, &target).ok_or_else(|| {
                refuse(format!(
                    "no node can accept another replica of partition {} because the other nodes are down or \
                     lack disk space",
                    partition.id.partition
                ))
            })?);
        }
        layout.set_target(partition_index, target, MoveReason::Requested);
    }
    Ok(layout.changes)
}

/// Checks that the new replicas of each change fit on their disks, in addition to those of the moves in progress and of the
/// earlier changes. Returns one entry per change, which is `None` if it fits. A broker that has not reported its disk is
/// assumed to have enough space.
pub fn check_room(
    image: &MetadataImage,
    loads: &Loads,
    changes: &[ReplicaChange],
) -> Vec<Option<Refusal>> {
    let mut layout = Layout::new(image, loads);
    let check = |change: &ReplicaChange| {
        let partitions = &layout.partitions;
        let partition_index = partitions
            .binary_search_by_key(&change.partition, |partition| partition.id)
            .ok()?;
        let target = layout.indexes_of(image.check_change(change).ok()?.into_iter());
        let registration = partitions[partition_index].registration;
        let bytes = partitions[partition_index].amounts[BYTES] as u64;

        for planned in target.iter().map(|member| &layout.brokers[*member]) {
            let node = planned.broker.node;
            if let Some(available) = planned.available_bytes()
                && available < bytes
                && !registration.has_replica(node)
            {
                let free = ByteSize(available);
                let size = ByteSize(bytes);
                return Some(Refusal {
                    code: ErrorCode::InvalidReplicaAssignment,
                    message: format!(
                        "node {node} has only {free} free for copies, but the partition needs {size}"
                    ),
                });
            }
        }

        layout.set_target(partition_index, target, MoveReason::Requested);
        None
    };
    changes.iter().map(check).collect()
}

impl Layout<'_> {
    /// Returns the index in `target` of the replica to remove. In order of importance, it prefers a replica that is draining
    /// or out of sync, that shares a rack, that is not the preferred leader, and that is on the most loaded broker.
    fn least_needed(&self, partition_index: usize, target: &[usize]) -> usize {
        let partition = &self.partitions[partition_index];
        let weights = self.relative_to_mean(partition.amounts);

        let candidates = target.iter().enumerate().map(|(position, member)| {
            let broker = self.brokers[*member].broker;
            let is_healthy =
                broker.takes_replicas() && partition.registration.isr.contains(&broker.node);
            let rank = (!is_healthy, self.shares_rack(*member, target), position > 0);
            let load = dot(self.deviations(*member), weights);
            (rank, load, position)
        });

        let worst = candidates.max_by(|(rank_a, load_a, _), (rank_b, load_b, _)| {
            rank_a.cmp(rank_b).then(load_a.total_cmp(load_b))
        });
        worst.map_or(0, |(.., position)| position)
    }
}
