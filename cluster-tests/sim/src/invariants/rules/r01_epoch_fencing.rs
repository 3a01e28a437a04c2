//! R1: a request that names a leader epoch succeeds only at the leader of that epoch, and a follower
//! appends no batch of a later epoch than its own.
//!
//! Not verified: batches from before the replica's current role.

use quorate_replication::Status;

use crate::checks::observation::{Observation, StepEvent};
use crate::invariants::checker::Checker;

pub(crate) struct EpochFencing;

impl Checker for EpochFencing {
    fn name(&self) -> &'static str {
        "R1 only at the epoch that was asked for"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        if let StepEvent::ProduceAcknowledged(answered) = &observed.event
            && let Some(asked) = answered.requested_epoch
            && asked != answered.acked.epoch
        {
            return Err(format!(
                "node {} took at epoch {} what was asked of epoch {asked}",
                answered.node, answered.acked.epoch
            ));
        }
        let Some((node, replica)) = observed.stepped_replica() else {
            return Ok(());
        };
        let Status::Follower { epoch, .. } = replica.status else {
            return Ok(());
        };
        // A log that is observed for the first time has batches of earlier roles.
        if replica.known == 0 {
            return Ok(());
        }
        match replica
            .new_batches()
            .iter()
            .find(|batch| batch.epoch > epoch)
        {
            Some(batch) => Err(format!("node {node} follows at epoch {epoch}: {batch:?}")),
            None => Ok(()),
        }
    }
}
