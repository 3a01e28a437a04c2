//! What the planner does for people: it chooses the brokers for another replication factor (OPS-19), and checks that their
//! moves fit on the disks.

use quorate_metadata::{MetadataImage, MoveReason, Refusal, ReplicaChange};
use quorate_types::words::counted;
use quorate_types::{ByteSize, ErrorCode, TopicId};

use crate::layout::{BYTES, Layout, dot};
use crate::loads::Loads;

/// The changes that give each partition of a topic `factor` replicas.
///
/// # Errors
/// `INVALID_REPLICATION_FACTOR` if there are too few brokers, or too few that can take a replica now.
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
        .filter(|it| it.mark.stays())
        .count();
    if !(1..=count).contains(&factor) {
        let brokers = counted(count as u64, "node", "nodes");
        return Err(refuse(format!(
            "replication factor {factor} is not possible with {brokers}; choose a value from 1 to {count}"
        )));
    }
    let mut layout = Layout::new(image, loads);
    for number in 0..layout.partitions.len() {
        let partition = &layout.partitions[number];
        let mut target = partition.target.clone();
        if partition.id.topic_id != topic || target.len() == factor {
            continue;
        }
        while target.len() > factor {
            target.remove(layout.least_needed(number, &target));
        }
        while target.len() < factor {
            target.push(layout.best_broker(number, &target).ok_or_else(|| {
                refuse(format!(
                    "no node can accept another replica of partition {} because the other nodes are down or \
                     lack disk space",
                    partition.id.partition
                ))
            })?);
        }
        layout.set_target(number, target, MoveReason::Asked);
    }
    Ok(layout.changes)
}

/// For each change, why its new replicas do not fit beside those of the moves under way and of the changes before it. Brokers
/// without a report count as having room.
pub fn check_room(
    image: &MetadataImage,
    loads: &Loads,
    changes: &[ReplicaChange],
) -> Vec<Option<Refusal>> {
    let mut layout = Layout::new(image, loads);
    let check = |change: &ReplicaChange| {
        let partitions = &layout.partitions;
        let found = partitions.binary_search_by_key(&change.partition, |it| it.id);
        let number = found.ok()?;
        let target = layout.places_of(image.check_change(change).ok()?.into_iter());
        let (registration, needed) = (
            partitions[number].registration,
            partitions[number].amounts[BYTES] as u64,
        );
        for planned in target.iter().map(|at| &layout.brokers[*at]) {
            let node = planned.broker.node;
            let too_little = planned.room().filter(|room| *room < needed);
            if let Some(room) = too_little.filter(|_| !registration.has_replica(node)) {
                let (free, size) = (ByteSize(room), ByteSize(needed));
                return Some(Refusal {
                    code: ErrorCode::InvalidReplicaAssignment,
                    message: format!(
                        "node {node} has only {free} free for copies, but the partition needs {size}"
                    ),
                });
            }
        }
        layout.set_target(number, target, MoveReason::Asked);
        None
    };
    changes.iter().map(check).collect()
}

impl Layout<'_> {
    /// The place of the replica to give up: one that drains or is out of sync, shares a rack, is not the preferred leader,
    /// and has the most loaded broker, in this order.
    fn least_needed(&self, number: usize, target: &[usize]) -> usize {
        let partition = &self.partitions[number];
        let weights = self.relative(partition.amounts);
        let ranked = target.iter().enumerate().map(|(place, at)| {
            let broker = self.brokers[*at].broker;
            let is_well =
                broker.takes_replicas() && partition.registration.isr.contains(&broker.node);
            let rank = (!is_well, self.shares_rack(*at, target), place > 0);
            (rank, dot(self.deviations(*at), weights), place)
        });
        let worst = ranked.max_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        worst.map_or(0, |(.., place)| place)
    }
}
