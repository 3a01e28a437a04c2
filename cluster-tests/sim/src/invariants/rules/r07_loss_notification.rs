//! R7: a consumer continues only in a log that has the last record that it has read. It reads nothing in a lost range
//! before it is notified of the loss.
//!
//! Not verified: losses that the leader does not know of yet, and consumers that have just started and know no leader
//! epoch.

use crate::checks::observation::{Observation, StepEvent};
use crate::invariants::checker::Checker;

pub(crate) struct LossNotification;

impl Checker for LossNotification {
    fn name(&self) -> &'static str {
        "R7 consumers are notified of lost records"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let StepEvent::RecordsConsumed(read) = &observation.event else {
            return Ok(());
        };

        let node = read.node;
        let next = read.position.offset.get();
        let last_epoch = read.position.last_fetched_epoch;
        let replica = &observation.replicas[&node];
        let batches = &replica.batches;
        let previous_batch = batches.get(batches.partition_point(|batch| batch.end < next));

        // If the log starts here, the previous record is deleted, although its batch may still exist.
        if let Some(batch) =
            previous_batch.filter(|batch| batch.base < next && next > replica.client_log_start)
            && last_epoch.is_some_and(|epoch| epoch != batch.epoch)
        {
            return Err(format!(
                "node {node} lets a consumer continue at {next} after a record of epoch {last_epoch:?}, but has {batch:?}"
            ));
        }

        let seen_epoch = read.position.seen_epoch.max(last_epoch);
        let missed_loss = read.losses.iter().find(|loss| {
            let is_in_range =
                loss.from.get() < read.end && loss.to.is_some_and(|to| next < to.get());
            is_in_range && seen_epoch.is_some_and(|epoch| epoch < loss.epoch)
        });
        match missed_loss {
            Some(loss) => Err(format!(
                "node {node} lets a consumer that knows epoch {seen_epoch:?} read from {next} to {}, despite {loss:?}",
                read.end
            )),
            None => Ok(()),
        }
    }
}
