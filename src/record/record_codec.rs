//! Encodes and decodes the records of a batch: zigzag varints and fields with a length before them.

use std::io::BufRead;

use bytes::{Buf, Bytes};
use quorate_types::{Timestamp, TimestampType};

use crate::compression::CORRUPT;
use crate::header::{BatchError, BatchHeader};
use crate::record::{Headers, Record};

pub(crate) fn write_varint(out: &mut Vec<u8>, value: i64) {
    let mut rest = ((value << 1) ^ (value >> 63)) as u64;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// The number of bytes that [`write_varint`] writes.
pub(crate) fn varint_len(value: i64) -> usize {
    let zigzag = ((value << 1) ^ (value >> 63)) as u64;
    (64 - zigzag.leading_zeros() as usize).max(1).div_ceil(7)
}

const CUT_OFF: BatchError = BatchError::Records("a number or a field is cut off");

/// Reads a variable-length number of at most `max` bytes, without its sign.
#[inline(always)]
fn read_raw(source: &mut (impl BufRead + ?Sized), max: u32) -> Result<u64, BatchError> {
    // Most have one or two.
    match source.fill_buf() {
        Ok([low @ ..0x80, ..]) => {
            let value = u64::from(*low);
            source.consume(1);
            Ok(value)
        }
        Ok([low, high @ ..0x80, ..]) => {
            let value = u64::from(low & 0x7f) | u64::from(*high) << 7;
            source.consume(2);
            Ok(value)
        }
        Ok(_) => read_long_raw(source, max),
        // Another read could go on behind the damage.
        Err(_) => Err(BatchError::Records(CORRUPT)),
    }
}

#[inline(never)]
fn read_long_raw(source: &mut (impl BufRead + ?Sized), max: u32) -> Result<u64, BatchError> {
    let (mut value, mut shift) = (0, 0);
    loop {
        let next = source
            .fill_buf()
            .map_err(|_| BatchError::Records(CORRUPT))?;
        let mut read = 0;
        for byte in next {
            value |= u64::from(byte & 0x7f) << shift;
            read += 1;
            if *byte < 0x80 {
                source.consume(read);
                return Ok(value);
            }
            shift += 7;
            if shift == 7 * max {
                return Err(BatchError::Records("a number is too long"));
            }
        }
        if read == 0 {
            return Err(CUT_OFF);
        }
        // The number goes on in the next block.
        source.consume(read);
    }
}

/// Reads a timestamp delta.
#[inline]
pub(crate) fn read_long(source: &mut (impl BufRead + ?Sized)) -> Result<i64, BatchError> {
    let value = read_raw(source, 10)?;
    Ok((value >> 1) as i64 ^ -((value & 1) as i64))
}

/// Reads a length, a count or an offset delta. Like Kafka, ignores bits above the 32nd.
#[inline]
pub(crate) fn read_int(source: &mut (impl BufRead + ?Sized)) -> Result<i32, BatchError> {
    let value = read_raw(source, 5)? as u32;
    Ok((value >> 1) as i32 ^ -((value & 1) as i32))
}

/// Skips a field of this length. Null fields have a negative one.
#[inline]
pub(crate) fn skip(source: &mut (impl BufRead + ?Sized), length: i32) -> Result<(), BatchError> {
    let mut left = usize::try_from(length).unwrap_or(0);
    while left > 0 {
        let next = source
            .fill_buf()
            .map_err(|_| BatchError::Records(CORRUPT))?;
        let skipped = next.len().min(left);
        if skipped == 0 {
            return Err(CUT_OFF);
        }
        source.consume(skipped);
        left -= skipped;
    }
    Ok(())
}

/// Takes a field from the begin of a record. The lengths are those of [`skip`].
pub(crate) fn take_field(record: &mut Bytes) -> Result<Option<Bytes>, BatchError> {
    match usize::try_from(read_int(&mut record.reader())?) {
        Err(_negative) => Ok(None),
        Ok(length) if length <= record.len() => Ok(Some(record.split_to(length))),
        Ok(_) => Err(CUT_OFF),
    }
}

/// Checks and skips `count` headers.
#[inline]
pub(crate) fn skip_headers(source: &mut impl BufRead, count: usize) -> Result<(), BatchError> {
    for _ in 0..count {
        let name = read_int(source)?;
        if name < 0 {
            return Err(BatchError::Records("a header has no name"));
        }
        skip(source, name)?;
        let value = read_int(source)?;
        skip(source, value)?;
    }
    Ok(())
}

/// Reads the number of a record's headers.
#[inline]
pub(crate) fn read_header_count(source: &mut impl BufRead) -> Result<usize, BatchError> {
    usize::try_from(read_int(source)?)
        .map_err(|_| BatchError::Records("a header count is negative"))
}

pub(crate) fn write_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    match field {
        None => write_varint(out, -1),
        Some(content) => {
            write_varint(out, content.len() as i64);
            out.extend_from_slice(content);
        }
    }
}

pub(crate) fn field_len(field: Option<&[u8]>) -> usize {
    match field {
        None => 1,
        Some(content) => varint_len(content.len() as i64) + content.len(),
    }
}

/// Decodes the records of a batch one by one. Ends after the first record that cannot be decoded.
pub struct Records<'a> {
    header: &'a BatchHeader,
    body: Bytes,
    /// The number of records to decode.
    left: u32,
    /// The lowest offset delta that the next record can have.
    next_delta: i64,
}

impl<'a> Records<'a> {
    pub(crate) fn new(header: &'a BatchHeader, body: Bytes) -> Self {
        Self {
            header,
            body,
            left: header.record_count,
            next_delta: 0,
        }
    }

    /// An upper bound for the number of records, to reserve memory. A record has at least 7 bytes,
    /// so a wrong count in the header cannot reserve too much.
    pub(crate) fn max_count(&self) -> usize {
        (self.header.record_count as usize).min(self.body.len() / 7 + 1)
    }

    /// The size of the records that were not decoded yet.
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
        self.left -= 1;
        if self.left == 0 && !self.body.is_empty() {
            return Err(BatchError::Records("bytes follow the last record"));
        }
        Ok(record)
    }
}

impl Iterator for Records<'_> {
    type Item = Result<Record, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return None;
        }
        let record = self.read();
        if record.is_err() {
            self.left = 0;
        }
        Some(record)
    }
}

/// Reads the fields before a record's key. Returns its offset delta and its timestamp. The delta must be at least
/// `lowest_delta`, because offsets rise.
#[inline]
pub(crate) fn read_position(
    header: &BatchHeader,
    record: &mut impl BufRead,
    lowest_delta: i64,
) -> Result<(i64, Timestamp), BatchError> {
    // The attributes have no meaning yet.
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
