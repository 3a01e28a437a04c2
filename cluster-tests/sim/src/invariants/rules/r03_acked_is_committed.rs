//! R3: a leader acknowledges a batch with `acks=all` only once its high watermark has passed the batch. This includes
//! duplicates, and requests that are pending when it loses its leadership.
//!
//! Not verified: that the high watermark is right (see I3 and I8).

use crate::checks::observation::{Observation, StepEvent};
use crate::invariants::checker::Checker;

pub(crate) struct AckedIsCommitted;

impl Checker for AckedIsCommitted {
    fn name(&self) -> &'static str {
        "R3 acknowledged batches are committed"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let StepEvent::ProduceAcknowledged(ack) = &observation.event else {
            return Ok(());
        };
        let Some(replica) = observation.replicas.get(&ack.node) else {
            return Ok(());
        };
        if ack.is_acks_all && replica.high_watermark < ack.acked.end {
            return Err(format!(
                "node {} acknowledged {:?}, but its high watermark is {}",
                ack.node, ack.acked, replica.high_watermark
            ));
        }
        Ok(())
    }
}
