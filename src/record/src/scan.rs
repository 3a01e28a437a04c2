//! Reads the offsets, timestamps and keys of a stored batch, and removes records from it, for compaction and lookups by time.
//!
//! Every replica does this in the background, so its memory use must not depend on the decompressed size of the batch
//! (SEC-35). Records are decompressed block by block, and their values and headers are skipped.

use std::io::{self, BufRead, BufWriter, Read, Write};

use quorate_types::{Compression, Offset, Timestamp};
use xxhash_rust::xxh3::Xxh3Default;

use crate::batch::Batch;
use crate::compression::{CORRUPT, compress_with};
use crate::decompression::reader;
use crate::fields::{read_int, skip, write_varint};
use crate::header::{BatchError, BatchHeader, HEADER_LEN, seal};
use crate::record_codec::read_position;

/// The number of bytes at the start of a key that are copied. The rest of the key is hashed.
const KEY_PREFIX: usize = 64 << 10;
/// The number of bytes that are passed to the compressor at a time.
const WRITE_BUFFER: usize = 32 << 10;

/// A record without its value and headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScannedRecord<'a> {
    /// The offset in the partition.
    pub offset: Offset,
    /// Set by the producer or by the leader, depending on `message.timestamp.type`.
    pub timestamp: Timestamp,
    /// The key, to be compared with other scanned keys. Everything after its first 64 KiB is replaced by a 128-bit hash.
    /// Only a producer to the topic can construct a collision, and such a producer could overwrite the other key
    /// anyway.
    pub key: Option<&'a [u8]>,
    /// False for a tombstone.
    pub has_value: bool,
}

/// Reads the records of a batch one by one. See [`Batch::scan`].
pub struct Scan<'a> {
    header: &'a BatchHeader,
    body: Box<dyn BufRead + 'a>,
    records_left: u32,
    limit: usize,
    /// The decompressed size of the records so far.
    bytes_read: usize,
    /// The lowest offset delta that the next record can have.
    next_delta: i64,
    /// The key of the last record.
    key: Vec<u8>,
}

/// The fields of a record besides its key.
struct Fields {
    offset_delta: i64,
    timestamp: Timestamp,
    has_key: bool,
    has_value: bool,
}

impl Scan<'_> {
    /// The next record, or `None` after the last one.
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] at the limit, [`BatchError::Records`] if the record is malformed. Headers are not checked.
    /// The scan cannot continue after an error.
    pub fn next_record(&mut self) -> Result<Option<ScannedRecord<'_>>, BatchError> {
        if self.records_left == 0 {
            return match self.body.fill_buf().map_err(corrupt)? {
                [] => Ok(None),
                _ => Err(BatchError::Records("bytes follow the last record")),
            };
        }

        let length = self.read_length()?;
        let buffered = self.body.fill_buf().map_err(corrupt)?;
        let fields = if let Some(mut record) = buffered.get(..length as usize) {
            let fields = read_fields(self.header, &mut record, self.next_delta, &mut self.key)?;
            self.body.consume(length as usize);
            fields
        } else {
            let mut record = (&mut self.body).take(length as u64);
            let fields = read_fields(self.header, &mut record, self.next_delta, &mut self.key)?;
            let header_bytes = record.limit() as i32;
            skip(&mut record, header_bytes)?;
            fields
        };
        self.next_delta = fields.offset_delta + 1;

        Ok(Some(ScannedRecord {
            offset: self.header.base_offset.plus(fields.offset_delta as u64),
            timestamp: fields.timestamp,
            key: fields.has_key.then_some(&self.key[..]),
            has_value: fields.has_value,
        }))
    }

    /// The decompressed size of the records that have been read.
    pub fn bytes_read(&self) -> usize {
        self.bytes_read
    }

    /// Starts the next record by reading its length, which is never negative.
    fn read_length(&mut self) -> Result<i32, BatchError> {
        let length = read_int(&mut self.body)?;
        let size = usize::try_from(length)
            .map_err(|_| BatchError::Records("a record has a negative length"))?;

        self.records_left -= 1;
        self.bytes_read += size;
        if self.bytes_read > self.limit {
            return Err(BatchError::TooLarge { limit: self.limit });
        }
        Ok(length)
    }

    /// Copies the records that are in `retained` to `out`, unchanged.
    fn copy_to(mut self, out: &mut dyn Write, retained: &RecordSet) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(WRITE_BUFFER, out);
        let mut prefix = Vec::new();
        for index in 0..self.header.record_count as usize {
            let length = self.read_length().map_err(io::Error::other)?;
            if !retained.contains(index) {
                skip(&mut self.body, length).map_err(io::Error::other)?;
                continue;
            }

            prefix.clear();
            write_varint(&mut prefix, length.into());
            out.write_all(&prefix)?;
            read_chunks(&mut self.body, length as usize, |chunk| {
                out.write_all(chunk)
            })?;
        }
        // Unlike `flush`, this does not end the compressor's block.
        out.into_inner()?;
        Ok(())
    }
}

