//! Converts the batches that a link has fetched into those of a mirror (LK-5).
//!
//! Every committed record keeps its offset, timestamp, key, value and headers. Nothing of the source's producers and
//! transactions remains. The input is untrusted, so this module must never panic.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use quorate_types::{
    Bug, Compression, LeaderEpoch, Offset, ProducerEpoch, ProducerId, Timestamp, TimestampType,
    TransactionKey, is_injected,
};

use crate::batch::Batch;
use crate::builder::BatchBuilder;
use crate::header::{
    ATTRIBUTES_AT, BatchError, BatchHeader, CONTROL_BIT, HEADER_LEN, LENGTH_END, MAGIC_AT, Marker,
    PRODUCER_ID_AT, RECORD_COUNT_AT, TRANSACTIONAL_BIT, array, crc_of, crc32c, seal,
};

/// Set if the base timestamp is the time at which compaction may remove the batch's tombstones (KIP-534).
const DELETE_HORIZON_BIT: i16 = 1 << 6;
/// The size limit of a control batch's decompressed records. A marker has 17 bytes.
const MAX_CONTROL_BYTES: usize = 64 << 10;
/// The highest end of a range. The offsets above it remain for the clients that write after a promotion.
const MAX_END: Offset = Offset::new(1 << 62);
/// The timestamp of a filler that replaces no batch. With 0, retention would delete records that have no timestamps.
const NO_TIME: Timestamp = Timestamp::from_millis(-1);

/// One partition's part of the response to a `read_committed` fetch.
#[derive(Debug, Clone, Default)]
pub struct SourceRecords {
    /// Consecutive batches. The last one may be incomplete.
    pub bytes: Bytes,
    /// The producer ID and the first offset of each aborted transaction that has batches in `bytes`.
    pub aborted: Vec<(i64, Offset)>,
    /// The source's last stable offset. Batches that end above it are ignored.
    pub last_stable: Offset,
}

/// Offsets that a mirror can append. The last batch ends where the range ends, but there may be gaps before each batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirrorRange {
    start: Offset,
    batches: Vec<Batch>,
    source_epoch: Option<LeaderEpoch>,
    decompressed_bytes: usize,
}

/// Why the source's records cannot be copied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the batch at offset {offset} cannot be copied: {cause}")]
pub struct ConversionError {
    /// The first offset that has not been copied.
    pub offset: Offset,
    /// The defect of the batch.
    pub cause: BatchError,
}

/// Builds a *filler*: a batch that occupies one offset and that consumers skip. It is the commit marker of a transaction
/// without records, because some clients fetch an empty batch in a busy loop.
pub fn filler(offset: Offset) -> Batch {
    filler_with_time(offset, NO_TIME)
}

fn filler_with_time(offset: Offset, time: Timestamp) -> Batch {
    let marker = Marker {
        commits: true,
        first_offset: offset,
    };
    let key = TransactionKey::new(ProducerId::FILLER, ProducerEpoch::ZERO);
    marker
        .to_batch(key, time)
        .stamped(offset, LeaderEpoch::ZERO)
}

impl MirrorRange {
    /// A range without records (LK-8). Returns `None` if `offsets` is empty or ends above 2⁶².
    pub fn gap(offsets: Range<Offset>) -> Option<Self> {
        (!offsets.is_empty() && offsets.end <= MAX_END).then(|| Self {
            start: offsets.start,
            batches: vec![last_filler(offsets.end, NO_TIME)],
            source_epoch: None,
            decompressed_bytes: 0,
        })
    }

    /// The offsets that the range covers. It is never empty.
    pub fn offsets(&self) -> Range<Offset> {
        self.start..self.batches.last().map_or(self.start, Batch::end_offset)
    }

    /// The highest leader epoch of the source's batches in the range, including those that were dropped (LK-9).
    pub fn source_epoch(&self) -> Option<LeaderEpoch> {
        self.source_epoch
    }

    /// How many bytes the conversion may have decompressed, which is a measure of its cost.
    pub fn decompressed_bytes(&self) -> usize {
        self.decompressed_bytes
    }

    /// The size of the batches in bytes.
    pub fn size(&self) -> usize {
        self.batches.iter().map(Batch::size).sum()
    }

    /// The number of records, without fillers.
    pub fn record_count(&self) -> u64 {
        let headers = self.batches.iter().map(Batch::header);
        headers
            .filter(|header| !header.is_control)
            .map(|header| u64::from(header.record_count))
            .sum()
    }

    /// The batches in the order of their offsets. There is at least one.
    pub fn into_batches(self) -> Vec<Batch> {
        self.batches
    }
}

