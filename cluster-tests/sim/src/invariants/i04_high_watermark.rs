//! I4: a leader's high watermark never decreases within an epoch, and no consumer reads at or above it. A read from a
//! follower goes neither beyond that follower's high watermark nor beyond one that a leader has reached (OPS-44).

use std::collections::BTreeMap;

use quorate_types::LeaderEpoch;

use super::checker::Checker;
use crate::checks::observation::{Observation, StepEvent};

#[derive(Default)]
pub(super) struct HighWatermark {
    highest: BTreeMap<LeaderEpoch, u64>,
}

impl Checker for HighWatermark {
    fn name(&self) -> &'static str {
        "I4 the high watermark never decreases within an epoch and bounds every read"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        if let StepEvent::RecordsConsumed(read) = &observation.event {
            let replica = &observation.replicas[&read.node];
            if read.end > replica.high_watermark {
                return Err(format!(
                    "node {} served a consumer up to {}, but its high watermark is {}",
                    read.node, read.end, replica.high_watermark
                ));
            }

            let committed = self.highest.values().max().copied().unwrap_or_default();
            if read.end > committed {
                return Err(format!(
                    "node {} served a consumer up to {}, but leaders have committed only {committed}",
                    read.node, read.end
                ));
            }
        }

        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };
        let Some(epoch) = replica.leading_epoch() else {
            return Ok(());
        };
        let highest = self.highest.entry(epoch).or_default();
        if replica.high_watermark < *highest {
            return Err(format!(
                "node {node}, epoch {epoch}: it decreased from {highest} to {}",
                replica.high_watermark
            ));
        }
        *highest = replica.high_watermark;
        Ok(())
    }
}
