//! I2: below their high watermarks, all replicas have the same bytes. Each replica is compared with everything that any
//! replica has ever had there, including replicas that no longer exist.
//!
//! Not verified: records below a log's start, and after an unclean election the batches from before it.

use std::collections::BTreeMap;

use quorate_types::NodeId;

use super::checker::Checker;
use crate::checks::observation::Observation;

#[derive(Default)]
pub(super) struct ReplicasAgree {
    acked_version: u64,
    /// The end offset and the hash of each committed batch, by its base offset.
    committed: BTreeMap<u64, (u64, u64)>,
    /// Each replica's log instance and generation, and the offset up to which it was compared.
    compared: BTreeMap<NodeId, (u64, u64, u64)>,
}

impl Checker for ReplicasAgree {
    fn name(&self) -> &'static str {
        "I2 replicas agree below their high watermarks"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };

        let (instance, generation, compared_end) =
            self.compared.get(&node).copied().unwrap_or_default();
        let is_same_log = (instance, generation) == (replica.instance, replica.generation);
        let mut next = if is_same_log { compared_end } else { 0 };
        if self.acked_version != observation.acked_version {
            self.acked_version = observation.acked_version;
            self.committed.clear();
        }

        let first_index = replica.batches.partition_point(|batch| batch.base < next);
        for batch in &replica.batches[first_index..] {
            if batch.end > replica.high_watermark {
                break;
            }

            let base = batch.base;
            next = batch.end;
            let predates_unclean_election = observation
                .unclean
                .is_some_and(|unclean| batch.epoch < unclean.epoch);
            if predates_unclean_election || batch.end <= replica.log_start {
                continue;
            }

            let actual = (batch.end, batch.hash);
            let expected = *self.committed.entry(base).or_insert(actual);
            if expected != actual {
                return Err(format!(
                    "offset {base}: node {node} has a batch up to {} of epoch {}, but another one up to {} was committed",
                    batch.end, batch.epoch, expected.0
                ));
            }
        }

        self.compared
            .insert(node, (replica.instance, replica.generation, next));
        Ok(())
    }
}