fn last_filler(end: Offset, time: Timestamp) -> Batch {
    filler_with_time(Offset::new(end.get() - 1), time)
}

impl SourceRecords {
    /// Converts the batches from the offset `start` on. Returns `None` if no complete batch covers any of those offsets. If a
    /// batch has a defect, the range ends before it, so that the next fetch reports the defect. It also ends once
    /// [`Batch::MAX_DECOMPRESSED`] bytes have been decompressed.
    ///
    /// # Errors
    /// [`ConversionError`] if the first batch is corrupt or malformed, has an old message format, or is larger than
    /// `max_batch_bytes`.
    pub fn convert(
        mut self,
        start: Offset,
        max_batch_bytes: usize,
    ) -> Result<Option<MirrorRange>, ConversionError> {
        self.aborted
            .sort_by_key(|(_, offset)| std::cmp::Reverse(*offset));
        let mut converter = Converter {
            source: self,
            max_batch_bytes,
            aborting: BTreeSet::new(),
            end: start,
            end_time: NO_TIME,
            range: MirrorRange {
                start,
                batches: Vec::new(),
                source_epoch: None,
                decompressed_bytes: 0,
            },
        };

        let result = converter.run();
        let Converter {
            end,
            end_time,
            mut range,
            ..
        } = converter;
        if end == start {
            let offset = start;
            return result
                .map(|()| None)
                .map_err(|cause| ConversionError { offset, cause });
        }

        if result.is_err() {
            range.decompressed_bytes += Batch::MAX_DECOMPRESSED;
        }
        if range.offsets().end < end {
            range.batches.push(last_filler(end, end_time));
        }
        Ok(Some(range))
    }
}

struct Converter {
    /// The remaining batches, and the aborted transactions that have not begun yet, in descending order.
    source: SourceRecords,
    max_batch_bytes: usize,
    /// The producers whose open transaction is an aborted one.
    aborting: BTreeSet<i64>,
    /// The end of the converted offsets.
    end: Offset,
    /// The timestamp of the batch that ends at `end`.
    end_time: Timestamp,
    range: MirrorRange,
}

impl Converter {
    fn run(&mut self) -> Result<(), BatchError> {
        while self.range.decompressed_bytes < Batch::MAX_DECOMPRESSED
            && let Some(bytes) = self.next_complete_batch()?
        {
            let source = SourceBatch::parse(&bytes)?;
            let header = source.batch.header().clone();
            if header.end_offset() > self.source.last_stable {
                break;
            }
            if header.end_offset() > MAX_END {
                return Err(BatchError::Records("the offsets are above 2^62"));
            }
            if self.end > self.range.start && header.base_offset < self.end {
                return Err(BatchError::OutOfPlace {
                    expected: self.end,
                    got: header.base_offset,
                });
            }

            if source.has_flag(CONTROL_BIT) && header.compression != Compression::None {
                self.range.decompressed_bytes += MAX_CONTROL_BYTES;
            }
            let is_aborted = self.track_transactions(&source)?;
            if header.end_offset() <= self.end {
                continue;
            }

            let source_epoch = source.batch.is_stamped().then_some(header.leader_epoch);
            if !is_aborted && !source.has_flag(CONTROL_BIT) && header.record_count > 0 {
                let summary = source.batch.check_records(Batch::MAX_DECOMPRESSED)?;
                self.range.decompressed_bytes += summary.size;
                if let Some(batch) = source.into_copy(self.end, summary.max_timestamp)? {
                    self.check_size(batch.size())?;
                    self.range.batches.push(batch);
                }
            }
            self.range.source_epoch = self.range.source_epoch.max(source_epoch);
            self.end = header.end_offset();
            self.end_time = header.max_timestamp.max(NO_TIME);
        }
        Ok(())
    }

    fn next_complete_batch(&mut self) -> Result<Option<Bytes>, BatchError> {
        let bytes = &self.source.bytes;
        // All message formats have the magic byte in the same place, but the older ones allow smaller sizes.
        match bytes.get(MAGIC_AT) {
            None => return Ok(None),
            Some(2) => {}
            Some(magic) => return Err(BatchError::Magic(*magic as i8)),
        }

        let size = BatchHeader::size_of(&bytes[..LENGTH_END])?;
        self.check_size(size)?;
        Ok((size <= bytes.len()).then(|| self.source.bytes.split_to(size)))
    }

    fn check_size(&self, size: usize) -> Result<(), BatchError> {
        if size > self.max_batch_bytes {
            let limit = self.max_batch_bytes;
            return Err(BatchError::TooLarge { limit });
        }
        Ok(())
    }

