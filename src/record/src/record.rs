//! Decoded records.

use std::fmt;

use bytes::Bytes;
use quorate_types::{Offset, Timestamp};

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
