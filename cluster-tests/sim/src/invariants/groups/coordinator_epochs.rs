//! A change to a group is refused unless it names the group's current coordinator epoch, so a former coordinator cannot
//! change anything. A shard's epoch increases with each change of its coordinator, and never decreases.
//!
//! Not verified: which node becomes coordinator, and whether it runs.

use quorate_metadata::{Command, GROUP_SHARDS, Outcome};
use quorate_types::{CoordinatorEpoch, GroupId, GroupShard};

use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};

pub(crate) struct CoordinatorEpochs;

impl EntryChecker for CoordinatorEpochs {
    fn name(&self) -> &'static str {
        "coordinator epochs"
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        let items: Vec<(&GroupId, CoordinatorEpoch)> = match &entry.envelope.commands[..] {
            [Command::AlterGroups { changes }] => changes
                .iter()
                .map(|change| (&change.group, change.coordinator_epoch))
                .collect(),
            [Command::CommitOffsets { commits }] => commits
                .iter()
                .map(|commit| (&commit.group, commit.coordinator_epoch))
                .collect(),
            _ => return check_shards(entry).map_err(|reason| (None, reason)),
        };
        if entry.repeat {
            return Ok(());
        }

        for (number, (id, epoch)) in (0..).zip(&items) {
            let current_epoch = entry.before.coordinator(id).epoch;
            let is_refused = match entry.outcome {
                Outcome::Refused(_) => true,
                Outcome::ItemResults { refused } => refused.iter().any(|item| item.group == number),
                _ => false,
            };
            if *epoch != current_epoch && !is_refused {
                let reason = format!(
                    "{id}: accepted with epoch {epoch}, but the coordinator's epoch is {current_epoch}"
                );
                return Err((None, reason));
            }

            let is_fenced = items
                .iter()
                .all(|(group, epoch)| group != id || *epoch != current_epoch);
            let is_unchanged = entry.before.group(id) == entry.after.group(id)
                && entry.before.offsets(id) == entry.after.offsets(id);
            // At `max-groups`, another item of the command may have evicted the group to create its own.
            let is_created = |(group, _): &(&GroupId, _)| {
                entry.before.group(group).is_none() && entry.after.group(group).is_some()
            };
            let is_evicted = entry.after.group(id).is_none() && items.iter().any(is_created);
            if is_fenced && !is_unchanged && !is_evicted {
                return Err((None, format!("{id}: changed by a former coordinator")));
            }
        }
        Ok(())
    }
}

fn check_shards(entry: &AppliedEntry<'_>) -> Result<(), String> {
    for shard in (0..GROUP_SHARDS).map(GroupShard::new) {
        let before = entry.before.shard(shard);
        let after = entry.after.shard(shard);
        let has_moved = before.coordinator != after.coordinator;
        if before.epoch > after.epoch || has_moved && before.epoch == after.epoch {
            return Err(format!("shard {shard}: {after:?} after {before:?}"));
        }
    }
    Ok(())
}
