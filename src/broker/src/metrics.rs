//! The broker's metrics.

use std::sync::Arc;
use std::time::Duration;

use metrics::{
    Counter, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram,
    histogram,
};
use quorate_replication::{ProduceError, Produced};

use crate::totals::TotalCounters;

/// The fill level of a bounded queue or memory budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Queue {
    /// Its label in the metrics.
    pub name: &'static str,
    /// Entries, or bytes if the name ends in `_bytes`.
    pub used: usize,
    /// The upper limit of `used`, in the same unit.
    pub limit: usize,
}

/// Registers the help texts of the broker's metrics. Call it once, after the recorder is installed.
pub fn describe() {
    describe_counter!(
        "quorate_produced_batches_total",
        "Batches that this node has acknowledged as the leader"
    );
    describe_counter!(
        "quorate_produced_records_total",
        "Records that this node has acknowledged as the leader"
    );
    describe_counter!(
        "quorate_produced_bytes_total",
        Unit::Bytes,
        "Bytes of the batches that this node has acknowledged as the leader"
    );
    describe_counter!(
        "quorate_produce_errors_total",
        "Batches that were rejected or not acknowledged in time, by error code"
    );
    describe_histogram!(
        "quorate_produce_stage_duration_seconds",
        Unit::Seconds,
        "Time that a batch spends in each stage. `memory`: waiting for memory; `queue`: waiting for the \
         leader; `commit`: append, fsync and replication until the response"
    );
    describe_counter!(
        "quorate_fetched_bytes_total",
        Unit::Bytes,
        "Bytes of batches read for consumers"
    );
    describe_counter!(
        "quorate_follower_fetched_bytes_total",
        Unit::Bytes,
        "Bytes of batches read from followers, for consumers in this node's rack"
    );
    describe_counter!(
        "quorate_fetch_reads_total",
        "Reads for consumers, from memory and from disk"
    );
    describe_disk_work();
    describe_transactions();
    describe_counter!(
        "quorate_group_heartbeats_total",
        "Heartbeats from members of the groups that this node coordinates"
    );
    describe_counter!(
        "quorate_group_commit_items_total",
        "Committed offsets that this node has proposed to the metadata quorum"
    );
    describe_counter!(
        "quorate_group_commit_proposals_total",
        "Offset commit proposals, each of which is one entry in the metadata log"
    );
    describe_counter!(
        "quorate_group_changes_total",
        "Changes of group membership that this node has proposed"
    );
    describe_counter!(
        "quorate_group_change_proposals_total",
        "Group membership proposals, each of which is one entry in the metadata log"
    );
    describe_gauge!(
        "quorate_groups_coordinated",
        "Groups with members that this node coordinates"
    );
}

fn describe_transactions() {
    describe_counter!(
        "quorate_transactions_total",
        "Transactions that this node has ended, by outcome"
    );
    describe_gauge!(
        "quorate_transactions_open",
        "Transactions that are open in the partitions that this node leads"
    );
    describe_gauge!(
        "quorate_transaction_oldest_age_seconds",
        Unit::Seconds,
        "Age of the oldest open transaction in the partitions that this node leads"
    );
    describe_histogram!(
        "quorate_transaction_marker_duration_seconds",
        Unit::Seconds,
        "Time from when this node learns a transaction's outcome until its marker is written to a partition"
    );
}

fn describe_disk_work() {
    describe_counter!(
        "quorate_replication_read_bytes_total",
        Unit::Bytes,
        "Bytes that this node has read from log files for followers, because they were not in its cache"
    );
    describe_counter!(
        "quorate_scrubbed_bytes_total",
        Unit::Bytes,
        "Bytes of closed segments that were checked for damage"
    );
    describe_counter!(
        "quorate_repaired_segments_total",
        "Damaged segments that were repaired from another replica"
    );
    describe_counter!(
        "quorate_moved_bytes_total",
        Unit::Bytes,
        "Bytes that this node has received for replica moves"
    );
    describe_counter!(
        "quorate_compacted_bytes_total",
        Unit::Bytes,
        "Bytes that compaction has removed from the logs"
    );
}

pub(crate) struct ProduceMetrics {
    totals: Arc<TotalCounters>,
    batches: Counter,
    records: Counter,
    bytes: Counter,
    queue: Histogram,
    commit: Histogram,
}

fn stage(name: &'static str) -> Histogram {
    histogram!("quorate_produce_stage_duration_seconds", "stage" => name)
}

impl ProduceMetrics {
    pub(crate) fn new(totals: Arc<TotalCounters>) -> Self {
        Self {
            totals,
            batches: counter!("quorate_produced_batches_total"),
            records: counter!("quorate_produced_records_total"),
            bytes: counter!("quorate_produced_bytes_total"),
            queue: stage("queue"),
            commit: stage("commit"),
        }
    }

    pub(crate) fn record_queue_time(&self, queue_time: Duration) {
        self.queue.record(queue_time.as_secs_f64());
    }

    pub(crate) fn record_answer(
        &self,
        result: &Result<Produced, ProduceError>,
        bytes: usize,
        records: u32,
        latency: Duration,
    ) {
        self.commit.record(latency.as_secs_f64());
        match result {
            Ok(_) => {
                self.batches.increment(1);
                self.records.increment(records.into());
                self.bytes.increment(bytes as u64);
                self.totals.add_written(bytes, records, latency);
            }
            Err(error) => count_error(error),
        }
    }
}

pub(crate) fn count_error(error: &ProduceError) {
    counter!("quorate_produce_errors_total", "code" => error.code().name()).increment(1);
}

/// The histogram of the time that produce requests wait for memory.
pub(crate) fn memory_wait() -> Histogram {
    stage("memory")
}

/// Where a read for a consumer found its batches.
pub(crate) enum ReadSource {
    Memory,
    Disk,
}

pub(crate) struct FetchMetrics {
    totals: Arc<TotalCounters>,
    bytes: Counter,
    pub(crate) follower_bytes: Counter,
    memory: Counter,
    disk: Counter,
}

impl FetchMetrics {
    pub(crate) fn new(totals: Arc<TotalCounters>) -> Self {
        let reads = |from: &'static str| counter!("quorate_fetch_reads_total", "from" => from);
        Self {
            totals,
            bytes: counter!("quorate_fetched_bytes_total"),
            follower_bytes: counter!("quorate_follower_fetched_bytes_total"),
            memory: reads("memory"),
            disk: reads("disk"),
        }
    }

    pub(crate) fn record_read(&self, bytes: usize, source: ReadSource) {
        self.totals.add_read(bytes);
        self.bytes.increment(bytes as u64);
        let reads = match source {
            ReadSource::Memory => &self.memory,
            ReadSource::Disk => &self.disk,
        };
        reads.increment(1);
    }
}
