//! I10: batches with the same epoch and offset have the same bytes, on all replicas and at all times, also
//! after a truncation or a power loss.
//!
//! Not verified: batches that were appended and truncated within one step.

use std::collections::BTreeMap;

use quorate_types::LeaderEpoch;

use super::checker::Checker;
use crate::checks::observation::Observation;

#[derive(Default)]
pub(super) struct LogMatching {
    places: BTreeMap<(LeaderEpoch, u64), u64>,
}

impl Checker for LogMatching {
    fn name(&self) -> &'static str {
        "I10 one batch an (epoch, offset)"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observed.stepped_replica() else {
            return Ok(());
        };
        for batch in replica.new_batches() {
            let known = self
                .places
                .entry((batch.epoch, batch.base))
                .or_insert(batch.hash);
            if *known != batch.hash {
                return Err(format!("node {node} has another one: {batch:?}"));
            }
        }
        Ok(())
    }
}
