//! The results of a load, and the errors that prevent a load from running.

use std::time::Duration;

use quorate_client::ClientError;
use quorate_types::NodeId;
use serde::Serialize;
use tokio::task::JoinError;

use crate::latencies::Percentiles;
use crate::reader::ReadFailed;
use crate::writer::WriterFailed;

/// The results of a load. The JSON form is stable: fields may be added, but are never renamed.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Report {
    /// Measured records: acknowledged or read.
    pub records: u64,
    /// Records of the warm-up, which are not measured.
    pub warm_up_records: u64,
    /// Records that failed or whose outcome is unknown, in the whole run with its warm-up. With a
    /// rate, this includes scheduled records that were never sent.
    pub failed: u64,
    /// The first error.
    pub first_error: Option<String>,
    /// The length of the measured part, from the end of the warm-up to the last measured record.
    pub seconds: f64,
    /// Measured records per second.
    pub records_per_second: f64,
    /// Bytes of their keys and values per second, in 10^6 bytes.
    pub mb_per_second: f64,
    /// Latencies of the measured records, or of the measured fetches if the load only reads.
    #[serde(flatten)]
    pub latency: Percentiles,
    /// The longest delay of the load generator behind its schedule; `None` if the load has no target rate.
    pub behind_ms: Option<f64>,
    /// How long the load generator waited for space in the producer's buffer or for its in-flight
    /// limit, summed over all producers.
    pub buffer_wait_ms: f64,
    /// Whether the load was stopped early.
    pub stopped_early: bool,
    /// CPU time of this process in the measured part.
    pub cpu_seconds: f64,
    /// CPU time of this process per 10^9 bytes of records.
    pub cpu_seconds_per_gb: Option<f64>,
    /// CPU time of all nodes; `None` if they do not run on this machine.
    pub nodes_cpu_seconds: Option<f64>,
    /// CPU time of all nodes per 10^9 bytes of records.
    pub nodes_cpu_seconds_per_gb: Option<f64>,
    /// For transactions with a reader: the time from the commit response until the reader receives the records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub readable: Option<Percentiles>,
    /// Additional results of a failover load.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub failover: Option<FailoverReport>,
    /// Additional results of a queue load.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<QueueReport>,
}

/// The checks of a queue load. They cover the whole run, including the warm-up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct QueueReport {
    /// Records that were written before the workers started.
    pub written: u64,
    /// Records whose accept was confirmed.
    pub accepted: u64,
    /// Records that no worker accepted, although the queue counts them as finished or has stopped delivering.
    pub missing: u64,
    /// Deliveries of records whose accept had been confirmed.
    pub delivered_after_accept: u64,
    /// Deliveries of records after a later record with the same key.
    pub out_of_order: u64,
}

/// The results of a failover load, in addition to its latencies.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct FailoverReport {
    /// The longest time without an acknowledgment in any partition: one entry per kill, or,
    /// without kills, one per event that changed leaders.
    pub gaps_ms: Vec<f64>,
    /// The same gaps with their causes.
    pub gaps: Vec<Gap>,
    /// Requested kills that did not happen, or whose gap had not ended when the load did.
    pub kills_missing: u64,
    /// The number of observed leader changes.
    pub leader_changes: u64,
    /// The number of errors found in the log: acknowledged records that are lost or moved, and
    /// records that are duplicated, invented or out of order.
    pub violations: u64,
    /// The first few violations in full.
    pub first_violations: Vec<String>,
    /// The number of acknowledged records that were checked.
    pub checked: u64,
}

/// A gap in the acknowledgments.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Gap {
    /// Its length.
    pub gap_ms: f64,
    /// The partitions whose leader changed, or that stopped acknowledging.
    pub partitions: Vec<u32>,
    /// Whether some of these partitions had not recovered when the load ended.
    pub open: bool,
    /// The killed node, if this load killed one.
    pub killed: Option<u32>,
    /// Whether that node ran the active controller.
    pub controller: Option<bool>,
}