    /// Follows the aborted transactions as Kafka's consumer does. Returns whether the batch belongs to one.
    fn track_transactions(&mut self, source: &SourceBatch) -> Result<bool, BatchError> {
        let end = source.batch.end_offset();
        while let Some((producer, _)) = self.source.aborted.pop_if(|(_, first)| *first < end) {
            self.aborting.insert(producer);
        }

        if source.is_abort_marker()? {
            self.aborting.remove(&source.producer);
        }
        Ok(source.has_flag(TRANSACTIONAL_BIT)
            && self.aborting.contains(&source.producer)
            && !is_injected(Bug::CopyAbortedBatch))
    }
}

/// A batch of the source, split into an ordinary batch without a producer and the fields that were removed from it.
struct SourceBatch {
    batch: Batch,
    attributes: i16,
    producer: i64,
}

impl SourceBatch {
    /// `bytes` must be a complete batch with magic byte 2.
    fn parse(bytes: &[u8]) -> Result<Self, BatchError> {
        let stored = crc_of(bytes);
        let computed = crc32c(&bytes[ATTRIBUTES_AT..]);
        if stored != computed {
            return Err(BatchError::Crc { stored, computed });
        }

        let attributes = i16::from_be_bytes(array(bytes, ATTRIBUTES_AT));
        let producer = i64::from_be_bytes(array(bytes, PRODUCER_ID_AT));

        // Only the codec and the timestamp type remain. The producer's ID, epoch and sequence all become -1.
        let mut copy = BytesMut::from(bytes);
        let kept_attributes = attributes & (TRANSACTIONAL_BIT - 1);
        copy[ATTRIBUTES_AT..][..2].copy_from_slice(&kept_attributes.to_be_bytes());
        if !is_injected(Bug::KeepSourceProducer) || attributes & CONTROL_BIT != 0 {
            copy[PRODUCER_ID_AT..RECORD_COUNT_AT].fill(0xff);
        }
        seal(&mut copy);

        BatchHeader::read(&copy[..HEADER_LEN])?;
        Ok(Self {
            batch: Batch::from_sealed(copy.freeze()),
            attributes,
            producer,
        })
    }

    fn has_flag(&self, bit: i16) -> bool {
        self.attributes & bit != 0
    }

    fn is_abort_marker(&self) -> Result<bool, BatchError> {
        if !self.has_flag(CONTROL_BIT) || self.batch.header().record_count == 0 {
            return Ok(false);
        }

        // The key of a control record is a version and a type, which is 0 for an abort.
        let mut scan = self.batch.scan(MAX_CONTROL_BYTES)?;
        match scan.next_record()?.and_then(|record| record.key) {
            Some([_, _, high, low, ..]) => Ok([*high, *low] == [0, 0]),
            _ => Err(BatchError::Records("a control record has no type")),
        }
    }

    /// Returns a batch with the records from `start` on, if there are any. They must have been validated.
    fn into_copy(
        self,
        start: Offset,
        max_timestamp: Timestamp,
    ) -> Result<Option<Batch>, BatchError> {
        // A log takes the base timestamp for that of the first record, so a delete horizon must not remain in it.
        let header = self.batch.header();
        if header.base_offset < start || self.has_flag(DELETE_HORIZON_BIT) {
            return rebuild(&self.batch, start);
        }
        Ok(Some(match header.timestamp_type {
            TimestampType::CreateTime => self.batch.with_max_timestamp(max_timestamp),
            TimestampType::LogAppendTime => self.batch,
        }))
    }
}

/// Encodes the records from `start` on as a new batch, which begins at the first of them and ends where the old one does.
fn rebuild(batch: &Batch, start: Offset) -> Result<Option<Batch>, BatchError> {
    let header = batch.header();
    let mut builder = BatchBuilder::new(header.compression);
    let mut offsets: Option<Range<Offset>> = None;

    for record in batch.iter(Batch::MAX_DECOMPRESSED)? {
        let record = record?;
        if record.offset < start {
            continue;
        }

        // The distances fit, because all offsets are within one batch.
        let offsets = offsets.get_or_insert(record.offset..record.offset);
        builder.skip_offsets(record.offset.since(offsets.end) as u32);
        builder.push_record(&record);
        offsets.end = record.offset.next();
    }

    let Some(offsets) = offsets else {
        return Ok(None);
    };
    builder.skip_offsets(header.end_offset().since(offsets.end) as u32);
    let rebuilt = builder.build().stamped(offsets.start, LeaderEpoch::ZERO);
    Ok(Some(match header.timestamp_type {
        TimestampType::CreateTime => rebuilt,
        TimestampType::LogAppendTime => rebuilt.with_log_append_time(header.max_timestamp),
    }))
}
