//! The options of a producer, and the records that it sends.

use std::time::Duration;

use quorate_record::{Compression, RecordHeader};
use quorate_types::{Acks, PartitionId, Timestamp};

/// Options of a [`Producer`](crate::Producer).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerOptions {
    /// Which replicas must have a record before it counts as delivered (default: all in-sync ones).
    pub acks: Acks,
    /// How long a batch waits for more records (default 5 ms).
    pub linger: Duration,
    /// The maximum uncompressed size of a batch (default 1,000,000). A batch stops waiting for `linger` once it is full or
    /// reaches 256 KiB. It grows beyond 256 KiB only while it is queued behind earlier batches.
    pub batch_bytes: usize,
    /// How batches are compressed (default: no compression).
    pub compression: Compression,
    /// Unacknowledged batches per partition (1–5, default 5).
    pub in_flight: usize,
    /// Memory for records that are not delivered yet (default 32 MiB).
    /// [`Producer::send`](crate::Producer::send) waits while it is full.
    pub buffer_bytes: usize,
    /// How long a record is retried before it fails (default 120 s, at most a day). Keep it below
    /// the cluster's `producer-id-expiration`, or a retry may duplicate the record.
    pub delivery_timeout: Duration,
    /// How long a leader may wait for its followers to acknowledge a batch (default 30 s).
    pub request_timeout: Duration,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self {
            acks: Acks::All,
            linger: Duration::from_millis(5),
            batch_bytes: 1_000_000,
            compression: Compression::None,
            in_flight: 5,
            buffer_bytes: 32 << 20,
            delivery_timeout: Duration::from_secs(120),
            request_timeout: Duration::from_secs(30),
        }
    }
}

/// A record to send.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProducerRecord<'a> {
    /// The key. It determines the partition unless `partition` is set.
    pub key: Option<&'a [u8]>,
    /// The value.
    pub value: Option<&'a [u8]>,
    /// The headers.
    pub headers: &'a [RecordHeader],
    /// The record's timestamp (default: the time of [`Producer::send`](crate::Producer::send)).
    pub timestamp: Option<Timestamp>,
    /// The partition. By default, records with a key are partitioned by its hash. Records without a key go to one
    /// partition until they fill a batch or 256 KiB, then to the next.
    pub partition: Option<PartitionId>,
}

impl ProducerRecord<'_> {
    /// The bytes that the record occupies in a buffer: its key, value and headers, plus 32 bytes of overhead.
    pub(crate) fn size(&self) -> usize {
        let headers = self
            .headers
            .iter()
            .map(|header| header.key.len() + header.value.as_ref().map_or(0, |value| value.len()));
        self.key.map_or(0, <[u8]>::len)
            + self.value.map_or(0, <[u8]>::len)
            + headers.sum::<usize>()
            + 32
    }
}
