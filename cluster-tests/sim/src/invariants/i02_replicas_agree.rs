//! I2: below their high watermarks, all replicas hold the same bytes. Each replica is compared with
//! everything that any replica ever held there, also with replicas that are gone.
//!
//! Not verified: records below a log's start, and after an unclean election the batches from before it.

use std::collections::BTreeMap;

use quorate_types::NodeId;

use super::checker::Checker;
use crate::checks::observation::Observation;

#[derive(Default)]
pub(super) struct ReplicasAgree {
    acked_version: u64,
    committed: BTreeMap<u64, (u64, u64)>,
    /// Process number, log generation, and the offset up to which the replica was compared.
    compared: BTreeMap<NodeId, (u64, u64, u64)>,
}

impl Checker for ReplicasAgree {
    fn name(&self) -> &'static str {
        "I2 replicas agree below their high watermarks"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observed.stepped_replica() else {
            return Ok(());
        };
        let (process_id, generation, from) = self.compared.get(&node).copied().unwrap_or_default();
        let same = (process_id, generation) == (replica.instance, replica.generation);
        let mut next = if same { from } else { 0 };
        if self.acked_version != observed.acked_version {
            self.acked_version = observed.acked_version;
            self.committed.clear();
        }
        let begin = replica.batches.partition_point(|batch| batch.base < next);
        for batch in &replica.batches[begin..] {
            if batch.end > replica.high_watermark {
                break;
            }
            let base = batch.base;
            next = batch.end;
            let before = observed.unclean.is_some_and(|u| batch.epoch < u.epoch);
            if before || batch.end <= replica.log_start {
                continue;
            }
            let mine = (batch.end, batch.hash);
            let known = *self.committed.entry(base).or_insert(mine);
            if known != mine {
                return Err(format!(
                    "offset {base}: node {node} has a batch up to {} of epoch {}, committed was another one up to {}",
                    batch.end, batch.epoch, known.0
                ));
            }
        }
        self.compared
            .insert(node, (replica.instance, replica.generation, next));
        Ok(())
    }
}
