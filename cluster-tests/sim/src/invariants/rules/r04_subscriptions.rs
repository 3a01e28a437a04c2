//! R4: a leader accepts a subscription only if it names the leader's current epoch.
//!
//! Not verified: the offset from which the follower continues.

use crate::checks::observation::{Observation, StepEvent};
use crate::invariants::checker::Checker;

pub(crate) struct Subscriptions;

impl Checker for Subscriptions {
    fn name(&self) -> &'static str {
        "R4 subscriptions name the leader's epoch"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let StepEvent::SubscriptionAccepted(accepted) = &observation.event else {
            return Ok(());
        };
        let Some(replica) = observation.replicas.get(&accepted.node) else {
            return Ok(());
        };

        match replica.leading_epoch() {
            Some(epoch) if epoch != accepted.requested_epoch => Err(format!(
                "node {} leads at epoch {epoch} and accepts a subscription of epoch {}",
                accepted.node, accepted.requested_epoch
            )),
            _ => Ok(()),
        }
    }
}
