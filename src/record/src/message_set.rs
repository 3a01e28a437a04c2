//! Converts between record batches and *message sets*, Kafka's legacy formats 0 and 1, which have one CRC per message.
//!
//! Old clients still use these formats. Their message sets are converted to batches when they produce, and batches are
//! converted to message sets when they fetch.

use bytes::Bytes;
use quorate_types::{Compression, Offset, Timestamp, TimestampType};
use xxhash_rust::xxh32::xxh32;

use crate::batch::Batch;
use crate::builder::BatchBuilder;
use crate::compression::decompress;
use crate::header::BatchError;

/// The size of the offset and size fields that precede a message's CRC.
const MESSAGE_HEAD: usize = 12;
/// A batch may be this many times as large as the message set that it was converted from, plus [`GROWTH_BYTES`].
const MAX_GROWTH: usize = 8;
const GROWTH_BYTES: usize = 1 << 10;
const CORRUPT: BatchError = BatchError::Records("a message is cut off or has an impossible length");

/// The fields of one message.
struct Message<'a> {
    attributes: u8,
    /// `None` in format 0, and if the producer set no timestamp.
    timestamp: Option<Timestamp>,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    magic: u8,
}

fn crc32(bytes: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, bytes) as u32
}

fn take<'a>(bytes: &mut &'a [u8], count: usize) -> Result<&'a [u8], BatchError> {
    let (head, rest) = bytes.split_at_checked(count).ok_or(CORRUPT)?;
    *bytes = rest;
    Ok(head)
}

fn take_array<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], BatchError> {
    let mut array = [0; N];
    array.copy_from_slice(take(bytes, N)?);
    Ok(array)
}

/// Reads a key or value. Returns `None` for null.
fn take_field<'a>(bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>, BatchError> {
    let length = i32::from_be_bytes(take_array(bytes)?);
    match usize::try_from(length) {
        Ok(size) => take(bytes, size).map(Some),
        Err(_) if length == -1 => Ok(None),
        Err(_) => Err(CORRUPT),
    }
}

fn take_message<'a>(set: &mut &'a [u8]) -> Result<Message<'a>, BatchError> {
    let _offset = take_array::<8>(set)?;
    let size = usize::try_from(i32::from_be_bytes(take_array(set)?)).map_err(|_| CORRUPT)?;
    let mut message = take(set, size)?;

    let crc = u32::from_be_bytes(take_array(&mut message)?);
    let computed = crc32(message);
    if crc != computed {
        return Err(BatchError::Crc {
            stored: crc,
            computed,
        });
    }

    let [magic, attributes] = take_array(&mut message)?;
    let timestamp = match magic {
        0 => None,
        1 => Some(i64::from_be_bytes(take_array(&mut message)?)),
        _ => return Err(BatchError::Magic(magic as i8)),
    };
    Ok(Message {
        attributes,
        // −1 means that there is no timestamp.
        timestamp: timestamp
            .filter(|millis| *millis >= 0)
            .map(Timestamp::from_millis),
        key: take_field(&mut message)?,
        value: take_field(&mut message)?,
        magic,
    })
}

impl Batch {
    /// Converts a message set to a single batch, which uses the codec of the first message. Messages without a
    /// timestamp get `now`.
    ///
    /// # Errors
    /// [`BatchError`] if a message is malformed, if there is none, if they are larger than `limit` bytes when
    /// decompressed, or if the batch is more than eight times as large as the set.
    pub fn from_message_set(set: &[u8], now: Timestamp, limit: usize) -> Result<Self, BatchError> {
        let mut rest = set;
        let mut builder = None;
        let mut bytes_left = limit;
        while !rest.is_empty() {
            let message = take_message(&mut rest)?;
            let codec = Compression::from_id(i16::from(message.attributes & 7))
                .ok_or(BatchError::Compression(i16::from(message.attributes & 7)))?;
            let builder = builder.get_or_insert_with(|| BatchBuilder::new(codec));

            if codec == Compression::None {
                let timestamp = message.timestamp.unwrap_or(now);
                builder.push(timestamp, message.key, message.value, &[]);
                continue;
            }

            // The value of a compressed message is a message set.
            let value = Bytes::copy_from_slice(message.value.unwrap_or_default());
            let compressed = match (codec, message.magic) {
                (Compression::Lz4, 0) => with_lz4_checksum(value),
                _ => value,
            };
            let decompressed = decompress(codec, compressed, bytes_left)?;
            bytes_left -= decompressed.len();

            let mut messages = &decompressed[..];
            while !messages.is_empty() {
                let inner = take_message(&mut messages)?;
                if inner.attributes & 7 != 0 {
                    return Err(BatchError::Records(
                        "a compressed message contains another compressed message",
                    ));
                }
                let timestamp = inner.timestamp.or(message.timestamp).unwrap_or(now);
                builder.push(timestamp, inner.key, inner.value, &[]);
            }
        }

        let batch = match builder {
            Some(builder) if !builder.is_empty() => builder.build(),
            _ => return Err(BatchError::Records("there is no message")),
        };

        // A request keeps the batches of all its partitions in memory at once, so their growth must be limited. A batch
        // only grows this much if an uncompressed message precedes compressed ones, which no real client sends.
        let max_size = MAX_GROWTH * set.len() + GROWTH_BYTES;
        if batch.size() > max_size {
            return Err(BatchError::TooLarge { limit: max_size });
        }
        Ok(batch)
    }
}

