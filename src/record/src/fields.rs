//! Encodes and decodes the parts of a record: zigzag varints and length-prefixed fields.

use std::io::BufRead;

use bytes::{Buf, Bytes};

use crate::compression::CORRUPT;
use crate::header::BatchError;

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

/// Reads a varint of at most `max_len` bytes, without zigzag decoding.
#[inline(always)]
fn read_raw(source: &mut (impl BufRead + ?Sized), max_len: u32) -> Result<u64, BatchError> {
    // Fast path: most varints have one or two bytes.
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
        Ok(_) => read_raw_slow(source, max_len),
        // Fail at once, because reading again could make the decompressor continue past the corrupt data.
        Err(_) => Err(BatchError::Records(CORRUPT)),
    }
}

#[inline(never)]
fn read_raw_slow(source: &mut (impl BufRead + ?Sized), max_len: u32) -> Result<u64, BatchError> {
    let mut value = 0;
    let mut shift = 0;
    loop {
        let buffered = source
            .fill_buf()
            .map_err(|_| BatchError::Records(CORRUPT))?;

        let mut count = 0;
        for byte in buffered {
            value |= u64::from(byte & 0x7f) << shift;
            count += 1;
            if *byte < 0x80 {
                source.consume(count);
                return Ok(value);
            }
            shift += 7;
            if shift == 7 * max_len {
                return Err(BatchError::Records("a number is too long"));
            }
        }

        if count == 0 {
            return Err(CUT_OFF);
        }
        // The number continues in the next block.
        source.consume(count);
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

/// Skips a field of `length` bytes. A null field has a negative length and no bytes.
#[inline]
pub(crate) fn skip(source: &mut (impl BufRead + ?Sized), length: i32) -> Result<(), BatchError> {
    let mut remaining = usize::try_from(length).unwrap_or(0);
    while remaining > 0 {
        let buffered = source
            .fill_buf()
            .map_err(|_| BatchError::Records(CORRUPT))?;
        let count = buffered.len().min(remaining);
        if count == 0 {
            return Err(CUT_OFF);
        }
        source.consume(count);
        remaining -= count;
    }
    Ok(())
}

/// Takes a length-prefixed field from the start of `record`. A negative length means null.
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
        skip_header(source)?;
    }
    Ok(())
}

/// Checks and skips a header, and returns the length of its name.
#[inline]
pub(crate) fn skip_header(source: &mut impl BufRead) -> Result<i32, BatchError> {
    let name_length = read_int(source)?;
    if name_length < 0 {
        return Err(BatchError::Records("a header has no name"));
    }
    skip(source, name_length)?;
    let value_length = read_int(source)?;
    skip(source, value_length)?;
    Ok(name_length)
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
