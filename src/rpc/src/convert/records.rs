//! Encodes the records of a request as a batch, and decodes batches to the records of responses.

use bytes::{Bytes, BytesMut};
use quorate_broker::ProduceCall;
use quorate_gateway::{ForwardError, PartitionMetadata};
use quorate_proto::v1;
use quorate_record::{Batch, BatchError, InputRecord, ProducerTag, RecordHeader};
use quorate_replication::Produced;
use quorate_types::{LeaderEpoch, Offset, PartitionId, ProducerId, Sequence, Timestamp};
use quorate_wire::WireError;

use crate::convert::status::malformed;
use crate::convert::{milliseconds, topic_id_of};

/// Maximum size of a batch's decompressed records. To read larger batches, a client must fetch them whole and
/// decompress them itself.
const MAX_DECOMPRESSED: usize = 64 << 20;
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
pub(crate) struct DecodedRecords {
    pub(crate) records: Vec<v1::ConsumedRecord>,
    /// The offset after the last record.
    pub(crate) next: Offset,
    /// Approximate memory of the records.
    pub(crate) bytes: usize,
}

/// Decodes the records of a batch with offsets in `from..until`, in chunks of about `chunk_bytes`.
///
/// Stops after `max_bytes`, but returns at least one record. If records remain, `next` of the last chunk is below the
/// batch's end. With `copy_records`, the records get their own memory, so that a few of them do not keep the whole
/// fetched or decompressed batch alive.
///
/// # Errors
/// [`BatchError`] if the first requested record, or one before it, cannot be read. If a later record cannot be read,
/// the records before it are returned.
pub(crate) fn decode_batch(
    batch: &Batch,
    from: Offset,
    until: Option<Offset>,
    chunk_bytes: usize,
    max_bytes: usize,
    copy_records: bool,
) -> Result<Vec<DecodedRecords>, BatchError> {
    let mut chunks = decode_chunks(batch, from, until, chunk_bytes, max_bytes)?;
    if copy_records {
        for chunk in &mut chunks {
            copy_fields(&mut chunk.records);
        }
    }
    Ok(chunks)
}

fn decode_chunks(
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

        let bytes = record.key.as_ref().map_or(0, |key| key.len())
            + record.value.as_ref().map_or(0, |value| value.len())
            + record.headers.encoded_len()
            + RECORD_OVERHEAD * (1 + record.headers.len());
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
        current.records.push(v1::ConsumedRecord {
            offset: record.offset.to_signed(),
            timestamp_ms: record.timestamp.millis(),
            key: record.key,
            value: record.value,
            headers: record
                .headers
                .iter()
                .map(|header| v1::Header {
                    key: header.key,
                    value: header.value,
                })
                .collect(),
        });
    }

    let end = batch.end_offset();
    current.next = until.map_or(end, |limit| end.min(limit)).max(current.next);
    chunks.push(current);
    Ok(chunks)
}

/// Copies keys, values and headers into memory of their own.
fn copy_fields(records: &mut [v1::ConsumedRecord]) {
    fn fields(record: &mut v1::ConsumedRecord) -> impl Iterator<Item = &mut Bytes> {
        let headers = record.headers.iter_mut();
        let values = headers.filter_map(|header| header.value.as_mut());
        [&mut record.key, &mut record.value]
            .into_iter()
            .flatten()
            .chain(values)
    }

    let sizes = records.iter_mut().flat_map(fields).map(|field| field.len());
    let mut memory = BytesMut::with_capacity(sizes.sum());
    for field in records.iter_mut().flat_map(fields) {
        memory.extend_from_slice(field);
        *field = memory.split().freeze();
    }
}

pub(crate) fn record_from_proto(record: v1::Record) -> InputRecord {
    let headers = record.headers.into_iter().map(|header| RecordHeader {
        key: header.key,
        value: header.value,
    });
    InputRecord {
        key: record.key,
        value: record.value,
        headers: headers.collect(),
        timestamp: record.timestamp_ms.map(Timestamp::from_millis),
        partition: None,
    }
}

