//! I21: what a leader calls deleted for good is in the log of no later leader, except after an unclean election.

use quorate_types::LeaderEpoch;

use super::checker::Checker;
use crate::checks::observation::Observation;

#[derive(Default)]
pub(super) struct DurableDeletions {
    unclean: Option<LeaderEpoch>,
    /// The highest settled log start, and the epoch of the leader that has settled it.
    settled: (u64, LeaderEpoch),
}

impl Checker for DurableDeletions {
    fn name(&self) -> &'static str {
        "I21 no later leader has records that were deleted for good"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let unclean = observed.unclean.map(|unclean| unclean.epoch);
        if unclean != self.unclean {
            (self.unclean, self.settled) = (unclean, Default::default());
        }
        let Some((node, replica)) = observed.stepped_replica() else {
            return Ok(());
        };
        let isr = observed.committed.map(|registration| &registration.isr);
        let lost = replica.unreported.damage || replica.unreported.cache;
        if isr.is_some_and(|nodes| nodes.contains(&node))
            && !lost
            && replica.flushed_start < self.settled.0
        {
            return Err(format!(
                "node {node} is in sync, but on its disk the log begins at {}, and all before {} was deleted",
                replica.flushed_start, self.settled.0
            ));
        }
        let Some(epoch) = replica
            .leading_epoch()
            .filter(|epoch| Some(*epoch) >= unclean)
        else {
            return Ok(());
        };
        let (settled, since) = self.settled;
        if epoch >= since && replica.client_log_start < settled {
            return Err(format!(
                "node {node} leads at epoch {epoch} from {} on, but the leader of epoch {since} had deleted all \
                 before {settled}",
                replica.client_log_start
            ));
        }
        if let Some(start) = replica.settled_start.filter(|start| *start > settled) {
            self.settled = (start, epoch);
        }
        Ok(())
    }
}
