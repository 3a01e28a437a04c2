//! Transaction markers: control batches that end a transaction in one partition (KIP-98, TX-5).
//!
//! A marker is Kafka's, with one record header more: the first offset of its transaction. So the aborted transactions of a
//! segment follow from its markers alone, whichever way the segment was written.

use std::collections::BTreeMap;

use quorate_types::{Compression, Offset, ProducerId, Sequence, Timestamp, TransactionKey};

use crate::batch::Batch;
use crate::builder::BatchBuilder;
use crate::header::{BatchHeader, Marker, ProducerTag};
use crate::record::RecordHeader;

impl Marker {
    /// The control batch that ends a transaction.
    pub fn to_batch(self, transaction: TransactionKey, time: Timestamp) -> Batch {
        let tag = ProducerTag::of(transaction, Sequence::ZERO);
        let mut builder = BatchBuilder::new(Compression::None).producer(tag);
        let first = self.first_offset.to_signed().to_be_bytes();
        let header = RecordHeader {
            key: "first-offset".into(),
            value: Some(first.to_vec().into()),
        };
        // The key has a version and the type. The value has a version and a coordinator epoch.
        let key = [0, 0, 0, u8::from(self.commits)];
        builder.push(time, Some(&key), Some(&[0; 6]), &[header]);
        builder.build().with_header(|changed| {
            (changed.is_control, changed.is_transactional) = (true, true);
        })
    }
}

/// A transaction that was aborted, in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The producer id in its batches.
    pub producer: ProducerId,
    /// The offset of its first record.
    pub first_offset: Offset,
    /// The offset of its marker.
    pub marker_offset: Offset,
}

impl AbortedTransaction {
    /// The transaction that this batch aborts, if it is such a marker.
    pub fn of_marker(header: &BatchHeader) -> Option<Self> {
        let marker = header.marker.filter(|found| !found.commits)?;
        Some(Self {
            producer: header.producer?.id,
            first_offset: marker.first_offset.min(header.base_offset),
            marker_offset: header.base_offset,
        })
    }
}

/// Tells the batches of some aborted transactions from all others.
#[derive(Debug, Default)]
pub struct AbortedBatches(BTreeMap<(ProducerId, Offset), Offset>);

impl AbortedBatches {
    /// For the batches of these transactions.
    pub fn new(aborted: &[AbortedTransaction]) -> Self {
        let by_marker =
            |it: &AbortedTransaction| ((it.producer, it.marker_offset), it.first_offset);
        Self(aborted.iter().map(by_marker).collect())
    }

    /// Whether the batch has records of one of the transactions.
    pub fn contains(&self, header: &BatchHeader) -> bool {
        let Some(key) = header.transaction().filter(|_| !header.is_control) else {
            return false;
        };
        let next = self.0.range((key.id, header.base_offset)..).next();
        next.is_some_and(|((id, _), first)| *id == key.id && *first <= header.base_offset)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{LeaderEpoch, ProducerEpoch};

    use super::*;
    use crate::header::MARKER_LEN;

    const KEY: TransactionKey =
        TransactionKey::new(ProducerId::transactional(3), ProducerEpoch::new(9));

    fn marker(commits: bool, first: u64, at: u64) -> Batch {
        let first_offset = Offset::new(first);
        let batch = Marker {
            commits,
            first_offset,
        }
        .to_batch(KEY, Timestamp::from_millis(5));
        batch.stamped(Offset::new(at), LeaderEpoch::ZERO)
    }

    #[test]
    fn a_marker_has_the_form_that_kafka_gives_it() {
        for commits in [false, true] {
            let batch = marker(commits, 17, 20);
            let first_offset = Offset::new(17);
            assert_eq!(
                batch.header().marker,
                Some(Marker {
                    commits,
                    first_offset
                })
            );
            assert_eq!(
                (batch.size(), batch.header().transaction()),
                (MARKER_LEN, Some(KEY))
            );
            assert_eq!(
                batch.bytes()[21..23],
                [0, 0x30],
                "control and transactional"
            );
            assert_eq!(batch.bytes()[53..57], [0xff; 4], "sequence -1");
            let record = batch.records().unwrap().remove(0);
            assert_eq!(record.key.unwrap()[..], [0, 0, 0, u8::from(commits)]);
            assert_eq!(record.value.unwrap()[..], [0; 6]);
        }
    }

    #[test]
    fn only_batches_between_the_first_offset_and_the_marker_are_aborted() {
        assert_eq!(
            AbortedTransaction::of_marker(marker(true, 17, 20).header()),
            None
        );
        let ending = marker(false, 17, 20);
        let aborted =
            AbortedBatches::new(AbortedTransaction::of_marker(ending.header()).as_slice());
        let is_aborted = |id, at| {
            let tag = ProducerTag::of(TransactionKey { id, ..KEY }, Sequence::ZERO);
            let mut builder = BatchBuilder::new(Compression::None);
            builder.push(Timestamp::default(), None, None, &[]);
            let batch = builder.build().in_transaction(tag);
            aborted.contains(batch.stamped(Offset::new(at), LeaderEpoch::ZERO).header())
        };
        let own = [16, 17, 19, 21].map(|at| is_aborted(KEY.id, at));
        assert_eq!(own, [false, true, true, false]);
        assert!(!is_aborted(ProducerId::transactional(2), 18));
        assert!(!aborted.contains(ending.header()));
    }
}
