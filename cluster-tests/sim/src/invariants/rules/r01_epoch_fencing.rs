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
        "R1 requests and batches are fenced by leader epoch"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        if let StepEvent::ProduceAcknowledged(ack) = &observation.event
            && let Some(requested_epoch) = ack.requested_epoch
            && requested_epoch != ack.acked.epoch
        {
            return Err(format!(
                "node {} accepted in epoch {} a request for epoch {requested_epoch}",
                ack.node, ack.acked.epoch
            ));
        }

        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };
        let Status::Follower { epoch, .. } = replica.status else {
            return Ok(());
        };

        // A log that is observed for the first time has batches of earlier roles.
        if replica.previous_batch_count == 0 {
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
