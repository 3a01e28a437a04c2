//! Deletions: a group is deleted only if it has no members and has not changed since the image by which
//! its coordinator proposed the deletion. Later members and commits stay, also those of a new group with
//! the same name.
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
    /// Each with the metadata index that the proposer had applied.
    proposed: Vec<(AlterGroup, u64)>,
    /// The index of each group's last change.
    changed: BTreeMap<GroupId, u64>,
}

impl Deletions {
    /// Records a proposal by a coordinator that has applied the metadata log up to `seen`.
    pub(crate) fn propose(&mut self, change: &AlterGroup, seen: u64) {
        if change.delete {
            self.proposed.push((change.clone(), seen));
        }
    }

    /// Returns how many groups the entry deleted.
    ///
    /// # Errors
    /// A group that must not be deleted.
    pub(crate) fn check_entry(&mut self, entry: &AppliedEntry<'_>) -> Result<u64, Violation> {
        if entry.repeat {
            return Ok(0);
        }
        let (mut deleted, index) = (0, entry.at.index.get());
        match &entry.envelope.commands[..] {
            [Command::AlterGroups { changes }] => {
                let applied = (0..)
                    .zip(changes)
                    .filter(|(at, _)| !is_refused(entry, *at, 1));
                let mut seen = BTreeSet::new();
                for (_, change) in applied {
                    let is_first = seen.insert(&change.group);
                    if !change.delete {
                        self.changed.insert(change.group.clone(), index);
                        continue;
                    }
                    deleted += 1;
                    let before = entry.before.group(&change.group).filter(|_| is_first);
                    if before.is_some_and(|group| !group.members.is_empty()) {
                        let why = format!("{NAME}: {} goes with members", change.group);
                        return Err((None, why));
                    }
                    self.check_deletion(change).map_err(|why| (None, why))?;
                }
            }
            [Command::CommitOffsets { commits }] => {
                for (at, commit) in (0..).zip(commits) {
                    if !is_refused(entry, at, commit.offsets.len()) {
                        self.changed.insert(commit.group.clone(), index);
                    }
                }
            }
            _ => {}
        }
        Ok(deleted)
    }

    fn check_deletion(&self, change: &AlterGroup) -> Result<(), String> {
        let mut proposed = self.proposed.iter().rev();
        let seen = proposed
            .find(|(deletion, _)| deletion == change)
            .map(|(_, seen)| *seen);
        let changed = self.changed.get(&change.group).copied();
        if seen.is_none() || seen < changed {
            let id = &change.group;
            return Err(format!(
                "{NAME}: {id} goes by what was seen at {seen:?}, and changed at {changed:?}"
            ));
        }
        Ok(())
    }
}

/// Whether all `items` of the command's group number `group` were refused.
fn is_refused(entry: &AppliedEntry<'_>, group: u32, items: usize) -> bool {
    match entry.outcome {
        Outcome::Judged { refused } => {
            refused.iter().filter(|item| item.group == group).count() >= items
        }
        _ => true,
    }
}
