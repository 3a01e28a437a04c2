//! Decoded records.

use std::fmt;

use bytes::{Bytes, BytesMut};
use quorate_types::{Offset, RecordPart, Timestamp};

use crate::fields::{take_field, write_field};

/// A record with its offset and timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The offset in the partition.
    pub offset: Offset,
    /// Set by the producer or by the leader, depending on `message.timestamp.type`.
    pub timestamp: Timestamp,
    /// Records with the same key go to the same partition.
    pub key: Option<Bytes>,
    /// The content; `None` is a tombstone, which marks the key as deleted.
    pub value: Option<Bytes>,
    /// Additional fields, in the producer's order.
    pub headers: Headers,
}

impl Record {
    /// The size of the key, the value and the encoded headers, in bytes.
    pub fn content_len(&self) -> usize {
        let len = |field: &Option<Bytes>| field.as_ref().map_or(0, Bytes::len);
        len(&self.key) + len(&self.value) + self.headers.encoded_len()
    }

    /// The key or the value, unless it is null.
    #[inline]
    pub fn part(&self, part: RecordPart) -> Option<&Bytes> {
        match part {
            RecordPart::Key => self.key.as_ref(),
            RecordPart::Value => self.value.as_ref(),
        }
    }

    /// The value of the header that names the schema of the key or the value (SR-16).
    #[inline]
    pub fn schema_header(&self, part: RecordPart) -> Option<Bytes> {
        if self.headers.is_empty() {
            return None;
        }
        self.headers.last_value(part.schema_header())
    }

    /// Returns a copy that has its own memory, and so does not keep the record's whole batch alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        let headers = Bytes::copy_from_slice(&self.headers.encoded);
        Self {
            offset: self.offset,
            timestamp: self.timestamp,
            key: self.key.as_deref().map(Bytes::copy_from_slice),
            value: self.value.as_deref().map(Bytes::copy_from_slice),
            headers: Headers::from_checked(headers, self.headers.count),
        }
    }

    /// Like [`Self::detached`], but copies all records into one allocation.
    pub fn detach_all(records: &mut [Self]) {
        let mut memory = BytesMut::with_capacity(records.iter().map(Self::content_len).sum());
        for record in records {
            let fields = record.key.iter_mut().chain(&mut record.value);
            for field in fields.chain([&mut record.headers.encoded]) {
                if field.is_empty() {
                    *field = Bytes::new();
                } else {
                    memory.extend_from_slice(field);
                    *field = memory.split().freeze();
                }
            }
        }
    }
}

/// A record header. A record may have several headers with the same key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordHeader {
    /// The header's name.
    pub key: String,
    /// The header's value, which may be any bytes.
    pub value: Option<Bytes>,
}

/// The headers of a record.
///
/// The headers stay encoded until they are iterated over. An empty header takes 2 bytes in a batch but 56 as a
/// [`RecordHeader`], and a record can have millions of them. Server code must therefore check [`Self::len`] before it
/// collects them (SEC-35).
#[derive(Clone, Default)]
pub struct Headers {
    /// Well-formed names and values, without their count.
    encoded: Bytes,
    count: usize,
}

impl Headers {
    /// `encoded` must consist of `count` well-formed headers.
    pub(crate) fn from_checked(encoded: Bytes, count: usize) -> Self {
        Self { encoded, count }
    }

    /// The number of headers.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether the record has no headers.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The size of the encoded headers, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.encoded.len()
    }

    pub(crate) fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    /// The value of the last header with this name, unless that is null.
    pub fn last_value(&self, name: &str) -> Option<Bytes> {
        let mut rest = self.encoded.clone();
        let mut last = None;
        for _ in 0..self.count {
            let mut field = || take_field(&mut rest).expect("the headers are well formed");
            let has_name = field().is_some_and(|key| key == name);
            let value = field();
            if has_name {
                last = value;
            }
        }
        last
    }

    /// Returns the headers whose names do not start with `prefix`. They keep their encoding, even if a name is not UTF-8.
    #[must_use]
    pub fn without_prefix(&self, prefix: &str) -> Self {
        let mut rest = self.encoded.clone();
        let mut encoded = Vec::new();
        let mut count = 0;
        for _ in 0..self.count {
            let start = self.encoded.len() - rest.len();
            let mut field = || take_field(&mut rest).expect("the headers are well formed");
            let has_prefix = field().is_some_and(|name| name.starts_with(prefix.as_bytes()));
            let _value = field();
            if !has_prefix {
                let end = self.encoded.len() - rest.len();
                encoded.extend_from_slice(&self.encoded[start..end]);
                count += 1;
            }
        }
        Self::from_checked(encoded.into(), count)
    }

    /// Returns these headers followed by `others`.
    #[must_use]
    pub fn followed_by(&self, others: &Self) -> Self {
        let encoded = [self.encoded(), others.encoded()].concat();
        Self::from_checked(encoded.into(), self.count + others.count)
    }

    /// Decodes the headers one by one.
    pub fn iter(&self) -> impl Iterator<Item = RecordHeader> + use<> {
        let mut rest = self.encoded.clone();
        (0..self.count).map(move |_| {
            let mut field = || take_field(&mut rest).expect("the headers are well formed");
            let name = field().unwrap_or_default();
            RecordHeader {
                // Kafka's brokers accept any bytes as a name, and its clients replace invalid UTF-8.
                key: String::from_utf8_lossy(&name).into_owned(),
                value: field(),
            }
        })
    }

    /// The names as they are stored, which need not be UTF-8.
    pub(crate) fn raw_names(&self) -> impl Iterator<Item = Bytes> + use<> {
        let mut rest = self.encoded.clone();
        (0..self.count).map(move |_| {
            let mut field = || take_field(&mut rest).expect("the headers are well formed");
            let name = field().unwrap_or_default();
            let _value = field();
            name
        })
    }

    /// Decodes all headers.
    pub fn to_vec(&self) -> Vec<RecordHeader> {
        self.iter().collect()
    }
}

impl FromIterator<RecordHeader> for Headers {
    fn from_iter<I: IntoIterator<Item = RecordHeader>>(headers: I) -> Self {
        let mut encoded = Vec::new();
        let mut count = 0;
        for header in headers {
            write_field(&mut encoded, Some(header.key.as_bytes()));
            write_field(&mut encoded, header.value.as_deref());
            count += 1;
        }
        Self::from_checked(encoded.into(), count)
    }
}

impl PartialEq for Headers {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Headers {}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
