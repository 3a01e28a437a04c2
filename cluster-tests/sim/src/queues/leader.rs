//! What a node has in memory while it believes that it leads the queue's partition.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_group::{
    AcknowledgeTicket, DiscardCause, LeaderLog, QueueRecord, SharePartition, WorkerSession,
};
use quorate_metadata::{CommittedPosition, DeadCause, QueueUpdate};
use quorate_types::{LeaderEpoch, Offset, Timestamp, TransactionKey};

use crate::queues::metadata::{PARTITION, QueueImage, group};
use crate::queues::oracle::{LoggedRecord, QueueOracle};

/// The guarantee that a worker gets once its acknowledgment is stored.
pub(super) enum Promise {
    Accepted,
    NotBefore(Timestamp),
}

/// A transaction that has written the dead letters of some records.
#[derive(Clone)]
pub(super) struct DeadLetters {
    pub(super) key: TransactionKey,
    pub(super) offsets: Vec<Offset>,
    /// The update that it commits with, once it has one.
    pub(super) update: Option<QueueUpdate>,
}

pub(super) struct QueueLeader {
    pub(super) epoch: LeaderEpoch,
    pub(super) queue: SharePartition,
    pub(super) high_watermark: usize,
    /// The session to which each offset was last delivered.
    pub(super) holders: BTreeMap<Offset, WorkerSession>,
    /// The offsets whose last delivery was made alone, or was released.
    pub(super) blamable: BTreeSet<Offset>,
    /// By record ID.
    pub(super) unanswered: Vec<(AcknowledgeTicket, u64, Promise)>,
    pub(super) dead_letters: Option<DeadLetters>,
}

impl QueueLeader {
    pub(super) fn load(
        image: &QueueImage,
        log: &[LoggedRecord],
        high_watermark: usize,
        reset: CommittedPosition,
    ) -> Self {
        let end_of_epoch =
            |epoch| Offset::new(log.partition_point(|record| record.epoch <= epoch) as u64);
        let leader_log = LeaderLog {
            partition: PARTITION,
            leader_epoch: image.leader_epoch,
            bounds: Offset::ZERO..Offset::new(log.len() as u64),
            end_of_epoch: &end_of_epoch,
        };
        Self {
            epoch: image.leader_epoch,
            queue: SharePartition::load(group(), image.committed.as_ref(), reset, &leader_log),
            high_watermark,
            holders: BTreeMap::new(),
            blamable: BTreeSet::new(),
            unanswered: Vec::new(),
            dead_letters: None,
        }
    }

    pub(super) fn abandon_dead_letters(&mut self) {
        self.dead_letters = None;
        self.queue.abandon_dead_letters();
    }

    /// Reads at most `count` offsets. Returns the range that it covers, and the records in it.
    pub(super) fn read(
        &self,
        log: &[LoggedRecord],
        removed: &BTreeSet<u64>,
        from: Offset,
        count: usize,
    ) -> (Range<Offset>, Vec<QueueRecord>) {
        let start = from.get() as usize;
        let end = (start + count).min(self.high_watermark).max(start);
        let records = (start..end).filter_map(|offset| {
            let record = &log[offset];
            (!record.is_aborted && !removed.contains(&record.id)).then(|| QueueRecord {
                offset: Offset::new(offset as u64),
                key: record.key_hash(),
                deliver_at: record.deliver_at,
            })
        });
        (from..Offset::new(end as u64), records.collect())
    }

    /// Tells the oracle which records were given up, and which acknowledgments are answered.
    pub(super) fn report(
        &mut self,
        log: &[LoggedRecord],
        oracle: &mut QueueOracle,
        has_dead_letters: bool,
    ) {
        for (offset, cause) in self.queue.take_discarded() {
            if cause == DiscardCause::GivenUp(DeadCause::DeliveryLimit)
                && !self.blamable.contains(&offset)
            {
                oracle.wrongly_given_up = Some(offset);
            }
            if cause != DiscardCause::Deleted && !has_dead_letters {
                oracle.finished.insert(log[offset.get() as usize].id);
            }
        }

        let queue = &self.queue;
        for (_, id, promise) in self
            .unanswered
            .extract_if(.., |(ticket, ..)| queue.is_stored(*ticket))
        {
            match promise {
                Promise::Accepted => drop(oracle.answered_acceptances.insert(id)),
                Promise::NotBefore(time) => drop(oracle.backoff_ends.insert(id, time)),
            }
        }
    }
}
