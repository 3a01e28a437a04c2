//! I4: a leader's high watermark never falls within an epoch, and no consumer reads at or above it. A read from
//! a follower ends at that follower's high watermark, and at one that a leader has reached (OPS-44).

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
        "I4 the high watermark never falls in an epoch and bounds every read"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        if let StepEvent::RecordsConsumed(consumed) = &observed.event {
            let replica = &observed.replicas[&consumed.node];
            if consumed.end > replica.high_watermark {
                return Err(format!(
                    "node {} gave a consumer {}, its high watermark is {}",
                    consumed.node, consumed.end, replica.high_watermark
                ));
            }

            let committed = self.highest.values().max().copied().unwrap_or_default();
            if consumed.end > committed {
                return Err(format!(
                    "node {} gave a consumer {}, but leaders have committed only {committed}",
                    consumed.node, consumed.end
                ));
            }
        }
        let Some((node, replica)) = observed.stepped_replica() else {
            return Ok(());
        };
        let Some(epoch) = replica.leading_epoch() else {
            return Ok(());
        };
        let highest = self.highest.entry(epoch).or_default();
        if replica.high_watermark < *highest {
            return Err(format!(
                "node {node}, epoch {epoch}: from {highest} to {}",
                replica.high_watermark
            ));
        }
        *highest = replica.high_watermark;
        Ok(())
    }
}
