//! A valid record batch: its bytes and its parsed header.

use bytes::{Bytes, BytesMut};
use quorate_types::{Compression, LeaderEpoch, Offset, Timestamp, TimestampType};

use crate::compression::{compress_at, decompress};
use crate::header::{
    ATTRIBUTES_AT, BASE_OFFSET_AT, BatchError, BatchHeader, HEADER_LEN, LEADER_EPOCH_AT,
    LOG_APPEND_TIME_BIT, MAX_TIMESTAMP_AT, ProducerTag, crc_of, crc32c, seal,
};
use crate::record::Record;
use crate::record_codec::Records;

/// Makes the bytes mutable. Copies them only if they are shared.
fn into_mut(bytes: Bytes) -> BytesMut {
    bytes
        .try_into_mut()
        .unwrap_or_else(|shared| BytesMut::from(&shared[..]))
}

/// A record batch in Kafka's message format v2. Clones share the bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    bytes: Bytes,
    header: BatchHeader,
}

impl Batch {
    /// The size limit of a stored batch's decompressed records, in bytes.
    pub const MAX_DECOMPRESSED: usize = 256 << 20;

    /// Parses exactly one batch. Checks its length, magic byte, CRC and record count, but does not
    /// decode the records.
    ///
    /// # Errors
    /// [`BatchError`] if the bytes are not exactly one valid batch.
    pub fn parse(bytes: Bytes) -> Result<Self, BatchError> {
        let size = BatchHeader::size_of(&bytes)?;
        if bytes.len() > size {
            return Err(BatchError::TrailingBytes {
                extra: bytes.len() - size,
            });
        }
        if bytes.len() < size {
            return Err(BatchError::Truncated {
                have: bytes.len(),
                need: size,
            });
        }

        let header = BatchHeader::read(&bytes)?;
        let computed = crc32c(&bytes[ATTRIBUTES_AT..]);
        if computed != header.crc {
            return Err(BatchError::Crc {
                stored: header.crc,
                computed,
            });
        }

        Ok(Self { bytes, header })
    }

    /// Parses a batch from a producer. Unlike a stored batch, which may be compacted, it must have a record for each
    /// offset.
    ///
    /// # Errors
    /// Those of [`Self::parse`], and [`BatchError::RecordCount`] if an offset has no record.
    pub fn parse_produced(bytes: Bytes) -> Result<Self, BatchError> {
        let batch = Self::parse(bytes)?;
        let header = &batch.header;
        if !header.is_dense() {
            return Err(BatchError::RecordCount {
                count: header.record_count as i32,
                last_delta: header.last_offset_delta as i32,
            });
        }
        Ok(batch)
    }

    /// Parses consecutive batches.
    ///
    /// # Errors
    /// [`BatchError`] for the first invalid batch. An incomplete last batch is an error, too.
    pub fn split(mut bytes: Bytes) -> Result<Vec<Self>, BatchError> {
        let mut batches = Vec::new();
        while !bytes.is_empty() {
            let size = BatchHeader::size_of(&bytes)?;
            if size > bytes.len() {
                return Err(BatchError::Truncated {
                    have: bytes.len(),
                    need: size,
                });
            }
            batches.push(Self::parse(bytes.split_to(size))?);
        }
        Ok(batches)
    }

    /// The parsed header.
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The encoded batch, including its header.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The size in bytes, including the header.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// The first offset of the range that the batch covers.
    pub fn base_offset(&self) -> Offset {
        self.header.base_offset
    }

    /// The exclusive end of the range that the batch covers.
    pub fn end_offset(&self) -> Offset {
        self.header.end_offset()
    }

