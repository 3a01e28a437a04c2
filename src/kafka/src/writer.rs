//! A manual encoder for responses that carry records or need exact control of their bytes, and for the requests of links.
//! All other responses are encoded by the `kafka-protocol` crate.

use crate::reader::Encoding;
use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::protocol::Encodable;
use quorate_types::TopicId;

/// Records smaller than this are copied into the response, which is cheaper than sending them as a separate piece.
const COPY_THRESHOLD: usize = 4 << 10;
/// A list of structures is split into pieces of about this size, which avoids reallocating and copying a large buffer.
const PIECE_BYTES: usize = 60 << 10;

/// A response body under construction.
pub(crate) struct Writer {
    /// The completed pieces of the body.
    pieces: Vec<Bytes>,
    /// The piece that is being written.
    last: BytesMut,
    encoding: Encoding,
}

impl Writer {
    pub(crate) fn new(encoding: Encoding) -> Self {
        Self {
            pieces: Vec::new(),
            last: BytesMut::with_capacity(128),
            encoding,
        }
    }

    /// Creates a writer for the content of a tagged field, which always has the flexible encoding.
    pub(crate) fn for_tagged_field() -> Self {
        Self::new(Encoding::Flexible)
    }

    pub(crate) fn finish(mut self) -> Vec<Bytes> {
        if !self.last.is_empty() {
            self.pieces.push(self.last.freeze());
        }
        self.pieces
    }

    pub(crate) fn bool(&mut self, value: bool) {
        self.last.put_u8(value.into());
    }

    pub(crate) fn i8(&mut self, number: i8) {
        self.last.put_i8(number);
    }

    pub(crate) fn i16(&mut self, number: i16) {
        self.last.put_i16(number);
    }

    pub(crate) fn i32(&mut self, number: i32) {
        self.last.put_i32(number);
    }

    pub(crate) fn i64(&mut self, number: i64) {
        self.last.put_i64(number);
    }

    pub(crate) fn topic_id(&mut self, id: TopicId) {
        self.last.put_slice(id.as_bytes());
    }

    fn unsigned_varint(&mut self, mut number: usize) {
        while number >= 0x80 {
            self.last.put_u8(number as u8 | 0x80);
            number >>= 7;
        }
        self.last.put_u8(number as u8);
    }

    pub(crate) fn nullable_string(&mut self, value: Option<&str>) {
        match (self.encoding, value) {
            (Encoding::Flexible, _) => self.unsigned_varint(value.map_or(0, |text| text.len() + 1)),
            (Encoding::Classic, Some(text)) => {
                self.i16(i16::try_from(text.len()).unwrap_or(i16::MAX))
            }
            (Encoding::Classic, None) => self.i16(-1),
        }

        let text = value.unwrap_or_default();
        // Only an error message can be too long, and it is safe to truncate.
        let end = if self.encoding == Encoding::Flexible {
            text.len()
        } else {
            text.len().min(i16::MAX as usize)
        };
        self.last.put_slice(&text.as_bytes()[..end]);
    }

    pub(crate) fn string(&mut self, text: &str) {
        self.nullable_string(Some(text));
    }

    /// Writes the length of an array, or `None` for null.
    pub(crate) fn count(&mut self, items: Option<usize>) {
        if self.encoding == Encoding::Flexible {
            self.unsigned_varint(items.map_or(0, |count| count + 1));
        } else {
            let count = items.map_or(-1, |count| i32::try_from(count).unwrap_or(i32::MAX));
            self.i32(count);
        }
    }

    /// Writes one item of an array.
    ///
    /// # Panics
    /// If a field is set that the version does not support. The tests encode every version.
    pub(crate) fn structure(&mut self, structure: &impl Encodable, version: i16) {
        let encoded = structure.encode(&mut self.last, version);
        encoded.expect("the version has all fields that are set");

        if self.last.len() >= PIECE_BYTES {
            self.pieces.push(std::mem::take(&mut self.last).freeze());
        }
    }

    /// Writes the records of a partition. Large ones are not copied.
    pub(crate) fn records(&mut self, records: Bytes) {
        self.count(Some(records.len()));
        if records.len() < COPY_THRESHOLD {
            self.last.put_slice(&records);
            return;
        }
        self.pieces.push(std::mem::take(&mut self.last).freeze());
        self.pieces.push(records);
    }

    /// Writes the tagged fields at the end of a structure, which must be in ascending order of their tags. Writes
    /// nothing if the version is not flexible.
    pub(crate) fn tags(&mut self, fields: &[(usize, Writer)]) {
        if self.encoding == Encoding::Classic {
            return;
        }
        self.unsigned_varint(fields.len());
        for (tag, field) in fields {
            self.unsigned_varint(*tag);
            self.unsigned_varint(field.last.len());
            self.last.put_slice(&field.last);
        }
    }
}
