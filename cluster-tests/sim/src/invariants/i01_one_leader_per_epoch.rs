//! I1: a leader epoch has at most one leader, and only one process of it (R1).
//!
//! Not verified: leaders between two of their steps.

use std::collections::BTreeMap;

use quorate_types::{LeaderEpoch, NodeId};

use super::checker::Checker;
use crate::checks::observation::Observation;

#[derive(Default)]
pub(super) struct OneLeaderPerEpoch {
    leaders: BTreeMap<LeaderEpoch, (NodeId, u64)>,
}

impl Checker for OneLeaderPerEpoch {
    fn name(&self) -> &'static str {
        "I1 one leader an epoch"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observed.stepped_replica() else {
            return Ok(());
        };
        let Some(epoch) = replica.leading_epoch() else {
            return Ok(());
        };
        let (first, process_id) = *self
            .leaders
            .entry(epoch)
            .or_insert((node, replica.instance));
        if (first, process_id) == (node, replica.instance) {
            return Ok(());
        }
        let now = replica.instance;
        Err(format!(
            "epoch {epoch}: node {node} in life {now} leads after node {first} in life {process_id}"
        ))
    }
}
