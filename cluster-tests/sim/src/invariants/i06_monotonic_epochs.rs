//! I6: leader epochs never fall along a log, and its offsets have no gap.
//!
//! Not verified: the epoch cache, except through R4.

use quorate_replication::Status;

use super::checker::Checker;
use crate::checks::observation::Observation;

pub(super) struct MonotonicEpochs;

impl Checker for MonotonicEpochs {
    fn name(&self) -> &'static str {
        "I6 epochs never fall along a log"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observed.stepped_replica() else {
            return Ok(());
        };
        let first = replica.known.saturating_sub(1);
        for pair in replica.batches[first..].windows(2) {
            let [last, batch] = pair else { continue };
            if last.epoch > batch.epoch || last.end != batch.base {
                return Err(format!("node {node}: {batch:?} after {last:?}"));
            }
        }
        let end = replica
            .batches
            .last()
            .map_or(replica.log_start, |last| last.end);
        if end == replica.log_end || replica.status == Status::Damaged {
            Ok(())
        } else {
            Err(format!(
                "node {node}: holds up to {end}, says {}",
                replica.log_end
            ))
        }
    }
}
