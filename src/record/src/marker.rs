//! Transaction markers: control batches that end a transaction in one partition (KIP-98, TX-5).
//!
//! A marker has Kafka's format plus one record header, which holds the first offset of its transaction. The aborted
//! transactions of a segment can therefore be derived from its markers alone, regardless of how the segment was
//! written.

use std::collections::BTreeMap;

use quorate_types::{Compression, Offset, ProducerId, Sequence, Timestamp, TransactionKey};

use crate::batch::Batch;
use crate::builder::BatchBuilder;
use crate::header::{BatchHeader, Marker, ProducerTag};
use crate::record::RecordHeader;

impl Marker {
    /// Builds the control batch that ends a transaction.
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

        builder.build().with_header(|header| {
            header.is_control = true;
            header.is_transactional = true;
        })
    }
}

/// A transaction that was aborted, in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The producer ID in its batches.
    pub producer: ProducerId,
    /// The offset of its first record.
    pub first_offset: Offset,
    /// The offset of its marker.
    pub marker_offset: Offset,
}

impl AbortedTransaction {
    /// The transaction that this batch aborts, or `None` if the batch is not an abort marker.
    pub fn from_marker(header: &BatchHeader) -> Option<Self> {
        let marker = header.marker.filter(|marker| !marker.commits)?;
        Some(Self {
            producer: header.producer?.id,
            first_offset: marker.first_offset.min(header.base_offset),
            marker_offset: header.base_offset,
        })
    }
}

/// Identifies the batches of a set of aborted transactions. Maps each producer and marker offset to the first offset of
/// that transaction.
#[derive(Debug, Default)]
pub struct AbortedBatches(BTreeMap<(ProducerId, Offset), Offset>);

impl AbortedBatches {
    /// Creates the lookup for these transactions.
    pub fn new(aborted: &[AbortedTransaction]) -> Self {
        let by_marker = |transaction: &AbortedTransaction| {
            (
                (transaction.producer, transaction.marker_offset),
                transaction.first_offset,
            )
        };
        Self(aborted.iter().map(by_marker).collect())
    }

    /// Whether the batch has records of one of the aborted transactions.
    pub fn contains(&self, header: &BatchHeader) -> bool {
        if header.is_control {
            return false;
        }
        let Some(key) = header.transaction() else {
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
            AbortedTransaction::from_marker(marker(true, 17, 20).header()),
            None
        );
        let ending = marker(false, 17, 20);
        let aborted =
            AbortedBatches::new(AbortedTransaction::from_marker(ending.header()).as_slice());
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
