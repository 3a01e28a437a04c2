//! A group is deleted only if it has no members and has not changed since the image on which its coordinator proposed
//! the deletion. Later members and commits are kept, including those of a new group with the same name.
//!
//! Not verified: that an unchanged group is really deleted, and expiry, which proposes the same command.

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{AlterGroup, Command, Outcome};
use quorate_types::GroupId;

use crate::invariants::checker::{AppliedEntry, Violation};

const NAME: &str = "deletions of groups";

/// Proposed deletions, and the last change of each group.
#[derive(Default)]
pub(crate) struct Deletions {
    /// The proposed deletions, each with the metadata index that its proposer had applied.
    proposed: Vec<(AlterGroup, u64)>,
    /// The index of each group's last change.
    changed_at: BTreeMap<GroupId, u64>,
}

impl Deletions {
    /// Records a proposal by a coordinator that has applied the metadata log up to `applied_index`.
    pub(crate) fn propose(&mut self, change: &AlterGroup, applied_index: u64) {
        if change.delete {
            self.proposed.push((change.clone(), applied_index));
        }
    }

    /// Checks an entry, and returns the number of groups that it has deleted.
    ///
    /// # Errors
    /// The entry has deleted a group that it must not delete.
    pub(crate) fn check_entry(&mut self, entry: &AppliedEntry<'_>) -> Result<u64, Violation> {
        if entry.repeat {
            return Ok(0);
        }

        let mut deleted_count = 0;
        let index = entry.at.index.get();
        match &entry.envelope.commands[..] {
            [Command::AlterGroups { changes }] => {
                let applied = (0..)
                    .zip(changes)
                    .filter(|(number, _)| !is_refused(entry, *number, 1));
                let mut changed_groups = BTreeSet::new();
                for (_, change) in applied {
                    let is_first = changed_groups.insert(&change.group);
                    if !change.delete {
                        self.changed_at.insert(change.group.clone(), index);
                        continue;
                    }

                    deleted_count += 1;
                    let before = entry.before.group(&change.group);
                    if is_first && before.is_some_and(|group| !group.members.is_empty()) {
                        let reason = format!(
                            "{NAME}: {} is deleted although it has members",
                            change.group
                        );
                        return Err((None, reason));
                    }
                    self.check_deletion(change)
                        .map_err(|reason| (None, reason))?;
                }
            }
            [Command::CommitOffsets { commits }] => {
                for (number, commit) in (0..).zip(commits) {
                    if !is_refused(entry, number, commit.offsets.len()) {
                        self.changed_at.insert(commit.group.clone(), index);
                    }
                }
            }
            _ => {}
        }
        Ok(deleted_count)
    }

    fn check_deletion(&self, change: &AlterGroup) -> Result<(), String> {
        let mut proposed = self.proposed.iter().rev();
        let proposed_at = proposed
            .find(|(deletion, _)| deletion == change)
            .map(|(_, proposed_at)| *proposed_at);
        let changed_at = self.changed_at.get(&change.group).copied();
        if proposed_at.is_none() || proposed_at < changed_at {
            let id = &change.group;
            return Err(format!(
                "{NAME}: {id} is deleted as of index {proposed_at:?}, but has changed at {changed_at:?}"
            ));
        }
        Ok(())
    }
}

/// Whether all `items` of the command's group number `group` were refused.
fn is_refused(entry: &AppliedEntry<'_>, group: u32, items: usize) -> bool {
    match entry.outcome {
        Outcome::ItemResults { refused } => {
            refused.iter().filter(|item| item.group == group).count() >= items
        }
        _ => true,
    }
}
