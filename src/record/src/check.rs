//! Validates the records of a produced batch in one pass, without copying keys and values. It rejects what Kafka's
//! `LogValidator` rejects, so that every consumer can read everything in a log.

use std::io::{BufRead, Read};

use quorate_types::{Compression, Timestamp};

use crate::batch::Batch;
use crate::compression::CORRUPT;
use crate::decompression::{MAX_ZSTD_WINDOW, has_linked_blocks, reader, small_window_reader};
use crate::fields::{read_header_count, read_int, read_long, skip, skip_headers};
use crate::header::{BatchError, BatchHeader, HEADER_LEN};
use crate::record::Record;

/// A summary of the records in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSummary {
    /// The highest timestamp, or −1 if no record has one. Some producers write a wrong value into the header.
    pub max_timestamp: Timestamp,
    /// The lowest timestamp; `None` if no record has one.
    pub min_timestamp: Option<Timestamp>,
    /// Whether each record has a key.
    pub has_all_keys: bool,
    /// The decompressed size of the records in bytes, without their length fields.
    pub size: usize,
}

/// The maximum number of invalid records that are reported for one batch. With its default settings, librdkafka puts
/// at most this many records into a batch.
const MAX_INVALID_RECORDS: usize = 10_000;

/// A record that causes its whole batch to be rejected (KIP-467).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidRecord {
    /// Its position in the batch, from 0.
    pub index: u32,
    /// The reason why the topic rejects it.
    pub defect: RecordDefect,
}

/// Why a topic rejects a well-formed record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordDefect {
    /// It has no key, and the topic is compacted.
    NoKey,
    /// Its timestamp is too far in the past or the future (KIP-937).
    Timestamp,
}

impl RecordDefect {
    /// The message for the producer.
    pub fn message(self) -> &'static str {
        match self {
            Self::NoKey => "a record has no key, but the topic is compacted (cleanup.policy)",
            Self::Timestamp => {
                "a record's timestamp is out of range (message.timestamp.before.max.ms, message.timestamp.after.max.ms)"
            }
        }
    }
}

impl Batch {
    /// The first 10,000 records in which `find_defect` finds a defect, in their order. Decompresses the whole batch.
    ///
    /// # Errors
    /// Those of [`Self::iter`], and [`BatchError::Records`] for a malformed record.
    pub fn invalid_records(
        &self,
        limit: usize,
        find_defect: impl Fn(&Record) -> Option<RecordDefect>,
    ) -> Result<Vec<InvalidRecord>, BatchError> {
        let mut invalid_records = Vec::new();
        for (index, record) in (0..).zip(self.iter(limit)?) {
            if let Some(defect) = find_defect(&record?) {
                invalid_records.push(InvalidRecord { index, defect });
            }
            if invalid_records.len() == MAX_INVALID_RECORDS {
                break;
            }
        }
        Ok(invalid_records)
    }

    /// Checks the records of a produced or copied batch. Their offsets must ascend within the batch's range, so they are
    /// consecutive in a batch from [`Self::parse_produced`].
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] if they are larger than `limit` bytes when decompressed, or if they would fill a zstd window of
    /// more than 32 MiB. [`BatchError::Records`] if they are malformed.
    pub fn check_records(&self, limit: usize) -> Result<RecordSummary, BatchError> {
        let header = self.header();
        let body = &self.bytes()[HEADER_LEN..];

        match header.compression {
            Compression::None => check_body(header, body, usize::MAX),
            // Kafka's clients cannot read linked blocks.
            Compression::Lz4 if has_linked_blocks(body) => Err(BatchError::Records(
                "the blocks of the LZ4 frame depend on each other",
            )),
            // Every reader needs memory for the part of the window that the records fill. The highest levels declare a
            // large window even for a few records, so a large window is rejected only if the records actually use it.
            Compression::Zstd if limit > MAX_ZSTD_WINDOW => {
                let records =
                    small_window_reader(body).map_err(|_| BatchError::Records(CORRUPT))?;
                match check_body(header, records, limit) {
                    // The window may have been too large. Accept any window, but only records that fit into the allowed
                    // size.
                    Err(BatchError::Records(CORRUPT)) => self.check_records(MAX_ZSTD_WINDOW),
                    result => result,
                }
            }
            codec => {
                let records = reader(codec, body).map_err(|_| BatchError::Records(CORRUPT))?;
                check_body(header, records, limit)
            }
        }
    }
}

fn check_body(
    header: &BatchHeader,
    mut records: impl BufRead,
    limit: usize,
) -> Result<RecordSummary, BatchError> {
    const LENGTH_MISMATCH: BatchError =
        BatchError::Records("a record's length does not match its fields");

    let mut summary = RecordSummary {
        max_timestamp: Timestamp::from_millis(-1),
        min_timestamp: None,
        has_all_keys: true,
        size: 0,
    };

    let mut bytes_left = limit;
    let mut lowest_delta = 0;
    for _ in 0..header.record_count {
        let length = usize::try_from(read_int(&mut records)?).map_err(|_| LENGTH_MISMATCH)?;
        bytes_left = bytes_left
            .checked_sub(length)
            .ok_or(BatchError::TooLarge { limit })?;

        let buffered = records
            .fill_buf()
            .map_err(|_| BatchError::Records(CORRUPT))?;
        let is_consumed = if let Some(mut record) = buffered.get(..length) {
            summary.add(header, &mut lowest_delta, &mut record)?;
            let is_consumed = record.is_empty();
            records.consume(length);
            is_consumed
        } else {
            let mut record = records.by_ref().take(length as u64);
            summary.add(header, &mut lowest_delta, &mut record)?;
            record.limit() == 0
        };
        if !is_consumed {
            return Err(LENGTH_MISMATCH);
        }
    }

    match records.fill_buf() {
        Ok([]) => Ok(RecordSummary {
            size: limit - bytes_left,
            ..summary
        }),
        Ok(_) => Err(BatchError::Records("bytes follow the last record")),
        Err(_) => Err(BatchError::Records(CORRUPT)),
    }
}

impl RecordSummary {
    #[inline]
    fn add(
        &mut self,
        header: &BatchHeader,
        lowest_delta: &mut i64,
        record: &mut impl BufRead,
    ) -> Result<(), BatchError> {
        // Kafka defines no record attributes yet.
        skip(record, 1)?;
        let base = header.base_timestamp.millis();
        let time = Timestamp::from_millis(base.wrapping_add(read_long(record)?));
        self.max_timestamp = self.max_timestamp.max(time);
        if time.millis() != -1 && self.min_timestamp.is_none_or(|lowest| time < lowest) {
            self.min_timestamp = Some(time);
        }

        let offset_delta = i64::from(read_int(record)?);
        if !(*lowest_delta..=header.last_offset_delta.into()).contains(&offset_delta) {
            return Err(BatchError::Records(
                "the record offsets are not consecutive from 0",
            ));
        }
        *lowest_delta = offset_delta + 1;

        let key_length = read_int(record)?;
        self.has_all_keys &= key_length >= 0;
        skip(record, key_length)?;
        let value_length = read_int(record)?;
        skip(record, value_length)?;
        let header_count = read_header_count(record)?;
        skip_headers(record, header_count)
    }
}
