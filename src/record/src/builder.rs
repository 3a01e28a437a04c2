//! Encodes records as a batch.

use quorate_types::{Compression, LeaderEpoch, Offset, Timestamp, TimestampType};

use crate::batch::Batch;
use crate::compression::compress;
use crate::fields::{field_len, varint_len, write_field, write_varint};
use crate::header::{BatchHeader, HEADER_LEN, ProducerTag, seal};
use crate::record::{Record, RecordHeader};

/// Collects records and encodes them as one batch with base offset 0.
#[derive(Debug)]
pub struct BatchBuilder {
    compression: Compression,
    producer: Option<ProducerTag>,
    body: Vec<u8>,
    count: u32,
    next_offset_delta: u32,
    base_timestamp: Option<Timestamp>,
    max_timestamp: Timestamp,
}

impl BatchBuilder {
    /// Starts a batch. `compression` applies to its records.
    pub fn new(compression: Compression) -> Self {
        Self {
            compression,
            producer: None,
            body: Vec::with_capacity(HEADER_LEN),
            count: 0,
            next_offset_delta: 0,
            base_timestamp: None,
            max_timestamp: Timestamp::default(),
        }
    }

    /// Makes the batch idempotent: sets its producer and the sequence of its first record (KIP-98).
    #[must_use]
    pub fn producer(mut self, tag: ProducerTag) -> Self {
        self.producer = Some(tag);
        self
    }

    /// Sets the header's base timestamp, which is otherwise the first record's. Call it before adding a record, and only
    /// for a batch with an idempotency key (R25).
    #[must_use]
    pub fn base_timestamp(mut self, timestamp: Timestamp) -> Self {
        self.base_timestamp = Some(timestamp);
        self
    }

    /// Reserves memory for a batch of `bytes` uncompressed bytes, so that adding records does not reallocate.
    pub fn reserve(&mut self, bytes: usize) {
        self.body.reserve(bytes.saturating_sub(self.body.len()));
    }

    /// Skips the next `count` offsets, as if their records had been removed from the log (S34).
    pub fn skip_offsets(&mut self, count: u32) {
        self.next_offset_delta += count;
    }

    /// Adds a record.
    pub fn push(
        &mut self,
        timestamp: Timestamp,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[RecordHeader],
    ) {
        let headers_len = headers
            .iter()
            .map(|header| {
                field_len(Some(header.key.as_bytes())) + field_len(header.value.as_deref())
            })
            .sum();
        self.push_without_headers(timestamp, key, value, headers.len(), headers_len);
        for header in headers {
            write_field(&mut self.body, Some(header.key.as_bytes()));
            write_field(&mut self.body, header.value.as_deref());
        }
    }

    /// Adds a decoded record at the next offset, without decoding its headers.
    pub fn push_record(&mut self, record: &Record) {
        let headers = &record.headers;
        self.push_without_headers(
            record.timestamp,
            record.key.as_deref(),
            record.value.as_deref(),
            headers.len(),
            headers.encoded_len(),
        );
        self.body.extend_from_slice(headers.encoded());
    }

    /// Writes a record up to the number of its headers. The caller must append their `headers_len` bytes.
    fn push_without_headers(
        &mut self,
        timestamp: Timestamp,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        header_count: usize,
        headers_len: usize,
    ) {
        if self.count == 0 {
            self.body.resize(HEADER_LEN, 0);
            self.max_timestamp = timestamp;
        }
        self.max_timestamp = self.max_timestamp.max(timestamp);

        let base_timestamp = *self.base_timestamp.get_or_insert(timestamp);
        let timestamp_delta = timestamp.millis().wrapping_sub(base_timestamp.millis());
        let offset_delta = i64::from(self.next_offset_delta);
        // The first byte holds the record's attributes, which are unused.
        let length = 1
            + varint_len(timestamp_delta)
            + varint_len(offset_delta)
            + field_len(key)
            + field_len(value)
            + varint_len(header_count as i64)
            + headers_len;

        let out = &mut self.body;
        out.reserve(length + 5);
        write_varint(out, length as i64);
        out.push(0);
        write_varint(out, timestamp_delta);
        write_varint(out, offset_delta);
        write_field(out, key);
        write_field(out, value);
        write_varint(out, header_count as i64);

        self.count += 1;
        self.next_offset_delta += 1;
    }

    /// The number of records added.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether no record has been added yet.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The size of the batch without compression, in bytes, including the header.
    pub fn size_estimate(&self) -> usize {
        self.body.len().max(HEADER_LEN)
    }

    /// Encodes the batch.
    ///
    /// # Panics
    /// If no record has been added.
    pub fn build(self) -> Batch {
        assert!(self.count > 0, "a batch holds at least one record");

        let header = BatchHeader {
            base_offset: Offset::ZERO,
            size: 0,
            leader_epoch: LeaderEpoch::ZERO,
            crc: 0,
            compression: self.compression,
            timestamp_type: TimestampType::CreateTime,
            marker: None,
            is_control: false,
            is_transactional: false,
            last_offset_delta: self.next_offset_delta - 1,
            base_timestamp: self.base_timestamp.unwrap_or_default(),
            max_timestamp: self.max_timestamp,
            producer: self.producer,
            record_count: self.count,
        };
        let mut header_bytes = Vec::with_capacity(HEADER_LEN);
        header.write(&mut header_bytes);

        let mut body = self.body;
        let mut bytes = if self.compression == Compression::None {
            body[..HEADER_LEN].copy_from_slice(&header_bytes);
            body
        } else {
            let compressed = compress(self.compression, &body.split_off(HEADER_LEN));
            header_bytes.extend_from_slice(&compressed);
            header_bytes
        };

        seal(&mut bytes);
        Batch::from_sealed(bytes.into())
    }
}
