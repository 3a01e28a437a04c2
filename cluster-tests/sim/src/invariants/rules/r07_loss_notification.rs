//! R7: a consumer reads on only in a log that has the last record that it has read. It reads nothing of a lost range before
//! it is told.
//!
//! Not verified: losses that the leader does not know of yet, and consumers that have just begun and know no leader epoch.

use crate::checks::observation::{Observation, StepEvent};
use crate::invariants::checker::Checker;

pub(crate) struct LossNotification;

impl Checker for LossNotification {
    fn name(&self) -> &'static str {
        "R7 readers are told of lost records"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let StepEvent::RecordsConsumed(read) = &observed.event else {
            return Ok(());
        };
        let (node, next) = (read.node, read.position.offset.get());
        let last = read.position.last_fetched_epoch;
        let replica = &observed.replicas[&node];
        let batches = &replica.batches;
        let before = batches.get(batches.partition_point(|batch| batch.end < next));
        // If the log begins here, the record before is deleted, though its batch may be there.
        if let Some(batch) =
            before.filter(|batch| batch.base < next && next > replica.client_log_start)
            && last.is_some_and(|epoch| epoch != batch.epoch)
        {
            return Err(format!(
                "node {node} lets a consumer read on at {next} after a record of epoch {last:?}, but has {batch:?}"
            ));
        }
        let known = read.position.seen_epoch.max(last);
        let missed = read.losses.iter().find(|loss| {
            let is_in_range =
                loss.from.get() < read.end && loss.to.is_some_and(|to| next < to.get());
            is_in_range && known.is_some_and(|epoch| epoch < loss.epoch)
        });
        match missed {
            Some(loss) => Err(format!(
                "node {node} lets a consumer that knows epoch {known:?} read from {next} to {}, but lost is {loss:?}",
                read.end
            )),
            None => Ok(()),
        }
    }
}
