//! R8: after every entry, the ISR and ELR are disjoint, the ELR is empty if the ISR is large enough, the leader is in
//! the ISR, and epochs do not decrease. Only a broker's registration that reports a loss empties the ISR (R9).
//!
//! Not verified: which of several candidates becomes leader.

use std::sync::Arc;

use quorate_metadata::{Command, RegisterBroker, Registration};
use quorate_types::TopicPartition;

use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};

pub(crate) struct ValidRegistration;

impl EntryChecker for ValidRegistration {
    fn name(&self) -> &'static str {
        "R8 partition registrations are valid"
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        for (id, after) in entry.after.partitions() {
            let before = entry.before.partition(id);
            if before.is_some_and(|before| Arc::ptr_eq(before, after)) {
                continue;
            }

            let min_isr = entry
                .after
                .topic(id.topic_id)
                .map_or(0, |topic| after.effective_min_isr(&topic.settings));
            let violation = if after.isr.iter().any(|node| after.elr.contains(node)) {
                Some("a node is in the ISR and in the ELR")
            } else if after.isr.len() >= min_isr && !after.elr.is_empty() {
                Some("the ISR is large enough, but the ELR is not empty")
            } else if after
                .leader
                .is_some_and(|leader| !after.isr.contains(&leader))
            {
                Some("the leader is not in the ISR")
            } else if before.is_some_and(|before| {
                before.leader_epoch > after.leader_epoch
                    || before.partition_epoch >= after.partition_epoch
            }) {
                Some("the leader epoch has decreased, or the partition epoch has not increased")
            } else if before
                .is_some_and(|before| was_emptied_without_loss(entry, *id, before, after))
            {
                Some("the last member left the ISR without a loss")
            } else {
                None
            };
            if let Some(reason) = violation {
                return Err((Some(*id), format!("{reason}: {after:?}")));
            }
        }
        Ok(())
    }
}

fn was_emptied_without_loss(
    entry: &AppliedEntry<'_>,
    id: TopicPartition,
    before: &Registration,
    after: &Registration,
) -> bool {
    let is_emptied = after.isr.is_empty() && !before.isr.is_empty();
    let reports_loss = |command: &Command| match command {
        Command::RegisterBroker(register) => may_have_lost_records(entry, id, before, register),
        _ => false,
    };
    is_emptied && !entry.envelope.commands.iter().any(reports_loss)
}

/// Whether a broker's registration shows that the node may have lost records of the partition.
fn may_have_lost_records(
    entry: &AppliedEntry<'_>,
    id: TopicPartition,
    before: &Registration,
    register: &RegisterBroker,
) -> bool {
    let Some(broker) = entry.before.broker(register.node) else {
        return false;
    };
    let has_lost_cache = register.boot != broker.boot && register.clean_epoch != Some(broker.epoch);
    register.directory != broker.directory
        || register
            .damaged
            .iter()
            .any(|replica| replica.partition == id)
        || has_lost_cache && !before.fsync_established
}
