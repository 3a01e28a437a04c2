//! Validates the records of a produced batch in one pass, without copying keys and values. It rejects what Kafka's
//! `LogValidator` rejects, so that every consumer can read everything in a log.

use std::io::{BufRead, Read};

use quorate_types::{Compression, RecordPart, Timestamp};

use crate::batch::Batch;
use crate::compression::CORRUPT;
use crate::decompression::{MAX_ZSTD_WINDOW, has_linked_blocks, reader, small_window_reader};
use crate::fields::{read_header_count, read_int, read_long, skip, skip_header};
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

/// How the keys or the values of a batch begin. Usually they all start with the same schema ID, which then needs to be
/// checked only once (SR-18).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CommonPrefix {
    /// All of them are null.
    #[default]
    Absent,
    /// Those that are not null start with these bytes, and no header names their schema.
    Same([u8; 5]),
    /// They may differ.
    Unknown,
}

/// The [`CommonPrefix`] of a batch's keys, and that of its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CommonPrefixes([CommonPrefix; 2]);

impl CommonPrefixes {
    /// The prefix of the keys or of the values.
    pub fn of(&self, part: RecordPart) -> CommonPrefix {
        self.0[part as usize]
    }
}

/// Sees each record while it is checked. `()` looks at nothing, and costs nothing.
trait RecordObserver {
    /// `source` is positioned at a key or value of `length` bytes.
    #[inline(always)]
    fn see_field(
        &mut self,
        _part: RecordPart,
        _length: i32,
        _source: &mut impl BufRead,
    ) -> Result<(), BatchError> {
        Ok(())
    }

    #[inline(always)]
    fn see_header(&mut self, _name_length: i32) {}
}

impl RecordObserver for () {}

impl RecordObserver for CommonPrefixes {
    #[inline(always)]
    fn see_field(
        &mut self,
        part: RecordPart,
        length: i32,
        source: &mut impl BufRead,
    ) -> Result<(), BatchError> {
        if length < 0 {
            return Ok(());
        }

        let buffered = source
            .fill_buf()
            .map_err(|_| BatchError::Records(CORRUPT))?;
        let common = &mut self.0[part as usize];
        *common = match (*common, buffered.first_chunk()) {
            (CommonPrefix::Absent, Some(prefix)) if length >= 5 => CommonPrefix::Same(*prefix),
            (CommonPrefix::Same(same), Some(prefix)) if length >= 5 && same == *prefix => *common,
            _ => CommonPrefix::Unknown,
        };
        Ok(())
    }

    #[inline(always)]
    fn see_header(&mut self, name_length: i32) {
        for part in [RecordPart::Key, RecordPart::Value] {
            if name_length as usize == part.schema_header().len() {
                self.0[part as usize] = CommonPrefix::Unknown;
            }
        }
    }
}

/// The maximum number of invalid records that are reported for one batch. With its default settings, librdkafka puts
/// at most this many records into a batch.
pub const MAX_INVALID_RECORDS: usize = 10_000;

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
    /// Its key or value does not start with the ID of a schema, and has no header with one (SR-18).
    NoSchema,
    /// Its key or value names a schema that is not registered for the topic.
    UnknownSchema,
    /// Its key or value does not match the schema that it names.
    SchemaMismatch,
}

