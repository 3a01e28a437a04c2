//! I5: the committed ISR is a subset of the maximal ISR of the leader that it names.
//!
//! Not verified: a leader that has not learned of its epoch yet.

use quorate_replication::Status;

use super::checker::Checker;
use crate::checks::observation::Observation;

pub(super) struct CommittedIsr;

impl Checker for CommittedIsr {
    fn name(&self) -> &'static str {
        "I5 the committed ISR is within the leader's maximal ISR"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Some(registration) = observation.registration else {
            return Ok(());
        };
        let Some(node) = registration.leader else {
            return Ok(());
        };
        let Some(replica) = observation.replicas.get(&node) else {
            return Ok(());
        };

        let Status::Leader {
            epoch, maximal_isr, ..
        } = &replica.status
        else {
            return Ok(());
        };

        let missing_member = registration
            .isr
            .iter()
            .find(|member| !maximal_isr.contains(member));
        match missing_member {
            Some(member) if *epoch == registration.leader_epoch => Err(format!(
                "node {member} is in the committed ISR, but leader {node} of epoch {epoch} has {maximal_isr:?}"
            )),
            _ => Ok(()),
        }
    }
}
