//! I3: every batch acknowledged with `acks=all` is in the log of every later leader, at the offset that
//! was acknowledged. An acknowledgment counts when the leader sends it.
//!
//! Not verified: batches that an unclean election lost.

use std::collections::BTreeMap;

use quorate_types::{LeaderEpoch, NodeId};

use super::checker::Checker;
use crate::checks::observation::Observation;

/// The log instance, log generation, leader epoch and `acked_version`.
type LeaderVersion = (u64, u64, LeaderEpoch, u64);

#[derive(Default)]
pub(super) struct LeaderCompleteness {
    /// For each leader, the number of acknowledged batches that were already found in this version of its log.
    checked: BTreeMap<NodeId, (LeaderVersion, usize)>,
}

impl Checker for LeaderCompleteness {
    fn name(&self) -> &'static str {
        "I3 later leaders have all acknowledged batches"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        for (node, replica) in observation.replicas {
            let Some(epoch) = replica.leading_epoch() else {
                self.checked.remove(node);
                continue;
            };

            let version = (
                replica.instance,
                replica.generation,
                epoch,
                observation.acked_version,
            );
            let checked_count = match self.checked.get(node) {
                Some((checked_version, count)) if *checked_version == version => *count,
                _ => 0,
            };
            if checked_count == observation.acked.len() {
                continue;
            }

            // A former leader need not have batches that a later leader acknowledged.
            if observation
                .unclean
                .is_some_and(|unclean| epoch < unclean.epoch)
            {
                continue;
            }

            let missing = observation.acked[checked_count..]
                .iter()
                .find(|acked| acked.epoch <= epoch && !replica.holds(acked));
            if let Some(acked) = missing {
                return Err(format!(
                    "node {node} leads at epoch {epoch} without the acknowledged batch {acked:?}"
                ));
            }
            self.checked
                .insert(*node, (version, observation.acked.len()));
        }
        Ok(())
    }
}
