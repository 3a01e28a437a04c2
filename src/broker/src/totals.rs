//! A broker's cumulative traffic counters. The console's history is computed from their differences.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The number of buckets in the latency histogram. Each starts at √2 times the latency of the previous one.
pub const LATENCY_BUCKETS: usize = 32;
/// The latency at which the second bucket starts, in ms.
const SECOND_BUCKET_MS: f64 = 0.1;

/// The totals since the broker started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Totals {
    /// Bytes of the batches that this node has acknowledged as the leader.
    pub written_bytes: u64,
    /// The records in those batches.
    pub written_records: u64,
    /// Bytes of the batches read for consumers.
    pub read_bytes: u64,
    /// A histogram of batches by the time that their append, flush and replication took.
    pub latencies: [u64; LATENCY_BUCKETS],
}

/// The lower bound of a bucket in ms, which is 0 for the first one.
pub fn latency_bucket_start(bucket: usize) -> f64 {
    match bucket {
        0 => 0.0,
        bucket => SECOND_BUCKET_MS * 2f64.powf((bucket - 1) as f64 / 2.0),
    }
}

/// The bucket of a latency.
fn latency_bucket(latency: Duration) -> usize {
    let steps = (latency.as_secs_f64() * 1_000.0 / SECOND_BUCKET_MS).log2() * 2.0;
    // A latency in the first bucket gives a negative number, or negative infinity if it is 0.
    ((steps + 1.0).max(0.0) as usize).min(LATENCY_BUCKETS - 1)
}

#[derive(Debug, Default)]
pub(crate) struct TotalCounters {
    written_bytes: AtomicU64,
    written_records: AtomicU64,
    read_bytes: AtomicU64,
    latencies: [AtomicU64; LATENCY_BUCKETS],
}

impl TotalCounters {
    pub(crate) fn add_written(&self, bytes: usize, records: u32, latency: Duration) {
        self.written_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        self.written_records
            .fetch_add(records.into(), Ordering::Relaxed);
        if let Some(bucket) = self.latencies.get(latency_bucket(latency)) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn add_read(&self, bytes: usize) {
        self.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> Totals {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Totals {
            written_bytes: load(&self.written_bytes),
            written_records: load(&self.written_records),
            read_bytes: load(&self.read_bytes),
            latencies: std::array::from_fn(|bucket| load(&self.latencies[bucket])),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_belongs_to_the_bucket_whose_bounds_are_around_it() {
        for micros in [0, 50, 100, 141, 142, 1_000, 6_200, 250_000, 3_000_000] {
            let bucket = latency_bucket(Duration::from_micros(micros));
            let millis = micros as f64 / 1_000.0;
            assert!(latency_bucket_start(bucket) <= millis, "{micros}: {bucket}");
            assert!(
                millis < latency_bucket_start(bucket + 1),
                "{micros}: {bucket}"
            );
        }
        assert_eq!(
            latency_bucket(Duration::from_secs(600)),
            LATENCY_BUCKETS - 1
        );
    }
}
