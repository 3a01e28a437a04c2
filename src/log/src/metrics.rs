//! Metrics of the flusher: number of syncs, their duration and the partitions they cover.

use std::time::Duration;

use metrics::{Counter, Histogram, Unit, counter, describe_counter, describe_histogram, histogram};

/// Describes the log's metrics. Call it once, after the recorder is installed.
pub fn describe() {
    describe_counter!(
        "quorate_log_flushes_total",
        "Group commits, each of which flushes the new records of all partitions to disk"
    );
    describe_counter!(
        "quorate_log_flushed_partitions_total",
        "Partitions with new records, summed over all group commits"
    );
    describe_counter!(
        "quorate_log_journaled_partitions_total",
        "Flushed partitions whose new records were made durable in the journal, without an fsync of their own"
    );
    describe_counter!(
        "quorate_log_flush_errors_total",
        "Partitions whose fsync failed"
    );
    describe_histogram!(
        "quorate_log_flush_duration_seconds",
        Unit::Seconds,
        "Duration of a group commit"
    );
}

pub(crate) struct FlushMetrics {
    flushes: Counter,
    partitions: Counter,
    journaled: Counter,
    errors: Counter,
    duration: Histogram,
}

impl FlushMetrics {
    pub(crate) fn new() -> Self {
        Self {
            flushes: counter!("quorate_log_flushes_total"),
            partitions: counter!("quorate_log_flushed_partitions_total"),
            journaled: counter!("quorate_log_journaled_partitions_total"),
            errors: counter!("quorate_log_flush_errors_total"),
            duration: histogram!("quorate_log_flush_duration_seconds"),
        }
    }

    pub(crate) fn record_journaled(&self, partitions: usize) {
        self.journaled.increment(partitions as u64);
    }

    pub(crate) fn record(&self, partitions: usize, errors: usize, duration: Duration) {
        self.flushes.increment(1);
        self.partitions.increment(partitions as u64);
        self.errors.increment(errors as u64);
        self.duration.record(duration.as_secs_f64());
    }
}
