//! Determines when the metadata image may forget aborted transactions (TX-11).
//!
//! A leader needs the outcome of a transaction until its marker is committed. In a busy log there is always an
//! uncommitted marker, so the check has two steps. A replica loop first records where the markers end as of one image.
//! Once the high watermarks have passed those offsets, that image's index is *settled*: the loop no longer needs the
//! outcomes that the image shows. The node reports the lowest index of all its loops to the quorum.

use quorate_log::Dir;
use quorate_metadata::{MetadataImage, TransactionStatus};
use quorate_types::{Bug, Lanes, NodeId, Offset, RaftIndex, TopicPartition, is_injected};

use crate::copying::NodeCounters;
use crate::replica::Replica;

/// The uncommitted markers in the logs that a replica loop leads, as of one image.
#[derive(Debug)]
pub struct Settlement {
    applied: RaftIndex,
    /// The partitions whose last marker was not yet committed, each with the end offset of that marker.
    waiting: Vec<(TopicPartition, Offset)>,
}

impl Settlement {
    /// Records where the markers end. Returns `None` if the loop does not yet lead a partition that the image assigns
    /// to it, or has not yet appended all its markers. Takes time proportional to the number of partitions.
    pub fn begin<'a, D: Dir>(
        me: NodeId,
        lanes: Lanes,
        image: &MetadataImage,
        replica_of: impl Fn(&TopicPartition) -> Option<&'a Replica<D>>,
    ) -> Option<Self> {
        let transactions = image.transactions();
        let mut waiting = Vec::new();

        for (id, registration) in image.partitions().iter() {
            if registration.leader != Some(me) || !lanes.contains(id) {
                continue;
            }
            let replica = replica_of(id)?;
            replica
                .read_view()
                .check_leading(Some(registration.leader_epoch))
                .ok()?;

            let log = replica.log();
            let lacks_marker = log
                .producers()
                .open_transactions()
                .any(|transaction| transactions.status(transaction.key) != TransactionStatus::Open);
            if lacks_marker {
                return None;
            }

            let markers_end = log.producers().markers_end();
            if markers_end > log.high_watermark() {
                waiting.push((*id, markers_end));
            }
        }

        Some(Self {
            applied: image.applied().index,
            waiting,
        })
    }

    /// Returns the settled index, if all recorded markers are now committed.
    pub fn finish<'a, D: Dir>(
        self,
        replica_of: impl Fn(&TopicPartition) -> Option<&'a Replica<D>>,
    ) -> Option<RaftIndex> {
        let all_committed = self.waiting.iter().all(|(id, end)| {
            replica_of(id).is_some_and(|replica| replica.log().high_watermark() >= *end)
        });
        all_committed.then_some(self.applied)
    }
}

/// Records the index that a loop has settled. Once every loop has settled one since the node's last report, returns the
/// lowest for the next report. A loop that leads nothing counts too, because its image may not show its partitions yet.
pub(crate) fn index_to_report(
    counters: &NodeCounters,
    lanes: Lanes,
    settled_index: RaftIndex,
) -> Option<RaftIndex> {
    if is_injected(Bug::SettleByHighestLoop) {
        return Some(settled_index);
    }

    let mut indexes = counters.settled_indexes.lock();
    indexes.insert(lanes, settled_index);
    if indexes.len() < lanes.count().get() {
        return None;
    }
    std::mem::take(&mut *indexes).into_values().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_reports_the_lowest_index_once_all_its_loops_have_settled() {
        let counters = NodeCounters::new(1);
        let settle = |lanes: &str, index| {
            let report = index_to_report(&counters, lanes.parse().unwrap(), RaftIndex::new(index));
            report.map(RaftIndex::get)
        };

        assert_eq!(settle("0/2", 5), None);
        assert_eq!(settle("0/2", 7), None);
        assert_eq!(settle("1/2", 9), Some(7));
        assert_eq!(settle("0/2", 12), None);
        assert_eq!(settle("1/2", 10), Some(10));
    }
}
