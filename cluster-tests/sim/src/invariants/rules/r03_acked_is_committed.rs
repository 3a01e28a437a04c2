//! R3: a leader acknowledges a batch with `acks=all` only once its high watermark has passed the batch,
//! also for a duplicate and when it loses its role.
//!
//! Not verified: that the high watermark is right (see I3 and I8).

use crate::checks::observation::{Observation, StepEvent};
use crate::invariants::checker::Checker;

pub(crate) struct AckedIsCommitted;

impl Checker for AckedIsCommitted {
    fn name(&self) -> &'static str {
        "R3 success means committed"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let StepEvent::ProduceAcknowledged(answered) = &observed.event else {
            return Ok(());
        };
        let Some(replica) = observed.replicas.get(&answered.node) else {
            return Ok(());
        };
        if answered.all && replica.high_watermark < answered.acked.end {
            return Err(format!(
                "node {} acknowledged {:?}, its high watermark is {}",
                answered.node, answered.acked, replica.high_watermark
            ));
        }
        Ok(())
    }
}
