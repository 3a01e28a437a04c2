//! Encodes the records that a worker receives.

use bytes::{Bytes, BytesMut};
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Offset, TimestampType};

use crate::chunks::StoredRecord;

/// Encodes records with ascending offsets as uncompressed batches.
#[derive(Default)]
pub(crate) struct BatchWriter {
    bytes: BytesMut,
    /// The open batch, its first record, and the offset after its last one.
    current: Option<(BatchBuilder, StoredRecord, Offset)>,
}

impl BatchWriter {
    pub(crate) fn push(&mut self, stored: &StoredRecord) {
        let record = &stored.record;
        let continues = self.current.as_ref().is_some_and(|(_, first, _)| {
            let has_batch_time = stored.timestamp_type == TimestampType::LogAppendTime;
            first.leader_epoch == stored.leader_epoch
                && first.timestamp_type == stored.timestamp_type
                && (!has_batch_time || first.record.timestamp == record.timestamp)
                && i32::try_from(record.offset.since(first.record.offset)).is_ok()
        });
        if !continues {
            self.close_batch();
        }

        let new_batch = || {
            (
                BatchBuilder::new(Compression::None),
                stored.clone(),
                record.offset,
            )
        };
        let (builder, _, next) = self.current.get_or_insert_with(new_batch);
        builder.skip_offsets(record.offset.since(*next) as u32);
        builder.push_record(record);
        *next = record.offset.next();
    }

    fn close_batch(&mut self) {
        let Some((builder, first, _)) = self.current.take() else {
            return;
        };
        let mut batch = builder
            .build()
            .stamped(first.record.offset, first.leader_epoch);
        if first.timestamp_type == TimestampType::LogAppendTime {
            batch = batch.with_log_append_time(first.record.timestamp);
        }
        self.bytes.extend_from_slice(batch.bytes());
    }

    pub(crate) fn finish(mut self) -> Bytes {
        self.close_batch();
        self.bytes.freeze()
    }
}