/// Recomputes the header checksum of an LZ4 frame. Clients that write format 0 wrongly include the magic number in it.
fn with_lz4_checksum(frame: Bytes) -> Bytes {
    // The header has the magic number, two bytes of flags, and optionally the content size and a dictionary ID.
    let flags = frame.get(4).copied().unwrap_or(0);
    let content_size_len = if flags & 8 != 0 { 8 } else { 0 };
    let dictionary_id_len = if flags & 1 != 0 { 4 } else { 0 };
    let length = 6 + content_size_len + dictionary_id_len;
    let Some(checksum) = frame.get(4..length).map(|head| (xxh32(head, 0) >> 8) as u8) else {
        return frame;
    };

    let mut fixed = frame.to_vec();
    if let Some(byte) = fixed.get_mut(length) {
        *byte = checksum;
    }
    fixed.into()
}

/// Converts consecutive batches to an uncompressed message set in format 0 or 1, starting at offset `from`. Record
/// headers and control records are omitted.
///
/// The set ends before the message or batch that would exceed `limit` bytes, but its first message is always included.
///
/// # Errors
/// [`BatchError::TooLarge`] if the first batch is larger than `limit` bytes when decompressed, or another
/// [`BatchError`] if records cannot be decoded.
pub fn to_message_set(
    batches: Bytes,
    from: Offset,
    format: u8,
    limit: usize,
) -> Result<Bytes, BatchError> {
    let mut set = Vec::new();
    // Record headers are omitted, so the size of the set does not bound the work. Count the decompressed bytes, too.
    let mut decompressed = 0;
    for batch in Batch::split(batches)? {
        if set.is_empty() {
            decompressed = 0;
        }
        let records = match batch.iter(limit.saturating_sub(decompressed)) {
            Ok(records) => records,
            Err(BatchError::TooLarge { .. }) if !set.is_empty() => break,
            Err(error) => return Err(error),
        };
        decompressed += records.bytes_left();

        let header = batch.header();
        let is_log_append_time = header.timestamp_type == TimestampType::LogAppendTime;
        for record in records {
            let record = record?;
            if record.offset < from || header.is_control {
                continue;
            }

            let end = set.len();
            write_message(&mut set, format, is_log_append_time, &record);
            // Check the limit after each message, because an empty message is five times as large as an empty record.
            if set.len() > limit && end > 0 {
                set.truncate(end);
                return Ok(set.into());
            }
        }
    }
    Ok(set.into())
}

