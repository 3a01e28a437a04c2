//! Consumers that read from followers (OPS-44). They ask any replica that does not lead, whether it is in sync or not, and
//! the production code decides what they may read. They only observe: a run is the same with and without them.

use quorate_replication::FetchPosition;
use quorate_types::{NodeId, TopicPartition};
use rand::seq::IndexedRandom;

use crate::checks::observation::{ConsumerRead, StepEvent};
use crate::workload::consume::MAX_READ_BYTES;
use crate::world::World;

impl World {
    /// Reads from each replica that does not lead: where the partition's consumer is now, and where it was earlier.
    pub(crate) fn read_from_followers(&mut self, id: TopicPartition) {
        let Some(monitor) = self.partitions.get(&id) else {
            return;
        };
        let replicas = monitor.replicas.iter();
        let followers = replicas.filter(|(_, replica)| replica.leading_epoch().is_none());
        let nodes: Vec<NodeId> = followers.map(|(node, _)| *node).collect();

        let earlier = monitor.read_positions.choose(&mut self.follower_reads_rng);
        let positions = [monitor.reader, earlier.copied().unwrap_or_default()];
        // Only Kafka clients read from followers, and some of them send no leader epoch.
        let positions = positions.map(|position| FetchPosition {
            current_epoch: None,
            skip_data_loss_check: true,
            ..position
        });

        for node in nodes {
            self.read_latest_values(id, node);
            self.read_transactions(id, node);
            for position in positions {
                if let Some(read) = self.follower_read(node, id, position) {
                    self.counts.follower_reads += 1;
                    self.check_partition(id, None, StepEvent::RecordsConsumed(read));
                }
            }
        }
    }

    /// Reads from a replica as a follower. Returns `None` if it serves no records.
    fn follower_read(
        &self,
        node: NodeId,
        id: TopicPartition,
        position: FetchPosition,
    ) -> Option<ConsumerRead> {
        let replica = self.published(node, id)?;
        let view = replica.view;
        let end = view
            .next_follower_read(&position, || &replica.history)
            .ok()?;
        let slice = replica
            .reader
            .read(position.offset, end, MAX_READ_BYTES)
            .ok()?;
        view.check_not_truncated(&replica.reader).ok()?;

        (slice.to > position.offset).then(|| ConsumerRead {
            node,
            position,
            end: slice.to.get(),
            // Kafka clients are not told of lost ranges.
            losses: Vec::new(),
        })
    }
}
