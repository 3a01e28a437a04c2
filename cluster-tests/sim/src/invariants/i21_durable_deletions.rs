//! I21: once all electable replicas have a log start on disk, no later leader has records below it, except after an
//! unclean election.

use quorate_types::LeaderEpoch;

use super::checker::Checker;
use crate::checks::observation::Observation;

#[derive(Default)]
pub(super) struct DurableDeletions {
    /// The epoch of the last unclean election, which has reset the other fields.
    unclean_epoch: Option<LeaderEpoch>,
    /// The highest committed log start.
    log_start: u64,
    /// The epoch of the leader that has committed `log_start`.
    leader_epoch: LeaderEpoch,
}

impl Checker for DurableDeletions {
    fn name(&self) -> &'static str {
        "I21 deleted records do not reappear"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let unclean_epoch = observation.unclean.map(|election| election.epoch);
        if unclean_epoch != self.unclean_epoch {
            *self = Self {
                unclean_epoch,
                ..Self::default()
            };
        }

        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };

        let log_start = self.log_start;
        let is_in_sync = observation
            .registration
            .is_some_and(|registration| registration.isr.contains(&node));
        let has_unreported_loss = replica.unreported.damage || replica.unreported.cache;
        if is_in_sync && !has_unreported_loss && replica.flushed_start < log_start {
            return Err(format!(
                "node {node} is in sync, but its log on disk starts at {} instead of {log_start}",
                replica.flushed_start
            ));
        }

        let Some(epoch) = replica
            .leading_epoch()
            .filter(|epoch| Some(*epoch) >= unclean_epoch)
        else {
            return Ok(());
        };
        if epoch >= self.leader_epoch && replica.client_log_start < log_start {
            return Err(format!(
                "node {node} leads epoch {epoch} with log start {}, but the leader of epoch {} had committed {log_start}",
                replica.client_log_start, self.leader_epoch
            ));
        }

        if let Some(start) = replica.committed_log_start
            && start > log_start
        {
            self.log_start = start;
            self.leader_epoch = epoch;
        }
        Ok(())
    }
}
