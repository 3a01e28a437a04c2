//! Decodes the records of a batch.

use std::io::BufRead;

use bytes::{Buf, Bytes};
use quorate_types::{Timestamp, TimestampType};

use crate::fields::{read_header_count, read_int, read_long, skip, skip_headers, take_field};
use crate::header::{BatchError, BatchHeader};
use crate::record::{Headers, Record};

/// Decodes the records of a batch one by one. Ends after the first record that cannot be decoded.
pub struct Records<'a> {
    header: &'a BatchHeader,
    body: Bytes,
    /// The number of records that remain to be decoded.
    records_left: u32,
    /// The lowest offset delta that the next record can have.
    next_delta: i64,
}

impl<'a> Records<'a> {
    pub(crate) fn new(header: &'a BatchHeader, body: Bytes) -> Self {
        Self {
            header,
            body,
            records_left: header.record_count,
            next_delta: 0,
        }
    }

    /// An upper bound for the number of records, to reserve memory. A record has at least 7 bytes,
    /// so a wrong count in the header cannot reserve too much.
    pub(crate) fn max_count(&self) -> usize {
        (self.header.record_count as usize).min(self.body.len() / 7 + 1)
    }

    /// The size in bytes of the records that have not been decoded yet.
    pub(crate) fn bytes_left(&self) -> usize {
        self.body.len()
    }

    fn read(&mut self) -> Result<Record, BatchError> {
        let length = usize::try_from(read_int(&mut (&mut self.body).reader())?)
            .ok()
            .filter(|length| *length <= self.body.len())
            .ok_or(BatchError::Records("a record is longer than its batch"))?;
        let bytes = self.body.split_to(length);
        let (delta, record) = read_record(self.header, bytes, self.next_delta)?;

        self.next_delta = delta + 1;
        self.records_left -= 1;
        if self.records_left == 0 && !self.body.is_empty() {
            return Err(BatchError::Records("bytes follow the last record"));
        }
        Ok(record)
    }
}

impl Iterator for Records<'_> {
    type Item = Result<Record, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.records_left == 0 {
            return None;
        }

        let record = self.read();
        if record.is_err() {
            self.records_left = 0;
        }
        Some(record)
    }
}

/// Reads the fields before a record's key, and returns its offset delta and its timestamp. The delta must be at least
/// `lowest_delta`, because the offsets in a batch are strictly ascending.
#[inline]
pub(crate) fn read_position(
    header: &BatchHeader,
    record: &mut impl BufRead,
    lowest_delta: i64,
) -> Result<(i64, Timestamp), BatchError> {
    // Kafka defines no record attributes yet.
    skip(record, 1)?;
    let timestamp_delta = read_long(record)?;
    let offset_delta = i64::from(read_int(record)?);
    if !(lowest_delta..=header.last_offset_delta.into()).contains(&offset_delta) {
        return Err(BatchError::Records(
            "an offset does not increase, or is beyond the end of the batch",
        ));
    }

    let timestamp = match header.timestamp_type {
        TimestampType::LogAppendTime => header.max_timestamp,
        TimestampType::CreateTime => {
            Timestamp::from_millis(header.base_timestamp.millis().wrapping_add(timestamp_delta))
        }
    };
    Ok((offset_delta, timestamp))
}

/// Decodes a record, and also returns its offset delta.
fn read_record(
    header: &BatchHeader,
    mut record: Bytes,
    lowest_delta: i64,
) -> Result<(i64, Record), BatchError> {
    if record.is_empty() {
        return Err(BatchError::Records("a record is empty"));
    }

    let (offset_delta, timestamp) =
        read_position(header, &mut (&mut record).reader(), lowest_delta)?;
    let key = take_field(&mut record)?;
    let value = take_field(&mut record)?;

    let count = read_header_count(&mut (&mut record).reader())?;
    let mut rest = &record[..];
    skip_headers(&mut rest, count)?;
    if !rest.is_empty() {
        return Err(BatchError::Records("bytes follow a record's headers"));
    }
    let headers = match count {
        0 => Headers::default(),
        _ => Headers::from_checked(record, count),
    };

    let record = Record {
        offset: header.base_offset.plus(offset_delta as u64),
        timestamp,
        key,
        value,
        headers,
    };
    Ok((offset_delta, record))
}
