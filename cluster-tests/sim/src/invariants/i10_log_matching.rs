//! I10: batches with the same epoch and offset have the same bytes, on all replicas and at all times, even after a
//! truncation or a power loss.
//!
//! Not verified: batches that were appended and truncated within one step.

use std::collections::BTreeMap;

use quorate_types::LeaderEpoch;

use super::checker::Checker;
use crate::checks::observation::Observation;

#[derive(Default)]
pub(super) struct LogMatching {
    /// The hash of each batch, by its epoch and base offset.
    hashes: BTreeMap<(LeaderEpoch, u64), u64>,
}

impl Checker for LogMatching {
    fn name(&self) -> &'static str {
        "I10 an epoch and an offset identify one batch"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };

        for batch in replica.new_batches() {
            let first_hash = self
                .hashes
                .entry((batch.epoch, batch.base))
                .or_insert(batch.hash);
            if *first_hash != batch.hash {
                return Err(format!("node {node} has a different batch: {batch:?}"));
            }
        }
        Ok(())
    }
}
