//! A batch as the checkers compare it.

use std::hash::{DefaultHasher, Hasher};

use quorate_record::{Batch, Compression};
use quorate_types::LeaderEpoch;

/// No batch of a run is larger when it is decompressed.
pub(crate) const MAX_BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedBatch {
    pub base: u64,
    /// The offset after the last record.
    pub end: u64,
    pub epoch: LeaderEpoch,
    /// A hash of all bytes.
    pub hash: u64,
    /// See [`payload_of`].
    pub payload: u32,
    /// The producer's ID, its epoch and the base sequence.
    pub producer: Option<(u64, u16, u32)>,
    /// The offset of each record, and its key if that has one byte. The keys of transaction markers are longer.
    pub keys: Vec<(u64, Option<u8>)>,
}

impl ObservedBatch {
    pub(crate) fn of(batch: &Batch) -> Self {
        let mut hash = DefaultHasher::new();
        hash.write(batch.bytes());

        let header = batch.header();
        let producer = match header.producer {
            Some(tag) if !header.is_control => {
                Some((tag.id.get(), tag.epoch.get(), tag.base_sequence.get()))
            }
            _ => None,
        };

        let mut keys = Vec::new();
        let scan = batch.scan_all(|record| {
            let key = match record.key {
                Some(&[key]) => Some(key),
                _ => None,
            };
            keys.push((record.offset.get(), key));
        });
        scan.expect("a log holds valid batches");

        Self {
            base: batch.base_offset().get(),
            end: batch.end_offset().get(),
            epoch: batch.leader_epoch(),
            hash: hash.finish(),
            payload: payload_of(batch),
            producer,
            keys,
        }
    }
}

/// A checksum of the producer's fields and the records. It stays the same when a leader stamps offset, epoch and time, or
/// compresses the batch.
pub fn payload_of(batch: &Batch) -> u32 {
    /// The position of the producer ID, which follows the timestamps.
    const PRODUCER_ID_AT: usize = 43;

    let batch = batch
        .clone()
        .recompressed(Compression::None, None, MAX_BATCH_BYTES);
    let mut hash = DefaultHasher::new();
    hash.write(&batch.expect("a log holds valid batches").bytes()[PRODUCER_ID_AT..]);
    hash.finish() as u32
}