fn corrupt(_: io::Error) -> BatchError {
    BatchError::Records(CORRUPT)
}

/// Passes the next `length` bytes to `visit`, in any number of chunks.
fn read_chunks(
    source: &mut impl BufRead,
    mut length: usize,
    mut visit: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    while length > 0 {
        let buffered = source.fill_buf()?;
        let size = buffered.len().min(length);
        if size == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        visit(&buffered[..size])?;
        source.consume(size);
        length -= size;
    }
    Ok(())
}

/// Reads a record up to its headers, and its key into `key`.
fn read_fields(
    header: &BatchHeader,
    record: &mut impl BufRead,
    lowest_delta: i64,
    key: &mut Vec<u8>,
) -> Result<Fields, BatchError> {
    let (offset_delta, timestamp) = read_position(header, record, lowest_delta)?;

    let key_length = usize::try_from(read_int(record)?).ok();
    read_key(record, key_length.unwrap_or(0), key).map_err(corrupt)?;

    let value_length = read_int(record)?;
    skip(record, value_length)?;

    Ok(Fields {
        offset_delta,
        timestamp,
        has_key: key_length.is_some(),
        has_value: value_length >= 0,
    })
}

fn read_key(record: &mut impl BufRead, length: usize, key: &mut Vec<u8>) -> io::Result<()> {
    key.clear();
    read_chunks(record, length.min(KEY_PREFIX), |chunk| key.write_all(chunk))?;

    if length > KEY_PREFIX {
        let mut hash = Xxh3Default::new();
        read_chunks(record, length - KEY_PREFIX, |chunk| {
            hash.update(chunk);
            Ok(())
        })?;
        key.extend_from_slice(&hash.digest128().to_be_bytes());
    }
    Ok(())
}

/// A bit set of record indexes within a batch.
#[derive(Default)]
struct RecordSet(Vec<u64>);

impl RecordSet {
    fn insert(&mut self, index: usize) {
        if self.0.len() <= index / 64 {
            self.0.resize(index / 64 + 1, 0);
        }
        self.0[index / 64] |= 1 << (index % 64);
    }

    fn contains(&self, index: usize) -> bool {
        let word = self.0.get(index / 64);
        word.is_some_and(|bits| bits & (1 << (index % 64)) != 0)
    }
}

