//! Coordinator epochs: a change of a group is refused unless it names the group's current coordinator
//! epoch, so a former coordinator changes nothing. A shard's epoch rises with each change of its
//! coordinator and never falls.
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
            [Command::AlterGroups { changes }] => {
                let item = changes.iter();
                item.map(|change| (&change.group, change.coordinator_epoch))
                    .collect()
            }
            [Command::CommitOffsets { commits }] => {
                let item = commits.iter();
                item.map(|commit| (&commit.group, commit.coordinator_epoch))
                    .collect()
            }
            _ => return shards_are_sound(entry).map_err(|why| (None, why)),
        };
        if entry.repeat {
            return Ok(());
        }
        for (number, (id, epoch)) in (0..).zip(&items) {
            let present = entry.before.coordinator(id).epoch;
            let refused = match entry.outcome {
                Outcome::Refused(_) => true,
                Outcome::Judged { refused } => refused.iter().any(|item| item.group == number),
                _ => false,
            };
            if *epoch != present && !refused {
                let why = format!("{id}: taken at epoch {epoch}, it is coordinated at {present}");
                return Err((None, why));
            }
            let fenced = items
                .iter()
                .all(|(group, epoch)| group != id || *epoch != present);
            let same = entry.before.group(id) == entry.after.group(id)
                && entry.before.offsets(id) == entry.after.offsets(id);
            // At `max-groups`, another item of the command may have evicted the group to create its own.
            let is_created = |(group, _): &(&GroupId, _)| {
                entry.before.group(group).is_none() && entry.after.group(group).is_some()
            };
            let is_evicted = entry.after.group(id).is_none() && items.iter().any(is_created);
            if fenced && !same && !is_evicted {
                return Err((None, format!("{id}: changed by a former coordinator")));
            }
        }
        Ok(())
    }
}

fn shards_are_sound(entry: &AppliedEntry<'_>) -> Result<(), String> {
    for shard in (0..GROUP_SHARDS).map(GroupShard::new) {
        let (before, after) = (entry.before.shard(shard), entry.after.shard(shard));
        let moved = before.coordinator != after.coordinator;
        if before.epoch > after.epoch || moved && before.epoch == after.epoch {
            return Err(format!("shard {shard}: {after:?} after {before:?}"));
        }
    }
    Ok(())
}