impl RecordDefect {
    /// The message for the producer.
    pub fn message(self) -> &'static str {
        match self {
            Self::NoKey => "a record has no key, but the topic is compacted (cleanup.policy)",
            Self::Timestamp => {
                "a record's timestamp is out of range (message.timestamp.before.max.ms, message.timestamp.after.max.ms)"
            }
            Self::NoSchema => "a record names no schema, but the topic has schema validation",
            Self::UnknownSchema => "a record names a schema that is not registered for the topic",
            Self::SchemaMismatch => {
                "a record does not match its schema (schema.validation.payload)"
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
        self.observe_records(limit, &mut ())
    }

    /// Like [`Self::check_records`], but also compares how the keys and values begin.
    ///
    /// # Errors
    /// Those of [`Self::check_records`].
    pub fn check_records_and_prefixes(
        &self,
        limit: usize,
    ) -> Result<(RecordSummary, CommonPrefixes), BatchError> {
        let mut prefixes = CommonPrefixes::default();
        Ok((self.observe_records(limit, &mut prefixes)?, prefixes))
    }

    fn observe_records(
        &self,
        limit: usize,
        observer: &mut impl RecordObserver,
    ) -> Result<RecordSummary, BatchError> {
        let header = self.header();
        let body = &self.bytes()[HEADER_LEN..];

        match header.compression {
            Compression::None => check_body(header, body, usize::MAX, observer),
            // Kafka's clients cannot read linked blocks.
            Compression::Lz4 if has_linked_blocks(body) => Err(BatchError::Records(
                "the blocks of the LZ4 frame depend on each other",
            )),
            // Every reader needs memory for the part of the window that the records fill. The highest levels declare a
            // large window even for a few records, so a large window is rejected only if the records actually use it.
            Compression::Zstd if limit > MAX_ZSTD_WINDOW => {
                let records =
                    small_window_reader(body).map_err(|_| BatchError::Records(CORRUPT))?;
                match check_body(header, records, limit, observer) {
                    // The window may have been too large. Accept any window, but only records that fit into the allowed
                    // size.
                    Err(BatchError::Records(CORRUPT)) => {
                        self.observe_records(MAX_ZSTD_WINDOW, observer)
                    }
                    result => result,
                }
            }
            codec => {
                let records = reader(codec, body).map_err(|_| BatchError::Records(CORRUPT))?;
                check_body(header, records, limit, observer)
            }
        }
    }
}

fn check_body(
    header: &BatchHeader,
    mut records: impl BufRead,
    limit: usize,
    observer: &mut impl RecordObserver,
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
            summary.add(header, &mut lowest_delta, &mut record, observer)?;
            let is_consumed = record.is_empty();
            records.consume(length);
            is_consumed
        } else {
            let mut record = records.by_ref().take(length as u64);
            summary.add(header, &mut lowest_delta, &mut record, observer)?;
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
        observer: &mut impl RecordObserver,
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
        observer.see_field(RecordPart::Key, key_length, record)?;
        skip(record, key_length)?;
        let value_length = read_int(record)?;
        observer.see_field(RecordPart::Value, value_length, record)?;
        skip(record, value_length)?;
        let header_count = read_header_count(record)?;
        for _ in 0..header_count {
            observer.see_header(skip_header(record)?);
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;
    use crate::{BatchBuilder, RecordHeader};

    fn value_prefix(values: &[Option<&str>], header: &str) -> CommonPrefix {
        let mut builder = BatchBuilder::new(Compression::Lz4);
        let headers = [RecordHeader {
            key: header.to_owned(),
            value: None,
        }];
        for value in values {
            builder.push(
                Timestamp::from_millis(0),
                None,
                value.map(str::as_bytes),
                &headers,
            );
        }

        let (_, prefixes) = builder.build().check_records_and_prefixes(1 << 20).unwrap();
        assert_eq!(prefixes.of(RecordPart::Key), CommonPrefix::Absent);
        prefixes.of(RecordPart::Value)
    }

    #[test]
    fn a_prefix_is_common_only_if_every_value_has_it_and_no_header_overrides_it() {
        let same = [Some("abcde"), None, Some("abcdef")];
        assert_eq!(value_prefix(&same, "trace"), CommonPrefix::Same(*b"abcde"));
        assert_eq!(value_prefix(&[None], "trace"), CommonPrefix::Absent);

        assert_eq!(
            value_prefix(&same, "__value_schema_id"),
            CommonPrefix::Unknown
        );
        for values in [
            &[Some("abcde"), Some("abcdX"), Some("abcde")][..],
            &[Some("abcd")],
            &[Some("")],
        ] {
            assert_eq!(
                value_prefix(values, "trace"),
                CommonPrefix::Unknown,
                "{values:?}"
            );
        }
    }
}
