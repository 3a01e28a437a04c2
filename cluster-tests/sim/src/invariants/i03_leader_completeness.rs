//! I3: every batch acknowledged with `acks=all` is in the log of every later leader, at the offset that
//! was acknowledged. An acknowledgement counts when the leader sends it.
//!
//! Not verified: batches that an unclean election lost.

use std::collections::BTreeMap;

use quorate_types::{LeaderEpoch, NodeId};

use super::checker::Checker;
use crate::checks::observation::Observation;

/// Process number, log generation, leader epoch, `acked_version`.
type LeaderVersion = (u64, u64, LeaderEpoch, u64);

#[derive(Default)]
pub(super) struct LeaderCompleteness {
    /// For each leader, how many of the acknowledged batches were looked up in this version of its log.
    looked_up: BTreeMap<NodeId, (LeaderVersion, usize)>,
}

impl Checker for LeaderCompleteness {
    fn name(&self) -> &'static str {
        "I3 every later leader holds what was acknowledged"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        for (node, replica) in observed.replicas {
            let Some(epoch) = replica.leading_epoch() else {
                self.looked_up.remove(node);
                continue;
            };
            let now = (
                replica.instance,
                replica.generation,
                epoch,
                observed.acked_version,
            );
            let from = match self.looked_up.get(node) {
                Some((then, count)) if *then == now => *count,
                _ => 0,
            };
            if from == observed.acked.len() {
                continue;
            }
            // A former leader need not have batches that a later leader acknowledged.
            if observed
                .unclean
                .is_some_and(|unclean| epoch < unclean.epoch)
            {
                continue;
            }
            let missing = observed.acked[from..]
                .iter()
                .find(|acked| acked.epoch <= epoch && !replica.holds(acked));
            if let Some(acked) = missing {
                return Err(format!(
                    "node {node} leads at epoch {epoch} without what was acknowledged: {acked:?}"
                ));
            }
            self.looked_up.insert(*node, (now, observed.acked.len()));
        }
        Ok(())
    }
}
