//! Determines when the metadata image may forget aborted transactions (TX-11).
//!
//! A leader needs the outcome of a transaction until its marker is committed. In a busy log there is always an
//! uncommitted marker, so the check has two steps. The node first records where the markers end as of one image. Once
//! the high watermarks have passed those offsets, it reports that image's index to the quorum as *settled*: the node no
//! longer needs the outcomes that the image shows.

use quorate_log::Dir;
use quorate_metadata::{Command, MetadataImage, TransactionStatus};
use quorate_types::{NodeId, Offset, RaftIndex, TopicPartition};

use crate::replica::Replica;

/// The uncommitted markers in the logs that a node leads, as of one image.
#[derive(Debug)]
pub struct Settlement {
    me: NodeId,
    applied: RaftIndex,
    /// The partitions whose last marker was not yet committed, each with the end offset of that marker.
    waiting: Vec<(TopicPartition, Offset)>,
}

impl Settlement {
    /// Records where the markers end. Returns `None` if this node does not yet lead a partition that the image assigns
    /// to it, or has not yet appended all its markers. Takes time proportional to the number of partitions.
    pub fn begin<'a, D: Dir>(
        me: NodeId,
        image: &MetadataImage,
        replica_of: impl Fn(&TopicPartition) -> Option<&'a Replica<D>>,
    ) -> Option<Self> {
        let transactions = image.transactions();
        let mut waiting = Vec::new();

        for (id, registration) in image.partitions().iter() {
            if registration.leader != Some(me) {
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
            me,
            applied: image.applied().index,
            waiting,
        })
    }

    /// Returns the report to propose, if all recorded markers are now committed. The quorum rejects the report if a
    /// leader has changed in the meantime.
    pub fn finish<'a, D: Dir>(
        self,
        replica_of: impl Fn(&TopicPartition) -> Option<&'a Replica<D>>,
    ) -> Option<Command> {
        let all_committed = self.waiting.iter().all(|(id, end)| {
            replica_of(id).is_some_and(|replica| replica.log().high_watermark() >= *end)
        });
        all_committed.then_some(Command::ReportSettledIndex {
            node: self.me,
            settled_index: self.applied,
        })
    }
}