/// The request with which a write is forwarded to the partition's leader.
pub(crate) fn produce_request(
    partition: &PartitionMetadata,
    call: ProduceCall,
) -> v1::ProduceRequest {
    v1::ProduceRequest {
        topic: partition.topic.name.to_string(),
        topic_id: topic_id_of(partition),
        partition: Some(partition.id.partition.to_signed()),
        acks: quorate_wire::acks_to_proto(call.acks),
        payload: Some(v1::produce_request::Payload::Batch(
            call.batch.bytes().clone(),
        )),
        // 0 would select the default.
        timeout_ms: milliseconds(call.timeout).max(1),
        current_leader_epoch: call.current_epoch.map(LeaderEpoch::to_signed),
        expected_end_offset: call.expected_end.map(Offset::to_signed),
        ..v1::ProduceRequest::default()
    }
}

pub(crate) fn produced_to_proto(partition: PartitionId, produced: Produced) -> v1::ProduceResponse {
    v1::ProduceResponse {
        partition: partition.to_signed(),
        base_offset: produced.base_offset.map(Offset::to_signed),
        log_append_time_ms: produced.append_time.unwrap_or_default().millis(),
        leader_epoch: produced.leader_epoch.to_signed(),
        replicas: produced.replicas,
        fsynced: produced.fsynced,
        results: Vec::new(),
    }
}

pub(crate) fn produced_from_proto(
    response: &v1::ProduceResponse,
) -> Result<Produced, ForwardError> {
    let base_offset = response.base_offset.map(Offset::from_signed).transpose();
    let append_time = response.log_append_time_ms;
    Ok(Produced {
        base_offset: base_offset.map_err(malformed)?,
        leader_epoch: LeaderEpoch::from_signed(response.leader_epoch).map_err(malformed)?,
        append_time: (append_time != 0).then_some(Timestamp::from_millis(append_time)),
        replicas: response.replicas,
        fsynced: response.fsynced,
    })
}

/// Parses the producer fields of a request.
///
/// # Errors
/// [`WireError`] if only some of the fields are set, or one is out of range.
pub(crate) fn producer_tag(request: &v1::ProduceRequest) -> Result<Option<ProducerTag>, WireError> {
    match (
        request.producer_id,
        request.producer_epoch,
        request.base_sequence,
    ) {
        (None, None, None) if !request.transactional => Ok(None),
        (Some(id), Some(epoch), Some(sequence)) => Ok(Some(ProducerTag {
            id: ProducerId::from_signed(id).map_err(|_| WireError::Range("producer_id"))?,
            epoch: quorate_wire::producer_epoch_from_proto(epoch)?,
            base_sequence: Sequence::from_signed(sequence)
                .map_err(|_| WireError::Range("base_sequence"))?,
        })),
        _ => Err(WireError::HalfProducer),
    }
}

#[cfg(test)]
mod tests {
    use quorate_record::{BatchBuilder, Compression};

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

    fn offsets(chunks: &[DecodedRecords]) -> Vec<(Vec<i64>, u64)> {
        let numbers = |chunk: &DecodedRecords| chunk.records.iter().map(|r| r.offset).collect();
        chunks
            .iter()
            .map(|chunk| (numbers(chunk), chunk.next.get()))
            .collect()
    }

    #[test]
    fn a_batch_is_decoded_in_chunks_from_the_requested_offset() {
        let batch = batch(&[&[1; 100][..]; 5]);
        let from = |from, until, chunk, most| {
            let chunks = decode_batch(&batch, Offset::new(from), until, chunk, most, true);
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
        let chunks = decode_batch(&batch, Offset::new(12), None, 1 << 20, 1 << 20, true).unwrap();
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
        let decode = |from| decode_batch(&batch, Offset::new(from), None, 1 << 20, 1 << 30, true);

        assert_eq!(offsets(&decode(0).unwrap()), [(vec![0], 1)]);
        assert_eq!(decode(1), Err(TOO_MANY_HEADERS));
        assert_eq!(offsets(&decode(2).unwrap()), [(vec![2], 3)]);
    }

    #[test]
    fn records_that_are_too_large_when_decompressed_are_refused() {
        let large = batch(&[&vec![0; MAX_DECOMPRESSED + 1][..]]);
        let result = decode_batch(&large, Offset::ZERO, None, 1, 1, true);
        assert_eq!(
            result,
            Err(BatchError::TooLarge {
                limit: MAX_DECOMPRESSED
            })
        );
    }
}