fn write_message(set: &mut Vec<u8>, format: u8, is_log_append_time: bool, record: &crate::Record) {
    let start = set.len();
    set.extend_from_slice(&record.offset.to_signed().to_be_bytes());
    // Placeholders for the size and the CRC, which are filled in below.
    set.extend_from_slice(&[0; 8]);

    set.push(format);
    set.push(if is_log_append_time && format == 1 {
        8
    } else {
        0
    });
    if format == 1 {
        set.extend_from_slice(&record.timestamp.millis().to_be_bytes());
    }
    for field in [&record.key, &record.value] {
        let length = field.as_ref().map_or(-1, |content| content.len() as i32);
        set.extend_from_slice(&length.to_be_bytes());
        set.extend_from_slice(field.as_deref().unwrap_or_default());
    }

    let body = start + MESSAGE_HEAD;
    let size = (set.len() - body) as u32;
    let crc = crc32(&set[body + 4..]);
    set[body - 4..body].copy_from_slice(&size.to_be_bytes());
    set[body..body + 4].copy_from_slice(&crc.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compression::compress;
    use crate::{Headers, Record, RecordHeader};

    const NOW: Timestamp = Timestamp::from_millis(77);

    fn record(offset: u64, key: Option<&'static [u8]>, value: Option<&'static [u8]>) -> Record {
        Record {
            offset: Offset::new(offset),
            timestamp: Timestamp::from_millis(5),
            key: key.map(Bytes::from_static),
            value: value.map(Bytes::from_static),
            headers: Headers::default(),
        }
    }

    fn records() -> Vec<Record> {
        vec![
            record(0, None, Some(b"v")),
            record(1, Some(b"k"), None),
            record(2, Some(b""), Some(b"")),
        ]
    }

    fn message_set(format: u8) -> Vec<u8> {
        let mut set = Vec::new();
        for record in &records() {
            write_message(&mut set, format, false, record);
        }
        set
    }

    /// A message with a compressed message set in it.
    fn packed(format: u8, codec: Compression) -> Vec<u8> {
        let mut inner = compress(codec, &message_set(format));
        if codec == Compression::Lz4 && format == 0 {
            // As old clients compute it.
            inner[6] = (xxh32(&inner[..6], 0) >> 8) as u8;
        }
        let mut outer = record(2, None, None);
        outer.value = Some(inner.into());
        let mut set = Vec::new();
        write_message(&mut set, format, false, &outer);
        set[MESSAGE_HEAD + 5] = codec.id() as u8;
        let crc = crc32(&set[MESSAGE_HEAD + 4..]);
        set[MESSAGE_HEAD..MESSAGE_HEAD + 4].copy_from_slice(&crc.to_be_bytes());
        set
    }

    #[test]
    fn message_sets_become_batches_and_batches_message_sets() {
        for format in [0, 1] {
            let plain = message_set(format);
            let mut sets = vec![(Compression::None, plain.clone())];
            for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4] {
                sets.push((codec, packed(format, codec)));
            }
            for (codec, set) in sets {
                let batch = Batch::from_message_set(&set, NOW, 1 << 20).unwrap();
                assert_eq!(batch.header().compression, codec);
                let mut expected = records();
                if format == 0 {
                    expected
                        .iter_mut()
                        .for_each(|record| record.timestamp = NOW);
                }
                assert_eq!(batch.records().unwrap(), expected, "{format} {codec:?}");
                let back = to_message_set(batch.bytes().clone(), Offset::ZERO, 0, 1 << 20);
                assert_eq!(back.unwrap(), message_set(0));
            }
        }
    }

    #[test]
    fn a_message_set_has_what_the_client_asks_for() {
        let mut builder = BatchBuilder::new(Compression::Zstd);
        let header = RecordHeader {
            key: "h".to_owned(),
            value: None,
        };
        for value in [&b"a"[..], b"b"] {
            builder.push(NOW, None, Some(value), std::slice::from_ref(&header));
        }
        let batch = builder.build();
        let both = [&batch.bytes()[..], batch.bytes()].concat();
        let one = to_message_set(both.clone().into(), Offset::new(1), 1, 40).unwrap();
        let message = take_message(&mut &one[..]).unwrap();
        assert_eq!(
            (message.value, message.timestamp),
            (Some(&b"b"[..]), Some(NOW))
        );
        assert_eq!(one.len(), 35, "the second batch does not fit");
        assert!(to_message_set(both.into(), Offset::ZERO, 0, 3).is_err());
    }

    #[test]
    fn the_messages_of_one_batch_end_at_the_limit() {
        let mut builder = BatchBuilder::new(Compression::Zstd);
        for _ in 0..1_000 {
            builder.push(NOW, None, None, &[]);
        }
        let batch = builder.build();

        let both = [&batch.bytes()[..], batch.bytes()].concat();
        let set = to_message_set(both.into(), Offset::ZERO, 1, 10_200).unwrap();
        assert_eq!(set.len(), 300 * 34);
    }

    #[test]
    fn a_compressed_message_does_not_become_a_large_uncompressed_batch() {
        let mut inner = Vec::new();
        let mut large = record(0, None, None);
        large.value = Some(vec![0; 1 << 20].into());
        write_message(&mut inner, 1, false, &large);

        let mut outer = record(0, None, None);
        outer.value = Some(compress(Compression::Gzip, &inner).into());
        let mut compressed = Vec::new();
        write_message(&mut compressed, 1, false, &outer);
        compressed[MESSAGE_HEAD + 5] = 1;
        let crc = crc32(&compressed[MESSAGE_HEAD + 4..]);
        compressed[MESSAGE_HEAD..MESSAGE_HEAD + 4].copy_from_slice(&crc.to_be_bytes());
        assert!(Batch::from_message_set(&compressed, NOW, 2 << 20).is_ok());

        let mixed = [message_set(1), compressed].concat();
        let refused = Batch::from_message_set(&mixed, NOW, 2 << 20);
        assert!(matches!(refused, Err(BatchError::TooLarge { .. })));
    }

    #[test]
    fn damaged_and_endless_message_sets_are_refused() {
        let mut damaged = message_set(1);
        *damaged.last_mut().unwrap() ^= 1;
        let parse = |set: &[u8]| Batch::from_message_set(set, NOW, 1 << 10);
        assert!(parse(&damaged).is_err());
        assert!(parse(&message_set(0)[..20]).is_err());
        assert!(parse(&[]).is_err());
        let mut outer = record(0, None, None);
        outer.value = Some(compress(Compression::Gzip, &vec![0; 1 << 20]).into());
        let mut bomb = Vec::new();
        write_message(&mut bomb, 1, false, &outer);
        bomb[MESSAGE_HEAD + 5] = 1;
        let crc = crc32(&bomb[MESSAGE_HEAD + 4..]);
        bomb[MESSAGE_HEAD..MESSAGE_HEAD + 4].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(parse(&bomb), Err(BatchError::TooLarge { limit: 1 << 10 }));
    }
}