/// Why a load could not run.
#[derive(Debug, thiserror::Error)]
pub enum LoadFailed {
    /// A call that the load needs has failed.
    #[error("{what}: {source}")]
    Client {
        /// What was attempted.
        what: &'static str,
        /// The error.
        source: ClientError,
    },
    /// The cluster did not reach a state in time.
    #[error("waited {seconds} s for {what}: {why}")]
    NotInTime {
        /// The state.
        what: &'static str,
        /// How long the load waited for it.
        seconds: u64,
        /// The last state that was observed.
        why: String,
    },
    /// A node could not be killed or started.
    #[error("node {node} was not {what}: {source}")]
    Node {
        /// The node.
        node: NodeId,
        /// What was attempted.
        what: &'static str,
        /// The cause.
        source: std::io::Error,
    },
    /// A writer could not finish.
    #[error(transparent)]
    Writer(#[from] WriterFailed),
    /// The log could not be read back, so it was not checked.
    #[error("the log could not be checked: {0}")]
    Check(#[from] ReadFailed),
    /// A task of the load panicked.
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl LoadFailed {
    pub(crate) fn client(what: &'static str) -> impl FnOnce(ClientError) -> Self {
        move |source| Self::Client { what, source }
    }
}

/// Milliseconds, to the microsecond.
pub(crate) fn millis(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1_000.0
}

impl Report {
    /// Computes the rates. `bytes` are those of the measured records.
    pub(crate) fn set_rates(&mut self, bytes: u64, elapsed: Duration) {
        self.seconds = elapsed.as_secs_f64();
        if elapsed > Duration::ZERO {
            self.records_per_second = self.records as f64 / self.seconds;
            self.mb_per_second = bytes as f64 / 1e6 / self.seconds;
        }
        let gigabytes = (bytes > 0).then_some(bytes as f64 / 1e9);
        self.cpu_seconds_per_gb = gigabytes.map(|gb| self.cpu_seconds / gb);
        self.nodes_cpu_seconds_per_gb = gigabytes
            .zip(self.nodes_cpu_seconds)
            .map(|(gb, seconds)| seconds / gb);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(report: &Report) -> Vec<String> {
        let value = serde_json::to_value(report).unwrap();
        value.as_object().unwrap().keys().cloned().collect()
    }

    #[test]
    fn the_json_keeps_its_names() {
        let always = [
            "behind_ms",
            "buffer_wait_ms",
            "cpu_seconds",
            "cpu_seconds_per_gb",
            "failed",
            "first_error",
            "max_ms",
            "mb_per_second",
            "nodes_cpu_seconds",
            "nodes_cpu_seconds_per_gb",
            "p50_ms",
            "p999_ms",
            "p99_ms",
            "records",
            "records_per_second",
            "seconds",
            "stopped_early",
            "warm_up_records",
        ];
        let mut report = Report::default();
        assert_eq!(names(&report), always);
        report.failover = Some(FailoverReport::default());
        let mut more = always.map(str::to_owned).to_vec();
        let of_failover = [
            "checked",
            "gaps",
            "gaps_ms",
            "kills_missing",
            "leader_changes",
            "violations",
            "first_violations",
        ];
        more.extend(of_failover.map(str::to_owned));
        more.sort();
        assert_eq!(names(&report), more);
    }

    #[test]
    fn rates_are_of_the_measured_time() {
        let mut report = Report {
            records: 1_000,
            cpu_seconds: 1.0,
            nodes_cpu_seconds: Some(4.0),
            ..Report::default()
        };
        report.set_rates(2_000_000, Duration::from_millis(500));
        assert_eq!(report.records_per_second, 2_000.0);
        assert_eq!(report.mb_per_second, 4.0);
        assert_eq!(report.cpu_seconds_per_gb, Some(500.0));
        assert_eq!(report.nodes_cpu_seconds_per_gb, Some(2_000.0));
        report.set_rates(0, Duration::ZERO);
        assert_eq!(report.cpu_seconds_per_gb, None);
    }
}