impl Batch {
    /// Reads the offsets, timestamps and keys of the records, up to `limit` decompressed bytes. Needs no more memory
    /// than the codec's window.
    ///
    /// # Errors
    /// [`BatchError::Records`] if the records cannot be decompressed.
    pub fn scan(&self, limit: usize) -> Result<Scan<'_>, BatchError> {
        let header = self.header();
        Ok(Scan {
            header,
            body: reader(header.compression, &self.bytes()[HEADER_LEN..]).map_err(corrupt)?,
            records_left: header.record_count,
            limit,
            bytes_read: 0,
            next_delta: 0,
            key: Vec::new(),
        })
    }

    /// Calls `visit` for each record, in their order.
    ///
    /// # Errors
    /// Those of [`Scan::next_record`]. The records before the error were visited.
    pub fn scan_all(&self, mut visit: impl FnMut(&ScannedRecord<'_>)) -> Result<(), BatchError> {
        let mut scan = self.scan(Self::MAX_DECOMPRESSED)?;
        while let Some(record) = scan.next_record()? {
            visit(&record);
        }
        Ok(())
    }

    /// Removes the records for which `keep` returns false, or returns `None` if it keeps all of them. `keep` is called
    /// once for each record.
    ///
    /// The new batch covers the same offsets and producer sequences as the old one, even if it has no records.
    ///
    /// # Errors
    /// [`BatchError`] if the records cannot be decoded.
    pub fn retain(
        &self,
        mut keep: impl FnMut(&ScannedRecord<'_>) -> bool,
    ) -> Result<Option<Self>, BatchError> {
        let mut header = self.header().clone();
        header.record_count = 0;
        // Kafka uses −1 for "no timestamp".
        header.max_timestamp = Timestamp::from_millis(-1);

        let mut retained = RecordSet::default();
        let mut index = 0;
        self.scan_all(|record| {
            if keep(record) {
                retained.insert(index);
                header.record_count += 1;
                header.max_timestamp = header.max_timestamp.max(record.timestamp);
            }
            index += 1;
        })?;
        if header.record_count == self.header().record_count {
            return Ok(None);
        }

        let body = if header.record_count == 0 {
            header.compression = Compression::None;
            Vec::new()
        } else {
            let scan = self.scan(Self::MAX_DECOMPRESSED)?;
            compress_with(header.compression, None, |out| scan.copy_to(out, &retained))
                .map_err(corrupt)?
        };

        let mut bytes = Vec::with_capacity(HEADER_LEN + body.len());
        header.write(&mut bytes);
        bytes.extend_from_slice(&body);
        seal(&mut bytes);
        Self::parse(bytes.into()).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BatchBuilder, RecordHeader};

    /// Records that span many blocks: two keys that differ only after the prefix, a tombstone, and many headers.
    fn large_records(codec: Compression) -> Batch {
        let long_key = |last| [vec![0; 3 * KEY_PREFIX], vec![last]].concat();
        let header = RecordHeader {
            key: String::new(),
            value: None,
        };
        let time = Timestamp::from_millis;

        let mut builder = BatchBuilder::new(codec);
        builder.push(time(1), Some(&long_key(1)), Some(b"a"), &[]);
        builder.push(time(9), Some(&long_key(2)), None, &[]);
        builder.push(time(3), None, Some(b"b"), &vec![header; 50_000]);
        builder.push(time(4), Some(&long_key(1)), Some(&[7; 100_000]), &[]);
        builder.push(time(5), Some(b""), Some(b""), &[]);
        builder.build()
    }

    #[test]
    fn a_scan_tells_long_keys_apart_without_copying_them() {
        for codec in Compression::ALL {
            let mut keys = Vec::new();
            let mut tombstones = Vec::new();
            let scanned = large_records(codec).scan_all(|record| {
                keys.push(record.key.map(<[u8]>::to_vec));
                if !record.has_value {
                    tombstones.push((record.offset.get(), record.timestamp.millis()));
                }
            });

            assert_eq!(scanned, Ok(()), "{codec}");
            assert_eq!(tombstones, [(1, 9)]);
            assert_eq!(keys[0].as_ref().unwrap().len(), KEY_PREFIX + 16);
            assert!(keys[0] == keys[3] && keys[0] != keys[1], "{codec}");
            assert_eq!(keys[2], None);
            assert_eq!(keys[4], Some(Vec::new()));
        }
    }

    #[test]
    fn retained_records_are_unchanged() {
        for codec in Compression::ALL {
            let batch = large_records(codec);
            assert_eq!(batch.retain(|_| true), Ok(None));

            let reduced = batch.retain(|record| record.has_value).unwrap().unwrap();
            let mut expected = batch.records().unwrap();
            expected.remove(1);
            assert!(reduced.records().unwrap() == expected, "{codec}");
            assert_eq!(reduced.header().compression, codec);
            assert_eq!(reduced.header().max_timestamp.millis(), 5);
        }
    }

    #[test]
    fn a_scan_ends_at_its_limit() {
        let batch = large_records(Compression::Zstd);
        let limit = 4 * KEY_PREFIX;
        let mut scan = batch.scan(limit).unwrap();

        assert!(scan.next_record().unwrap().is_some());
        assert_eq!(scan.next_record(), Err(BatchError::TooLarge { limit }));
    }
}
