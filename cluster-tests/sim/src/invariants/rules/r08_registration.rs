//! R8, after every entry: ISR and ELR are disjoint, the ELR is empty if the ISR is large enough, the
//! leader is in the ISR, epochs do not fall, and only a broker's registration that reports a loss
//! empties the ISR (R9).
//!
//! Not verified: which of several candidates becomes leader.

use std::sync::Arc;

use quorate_metadata::{Command, RegisterBroker, Registration};
use quorate_types::TopicPartition;

use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};

pub(crate) struct ValidRegistration;

impl EntryChecker for ValidRegistration {
    fn name(&self) -> &'static str {
        "R8 the ISR and the ELR"
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        for (id, after) in entry.after.partitions() {
            let before = entry.before.partition(id);
            if before.is_some_and(|former| Arc::ptr_eq(former, after)) {
                continue;
            }
            let minimum = entry
                .after
                .topic(id.topic_id)
                .map_or(0, |topic| after.effective_min_isr(&topic.settings));
            let violation = if after.isr.iter().any(|node| after.elr.contains(node)) {
                Some("a node is in the ISR and in the ELR")
            } else if after.isr.len() >= minimum && !after.elr.is_empty() {
                Some("the ISR is large enough, the ELR is not empty")
            } else if after
                .leader
                .is_some_and(|leader| !after.isr.contains(&leader))
            {
                Some("the leader is not in the ISR")
            } else if before.is_some_and(|former| {
                former.leader_epoch > after.leader_epoch
                    || former.partition_epoch >= after.partition_epoch
            }) {
                Some("an epoch does not rise")
            } else if before.is_some_and(|former| was_emptied(entry, *id, former, after)) {
                Some("the last member left the ISR without a loss")
            } else {
                None
            };
            if let Some(wrong) = violation {
                return Err((Some(*id), format!("{wrong}: {after:?}")));
            }
        }
        Ok(())
    }
}

fn was_emptied(
    entry: &AppliedEntry<'_>,
    id: TopicPartition,
    before: &Registration,
    after: &Registration,
) -> bool {
    let emptied = after.isr.is_empty() && !before.isr.is_empty();
    let tells_of_loss = |command: &Command| match command {
        Command::RegisterBroker(register) => has_lost(entry, id, before, register),
        _ => false,
    };
    emptied && !entry.envelope.commands.iter().any(tells_of_loss)
}

/// Whether a broker's registration shows that the node may have lost records of the partition.
fn has_lost(
    entry: &AppliedEntry<'_>,
    id: TopicPartition,
    before: &Registration,
    register: &RegisterBroker,
) -> bool {
    let Some(known) = entry.before.broker(register.node) else {
        return false;
    };
    let cache_lost = register.boot != known.boot && register.clean_epoch != Some(known.epoch);
    register.directory != known.directory
        || register
            .damaged
            .iter()
            .any(|replica| replica.partition == id)
        || cache_lost && !before.fsync_established
}
