//! A batch as the checkers compare it.

use std::hash::{DefaultHasher, Hasher};

use quorate_record::Batch;
use quorate_types::LeaderEpoch;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedBatch {
    pub base: u64,
    /// The offset after the last record.
    pub end: u64,
    pub epoch: LeaderEpoch,
    /// Over all bytes.
    pub hash: u64,
    /// The client's checksum, which covers neither offset nor epoch.
    pub payload: u32,
    /// Producer id, epoch, base sequence.
    pub producer: Option<(u64, u16, u32)>,
}

impl ObservedBatch {
    pub(super) fn of(batch: &Batch) -> Self {
        let mut hash = DefaultHasher::new();
        hash.write(batch.bytes());
        Self {
            base: batch.base_offset().get(),
            end: batch.end_offset().get(),
            epoch: batch.leader_epoch(),
            hash: hash.finish(),
            payload: payload_of(batch),
            producer: batch
                .header()
                .producer
                .filter(|_| !batch.header().is_control)
                .map(|tag| (tag.id.get(), tag.epoch.get(), tag.base_sequence.get())),
        }
    }
}

/// The batch's checksum, which stays the same when a leader stamps offset and epoch.
pub fn payload_of(batch: &Batch) -> u32 {
    let stored = &batch.bytes()[17..21];
    stored
        .iter()
        .fold(0, |sum, byte| sum << 8 | u32::from(*byte))
}
