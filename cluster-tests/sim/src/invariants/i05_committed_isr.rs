//! I5: the committed ISR is a subset of the maximal ISR of the leader that it names.
//!
//! Not verified: a leader that has not heard of its epoch yet.

use quorate_replication::Status;

use super::checker::Checker;
use crate::checks::observation::Observation;

pub(super) struct CommittedIsr;

impl Checker for CommittedIsr {
    fn name(&self) -> &'static str {
        "I5 the committed ISR is within the leader's maximal ISR"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let Some(committed) = observed.committed else {
            return Ok(());
        };
        let Some(node) = committed.leader else {
            return Ok(());
        };
        let Some(replica) = observed.replicas.get(&node) else {
            return Ok(());
        };
        let Status::Leader {
            epoch, maximal_isr, ..
        } = &replica.status
        else {
            return Ok(());
        };
        let outside = committed
            .isr
            .iter()
            .find(|member| !maximal_isr.contains(member));
        match outside {
            Some(member) if *epoch == committed.leader_epoch => Err(format!(
                "node {member} is committed, node {node} at epoch {epoch} counts {maximal_isr:?}"
            )),
            _ => Ok(()),
        }
    }
}