    /// The epoch of the leader that appended the batch, or 0 if it has not been appended yet.
    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.header.leader_epoch
    }

    /// Whether a leader has set the leader epoch with [`Self::stamped`]. Kafka's producers set the epoch to
    /// −1, which no batch in a log may have.
    pub fn is_stamped(&self) -> bool {
        let epoch = self.header.leader_epoch.to_signed().to_be_bytes();
        self.bytes[LEADER_EPOCH_AT..LEADER_EPOCH_AT + 4] == epoch
    }

    /// Sets the base offset and leader epoch, as the leader does before it appends the batch (R1).
    /// Both are outside the CRC. Copies the bytes only if they are shared.
    #[must_use]
    pub fn stamped(self, base: Offset, epoch: LeaderEpoch) -> Self {
        let mut header = self.header;
        let mut bytes = into_mut(self.bytes);
        bytes[BASE_OFFSET_AT..BASE_OFFSET_AT + 8].copy_from_slice(&base.to_signed().to_be_bytes());
        bytes[LEADER_EPOCH_AT..LEADER_EPOCH_AT + 4]
            .copy_from_slice(&epoch.to_signed().to_be_bytes());

        header.base_offset = base;
        header.leader_epoch = epoch;
        Self {
            bytes: bytes.freeze(),
            header,
        }
    }

    /// Sets the producer ID, epoch and sequence, and updates the CRC. A producer uses this to retry a batch after it
    /// has received a new ID or epoch.
    #[must_use]
    pub fn with_producer(self, tag: ProducerTag) -> Self {
        self.with_header(|header| header.producer = Some(tag))
    }

    /// Like [`Self::with_producer`], and makes the batch part of that producer's transaction.
    #[must_use]
    pub fn in_transaction(self, tag: ProducerTag) -> Self {
        self.with_header(|header| {
            header.producer = Some(tag);
            header.is_transactional = true;
        })
    }

    /// Turns a batch of a completed transaction into an ordinary batch, which needs no marker (TX-10). If the batch is
    /// itself a marker, the caller must remove its record first.
    #[must_use]
    pub fn without_transaction(self) -> Self {
        self.with_header(|header| {
            if header.is_control {
                header.producer = None;
            }
            header.is_control = false;
            header.is_transactional = false;
        })
    }

    /// Changes fields of the header that the CRC covers.
    pub(crate) fn with_header(mut self, change: impl FnOnce(&mut BatchHeader)) -> Self {
        change(&mut self.header);
        let mut header_bytes = Vec::with_capacity(HEADER_LEN);
        self.header.write(&mut header_bytes);

        let mut bytes = into_mut(self.bytes);
        bytes[ATTRIBUTES_AT..HEADER_LEN].copy_from_slice(&header_bytes[ATTRIBUTES_AT..]);
        seal(&mut bytes);
        Self::from_sealed(bytes.freeze())
    }

    /// Wraps bytes whose length and CRC this crate has just written, without checking them again.
    pub(crate) fn from_sealed(bytes: Bytes) -> Self {
        let header =
            BatchHeader::read(&bytes).expect("a header that was just written is well formed");
        Self { bytes, header }
    }

    /// Sets the timestamp of all records to the leader's time (`message.timestamp.type=LogAppendTime`), and updates the
    /// CRC.
    #[must_use]
    pub fn with_log_append_time(self, timestamp: Timestamp) -> Self {
        self.with_time(timestamp, TimestampType::LogAppendTime)
    }

    fn with_time(self, max_timestamp: Timestamp, timestamp_type: TimestampType) -> Self {
        let mut header = self.header;
        let mut bytes = into_mut(self.bytes);

        let millis = max_timestamp.millis().to_be_bytes();
        bytes[MAX_TIMESTAMP_AT..MAX_TIMESTAMP_AT + 8].copy_from_slice(&millis);
        // The flag is in the low byte of the attributes.
        match timestamp_type {
            TimestampType::CreateTime => bytes[ATTRIBUTES_AT + 1] &= !(LOG_APPEND_TIME_BIT as u8),
            TimestampType::LogAppendTime => bytes[ATTRIBUTES_AT + 1] |= LOG_APPEND_TIME_BIT as u8,
        }
        seal(&mut bytes);

        header.max_timestamp = max_timestamp;
        header.timestamp_type = timestamp_type;
        header.crc = crc_of(&bytes);
        Self {
            bytes: bytes.freeze(),
            header,
        }
    }

    /// Corrects the header's maximum timestamp to the one that [`Self::check_records`] found, and updates the CRC if
    /// anything changes. Also resets the timestamp type to `CreateTime`, because a producer may not choose
    /// `LogAppendTime`.
    #[must_use]
    pub fn with_max_timestamp(self, max_timestamp: Timestamp) -> Self {
        let header = &self.header;
        if header.max_timestamp == max_timestamp
            && header.timestamp_type == TimestampType::CreateTime
        {
            self
        } else {
            self.with_time(max_timestamp, TimestampType::CreateTime)
        }
    }

    /// Recompresses the records with another codec (the topic's `compression.type`), and updates the CRC. A `level` of
    /// `None` selects the codec's default.
    ///
    /// Check the records first. Otherwise a batch that no consumer can decode would get a valid CRC.
    ///
    /// # Errors
    /// [`BatchError`] if the records cannot be decompressed, or are larger than `limit` bytes when decompressed.
    pub fn recompressed(
        self,
        codec: Compression,
        level: Option<i32>,
        limit: usize,
    ) -> Result<Self, BatchError> {
        if self.header.compression == codec {
            return Ok(self);
        }

        let compressed = self.bytes.slice(HEADER_LEN..);
        let body = decompress(self.header.compression, compressed, limit)?;

        let mut header = self.header;
        header.compression = codec;
        let mut bytes = Vec::with_capacity(HEADER_LEN + body.len());
        header.write(&mut bytes);
        bytes.extend_from_slice(&compress_at(codec, level, &body));
        seal(&mut bytes);
        Self::parse(bytes.into())
    }

    /// Decodes all records. A decoded empty record takes 17 times as much memory as an encoded one, so server code must
    /// use [`Self::scan`] or [`Self::iter`] instead (SEC-35).
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] if they are larger than 256 MiB when decompressed,
    /// [`BatchError::Records`] if they cannot be decoded or do not match the header.
    pub fn records(&self) -> Result<Vec<Record>, BatchError> {
        let iter = self.iter(Self::MAX_DECOMPRESSED)?;
        let mut records = Vec::with_capacity(iter.max_count());
        for record in iter {
            records.push(record?);
        }
        Ok(records)
    }

    /// Decodes the records one by one. A compressed batch is first decompressed as a whole.
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] if they are larger than `limit` bytes when decompressed,
    /// [`BatchError::Records`] if they cannot be decompressed.
    pub fn iter(&self, limit: usize) -> Result<Records<'_>, BatchError> {
        let compressed = self.bytes.slice(HEADER_LEN..);
        let body = decompress(self.header.compression, compressed, limit)?;
        Ok(Records::new(&self.header, body))
    }
}
