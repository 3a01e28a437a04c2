//! Decodes the records of a batch in chunks of a bounded size.

use quorate_record::{Batch, BatchError, Record};
use quorate_types::Offset;

use crate::gateway::MAX_DECOMPRESSED;

/// The approximate size of a record without its key, value and headers, including its encoding.
const RECORD_OVERHEAD: usize = 32;
/// Maximum number of headers of a record in a response. The memory budget cannot bound them, because a response always
/// includes its first record, and that record's headers are decoded before their memory is reserved (SEC-35).
const MAX_HEADERS: usize = 100_000;
const TOO_MANY_HEADERS: BatchError = BatchError::Records(
    "a record has more than 100,000 headers, so it can be read only as part of a whole batch",
);

/// Records of a batch, for one response.
#[derive(Debug, Default, PartialEq)]
pub(super) struct DecodedRecords {
    pub(super) records: Vec<Record>,
    /// The offset after the last record.
    pub(super) next: Offset,
    /// Approximate memory of the records.
    pub(super) bytes: usize,
}

/// Decodes the records of a batch, up to the first one that is malformed or exceeds the limits of a response.
pub fn decode_records(batch: &Batch) -> Vec<Record> {
    let chunks = decode_batch(batch, Offset::ZERO, None, usize::MAX, usize::MAX);
    chunks
        .into_iter()
        .flatten()
        .flat_map(|chunk| chunk.records)
        .collect()
}

/// Decodes the records of a batch with offsets in `from..until`, in chunks of about `chunk_bytes`.
///
/// Stops after `max_bytes`, but returns at least one record. If records remain, `next` of the last chunk is below the
/// batch's end.
///
/// # Errors
/// [`BatchError`] if the first requested record, or one before it, cannot be read. If a later record cannot be read,
/// the records before it are returned.
pub(super) fn decode_batch(
    batch: &Batch,
    from: Offset,
    until: Option<Offset>,
    chunk_bytes: usize,
    max_bytes: usize,
) -> Result<Vec<DecodedRecords>, BatchError> {
    let mut chunks = Vec::new();
    let mut total = 0;
    let mut current = DecodedRecords::default();

    for record in batch.iter(MAX_DECOMPRESSED)? {
        let is_requested = |offset| offset >= from && until.is_none_or(|limit| offset < limit);
        let record = match record {
            Ok(record) if record.headers.len() > MAX_HEADERS && is_requested(record.offset) => {
                Err(TOO_MANY_HEADERS)
            }
            other => other,
        };
        let record = match record {
            Ok(record) => record,
            Err(error) if current.records.is_empty() && chunks.is_empty() => return Err(error),
            Err(_) => {
                chunks.extend((!current.records.is_empty()).then_some(current));
                return Ok(chunks);
            }
        };

        if record.offset < from {
            continue;
        }
        if until.is_some_and(|limit| record.offset >= limit) {
            break;
        }

        let bytes = record.content_len() + RECORD_OVERHEAD * (1 + record.headers.len());
        if current.bytes > 0 && total + current.bytes + bytes > max_bytes {
            chunks.push(current);
            return Ok(chunks);
        }
        if current.bytes > 0 && current.bytes + bytes > chunk_bytes {
            total += current.bytes;
            chunks.push(std::mem::take(&mut current));
        }

        current.bytes += bytes;
        current.next = record.offset.plus(1);
        current.records.push(record);
    }

    let end = batch.end_offset();
    current.next = until.map_or(end, |limit| end.min(limit)).max(current.next);
    chunks.push(current);
    Ok(chunks)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use quorate_record::{BatchBuilder, Compression, RecordHeader};
    use quorate_types::Timestamp;

    use super::*;

    fn batch(values: &[&[u8]]) -> Batch {
        let mut builder = BatchBuilder::new(Compression::Lz4);
        for value in values {
            builder.push(Timestamp::from_millis(5), None, Some(value), &[]);
        }
        builder
            .build()
            .stamped(Offset::new(10), quorate_types::LeaderEpoch::ZERO)
    }

    fn offsets(chunks: &[DecodedRecords]) -> Vec<(Vec<u64>, u64)> {
        let numbers =
            |chunk: &DecodedRecords| chunk.records.iter().map(|r| r.offset.get()).collect();
        chunks
            .iter()
            .map(|chunk| (numbers(chunk), chunk.next.get()))
            .collect()
    }

    #[test]
    fn a_batch_is_decoded_in_chunks_from_the_requested_offset() {
        let batch = batch(&[&[1; 100][..]; 5]);
        let from = |from, until, chunk, most| {
            let chunks = decode_batch(&batch, Offset::new(from), until, chunk, most);
            offsets(&chunks.unwrap())
        };
        assert_eq!(
            from(0, None, 1 << 20, 1 << 20),
            [(vec![10, 11, 12, 13, 14], 15)]
        );
        assert_eq!(
            from(11, None, 300, 1 << 20),
            [(vec![11, 12], 13), (vec![13, 14], 15)]
        );
        // `max_bytes` is reached: the next read starts where this one ended.
        assert_eq!(from(11, None, 300, 1), [(vec![11], 12)]);
        assert_eq!(
            from(11, None, 300, 400),
            [(vec![11, 12], 13), (vec![13], 14)]
        );
        assert_eq!(
            from(13, Some(Offset::new(14)), 300, 1 << 20),
            [(vec![13], 14)]
        );
        assert_eq!(from(20, None, 300, 1 << 20), [(vec![], 15)]);
    }

    #[test]
    fn a_record_does_not_keep_the_batch_that_it_was_in() {
        let batch = batch(&[&[1; 10], &[2; 100_000], &[3; 20]]);
        let mut chunks = decode_batch(&batch, Offset::new(12), None, 1 << 20, 1 << 20).unwrap();
        Record::detach_all(&mut chunks[0].records);
        let value = chunks[0].records[0].value.clone().unwrap();
        drop(chunks);
        assert_eq!(value, [3; 20][..]);
        // The value is the only owner of its memory, so `BytesMut::from` reuses it and reveals its small capacity.
        assert!(value.is_unique());
        assert!(BytesMut::from(value).capacity() < 1_000);
    }

    #[test]
    fn a_record_with_too_many_headers_is_refused_and_can_be_skipped() {
        let header = RecordHeader {
            key: String::new(),
            value: None,
        };
        let mut builder = BatchBuilder::new(Compression::Zstd);
        for count in [1, MAX_HEADERS + 1, 1] {
            let headers = vec![header.clone(); count];
            builder.push(Timestamp::from_millis(5), None, None, &headers);
        }
        let batch = builder.build();
        let decode = |from| decode_batch(&batch, Offset::new(from), None, 1 << 20, 1 << 30);

        assert_eq!(offsets(&decode(0).unwrap()), [(vec![0], 1)]);
        assert_eq!(decode(1), Err(TOO_MANY_HEADERS));
        assert_eq!(offsets(&decode(2).unwrap()), [(vec![2], 3)]);
    }

    #[test]
    fn records_that_are_too_large_when_decompressed_are_refused() {
        let large = batch(&[&vec![0; MAX_DECOMPRESSED + 1][..]]);
        let result = decode_batch(&large, Offset::ZERO, None, 1, 1);
        assert_eq!(
            result,
            Err(BatchError::TooLarge {
                limit: MAX_DECOMPRESSED
            })
        );
    }
}
