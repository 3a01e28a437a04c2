//! I6: leader epochs never decrease along a log, and its offsets have no gap unless a link has left one (LK-5).
//!
//! Not verified: the epoch cache, except through R4.

use quorate_replication::Status;

use super::checker::Checker;
use crate::checks::observation::Observation;

pub(super) struct MonotonicEpochs;

impl Checker for MonotonicEpochs {
    fn name(&self) -> &'static str {
        "I6 epochs never decrease along a log"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };

        let first = replica.previous_batch_count.saturating_sub(1);
        for pair in replica.batches[first..].windows(2) {
            let [last, batch] = pair else { continue };
            let is_in_place =
                last.end == batch.base || replica.has_link_gaps && last.end < batch.base;
            if last.epoch > batch.epoch || !is_in_place {
                return Err(format!("node {node}: {batch:?} after {last:?}"));
            }
        }

        let end = replica
            .batches
            .last()
            .map_or(replica.log_start, |last| last.end);
        // Recovery may have lost the batch that followed a gap, but not the segment that begins with it.
        let ends_in_gap = replica.has_link_gaps && end < replica.log_end;
        if end == replica.log_end || ends_in_gap || replica.status == Status::Damaged {
            Ok(())
        } else {
            Err(format!(
                "node {node} has batches up to {end}, but reports the log end {}",
                replica.log_end
            ))
        }
    }
}
