//! Finds out up to which entry of the metadata log the logs that a node leads need no outcome of a transaction any more
//! (TX-11). In a busy log the last marker is never committed, so the node notes where the markers end, and reports when the
//! high watermarks have passed these offsets.

use quorate_log::Dir;
use quorate_metadata::{Command, MetadataImage, TransactionStatus};
use quorate_types::{NodeId, Offset, RaftIndex, TopicPartition};

use crate::replica::Replica;

/// The markers of a node's leaders as of one image.
#[derive(Debug)]
pub struct Settlement {
    me: NodeId,
    applied: RaftIndex,
    /// The partitions whose last marker was not committed then, with its end.
    waiting: Vec<(TopicPartition, Offset)>,
}

impl Settlement {
    /// `None` if a partition that the image gives this node does not have its markers yet. Takes time in proportion to the
    /// number of partitions.
    pub fn begin<'a, D: Dir>(
        me: NodeId,
        image: &MetadataImage,
        replica_of: impl Fn(&TopicPartition) -> Option<&'a Replica<D>>,
    ) -> Option<Self> {
        let mut waiting = Vec::new();
        let partitions = image.partitions().iter();
        for (id, registration) in partitions.filter(|(_, it)| it.leader == Some(me)) {
            let replica = replica_of(id)?;
            replica
                .read_view()
                .check_leading(Some(registration.leader_epoch))
                .ok()?;
            let (log, transactions) = (replica.log(), image.transactions());
            let mut open = log.producers().open_transactions();
            open.all(|it| transactions.status(it.key) == TransactionStatus::Open)
                .then_some(())?;
            let end = log.producers().markers_end();
            waiting.extend((end > log.high_watermark()).then_some((*id, end)));
        }
        let applied = image.applied().index;
        Some(Self {
            me,
            applied,
            waiting,
        })
    }

    /// The report to propose, if all markers are committed by now. The quorum refuses it if a leader has changed meanwhile.
    pub fn finish<'a, D: Dir>(
        self,
        replica_of: impl Fn(&TopicPartition) -> Option<&'a Replica<D>>,
    ) -> Option<Command> {
        let is_committed = |(id, end): &(TopicPartition, Offset)| {
            replica_of(id).is_some_and(|replica| replica.log().high_watermark() >= *end)
        };
        let (node, settled) = (self.me, self.applied);
        self.waiting
            .iter()
            .all(is_committed)
            .then_some(Command::NoteSettled { node, settled })
    }
}
