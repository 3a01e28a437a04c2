//! Copies batches from other replicas for repairs (R13).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use metrics::counter;
use quorate_log::{Copied, RepairError, RepairTicket, Repaired};
use quorate_metadata::DiskReport;
use quorate_quorum::QuorumHandle;
use quorate_types::{NodeId, Offset, TopicPartition};
use tokio::runtime::Handle;

use crate::Disk;
use crate::disk::reports::report_disk;
use crate::transport::ReplicationTransport;

/// How long a repair retries the same range. A follower may learn up to a second late what is committed.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause before the next attempt.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the repairs of a node's logs.
#[derive(Clone)]
pub(crate) struct Repairer {
    pub(crate) me: NodeId,
    pub(crate) transport: Arc<dyn ReplicationTransport>,
    pub(crate) quorum: QuorumHandle,
    pub(crate) runtime: Handle,
}

impl Repairer {
    /// Repairs a segment and reports the repair to the cluster. Blocks the calling thread.
    pub(crate) fn run(
        &self,
        partition: TopicPartition,
        ticket: RepairTicket<Disk>,
        sources: &[NodeId],
        has_stopped: &AtomicBool,
    ) -> Result<Repaired, RepairError> {
        let repaired = ticket.run(|range| {
            if has_stopped.load(Ordering::Acquire) {
                Err(RepairError::Stopped)
            } else {
                self.copy(partition, sources, range, has_stopped)
            }
        })?;

        if !repaired.copied.is_empty() {
            counter!("quorate_repaired_segments_total").increment(1);
            let ranges: Vec<String> = repaired
                .copied
                .iter()
                .map(|range| format!("{} to {}", range.start, range.end.get() - 1))
                .collect();
            let why = format!("offsets {} in {}", ranges.join(", "), repaired.path);
            let report = report_disk(self.quorum.clone(), self.me, DiskReport::Repaired, why);
            self.runtime.spawn(report);
        }
        Ok(repaired)
    }

    /// Reads from the first of `sources` that has the start of the range.
    fn copy(
        &self,
        partition: TopicPartition,
        sources: &[NodeId],
        range: Range<Offset>,
        has_stopped: &AtomicBool,
    ) -> Result<Copied, RepairError> {
        let start = Instant::now();
        loop {
            let mut errors = Vec::new();
            for source in sources {
                let image = self.quorum.image();
                let Some(broker) = image.broker(*source) else {
                    continue;
                };
                let request =
                    self.transport
                        .copy(*source, &broker.internal, partition, range.clone());
                match self.runtime.block_on(request) {
                    Ok(copied) if copied.slice.to > range.start => return Ok(copied),
                    Ok(_) => errors.push(format!("node {source} has no records from that offset")),
                    Err(error) => errors.push(error.to_string()),
                }
            }

            if start.elapsed() >= COPY_TIMEOUT || has_stopped.load(Ordering::Acquire) {
                return Err(RepairError::NoSource {
                    offset: range.start,
                    reason: errors.join("; "),
                });
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }
}
