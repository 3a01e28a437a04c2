//! I1: a leader epoch has at most one leader, and only one process of it (R1).
//!
//! Not verified: leaders between two of their steps.

use std::collections::BTreeMap;

use quorate_types::{LeaderEpoch, NodeId};

use super::checker::Checker;
use crate::checks::observation::Observation;

#[derive(Default)]
pub(super) struct OneLeaderPerEpoch {
    /// The node and the log instance of each epoch's leader.
    leaders: BTreeMap<LeaderEpoch, (NodeId, u64)>,
}

impl Checker for OneLeaderPerEpoch {
    fn name(&self) -> &'static str {
        "I1 one leader per epoch"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };
        let Some(epoch) = replica.leading_epoch() else {
            return Ok(());
        };

        let leader = (node, replica.instance);
        let first_leader = *self.leaders.entry(epoch).or_insert(leader);
        if first_leader != leader {
            return Err(format!(
                "epoch {epoch} has two leaders (node, log instance): {first_leader:?} and {leader:?}"
            ));
        }
        Ok(())
    }
}
