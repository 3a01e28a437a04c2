//! I12: committed offsets decrease only by a reset or a deletion. An older commit never replaces a newer one,
//! acknowledged commits are kept, and a fetch from the coordinator returns at least the offsets that were acknowledged
//! before it was sent. A reset is accepted only while the group has no members.
//!
//! Not verified: the leader epochs, times and metadata of commits, members that seek back, expiry, and the group with
//! Kafka consumers, which may commit for partitions that they do not own (G6).

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{
    Command, CommittedPosition, MetadataImage, OffsetCommit, OffsetToCommit, Offsets,
};
use quorate_types::{GroupId, TopicPartition};

use super::checker::{AppliedEntry, Violation};

const NAME: &str = "I12 committed offsets";

/// The offset of a committed position. Simulated clients never commit a symbolic position such as the end of the log.
pub(crate) fn committed_offset(position: CommittedPosition) -> u64 {
    match position {
        CommittedPosition::Offset(offset) => offset.get(),
        end => unreachable!("{end:?} is committed"),
    }
}

#[derive(Default)]
pub(crate) struct CommittedOffsets {
    acknowledged: BTreeMap<(GroupId, TopicPartition), u64>,
    /// Offsets that were reset. They are not checked, because acknowledgments of earlier commits may still arrive.
    reset: BTreeSet<(GroupId, TopicPartition)>,
    unchecked: Option<GroupId>,
}

impl CommittedOffsets {
    /// Creates a checker for all groups except `unchecked`.
    pub(crate) fn except(unchecked: Option<GroupId>) -> Self {
        Self {
            unchecked,
            ..Self::default()
        }
    }

    /// The highest acknowledged offset, or 0 if there is none.
    pub(crate) fn acknowledged(&self, group: &GroupId, id: &TopicPartition) -> u64 {
        let offset = self.acknowledged.get(&(group.clone(), *id));
        offset.copied().unwrap_or_default()
    }

    /// Forgets the acknowledged commits, because a recovery may have lost them (OPS-45).
    pub(crate) fn on_recovery(&mut self) {
        self.acknowledged.clear();
    }

    /// Records an acknowledged commit.
    ///
    /// # Errors
    /// The committed offset is lower.
    pub(crate) fn acknowledge(
        &mut self,
        commit: &OffsetCommit,
        item: &OffsetToCommit,
        image: &MetadataImage,
    ) -> Result<(), Violation> {
        if self.unchecked.as_ref() == Some(&commit.group) {
            return Ok(());
        }

        let key = (commit.group.clone(), item.partition);
        let is_deleted =
            image.partition(&item.partition).is_none() || image.group(&commit.group).is_none();
        if is_deleted || self.reset.contains(&key) {
            return Ok(());
        }
        let Some(offset) = item.offset.map(committed_offset) else {
            return Ok(());
        };

        let offsets = image.offsets(&commit.group);
        let committed = offsets
            .get(&item.partition)
            .map(|stored| committed_offset(stored.offset));
        if commit.committer.is_some() && committed < Some(offset) {
            let reason = format!(
                "{NAME}: {offset} is acknowledged, but the committed offset is {committed:?}"
            );
            return Err((Some(item.partition), reason));
        }

        // The same entry has evicted the group and created it again.
        if committed.is_none() {
            return Ok(());
        }

        let highest = self.acknowledged.entry(key).or_default();
        *highest = (*highest).max(offset);
        Ok(())
    }

    /// # Errors
    /// An offset has decreased without a reset or a deletion.
    pub(crate) fn check_entry(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        let mut affected_groups = match &entry.envelope.commands[..] {
            [Command::AlterGroups { changes }] => {
                changes.iter().map(|change| &change.group).collect()
            }
            [Command::CommitOffsets { commits }] => {
                commits.iter().map(|commit| &commit.group).collect()
            }
            // A deleted topic takes its committed offsets with it.
            [Command::DeleteTopic { topic_id }] => {
                self.acknowledged
                    .retain(|(_, id), _| id.topic_id != *topic_id);
                BTreeSet::new()
            }
            _ => BTreeSet::new(),
        };
        if let [Command::CommitOffsets { commits }] = &entry.envelope.commands[..] {
            self.forget_double_resets(commits);
        }

        // A new group may have replaced an idle one, which the command does not name.
        let groups = entry.before.groups().keys();
        affected_groups.extend(groups.filter(|id| is_deleted(entry, id)));
        affected_groups.retain(|id| self.unchecked.as_ref() != Some(*id));

        for id in affected_groups {
            let before = entry.before.offsets(id);
            let after = entry.after.offsets(id);
            self.check_offsets(entry, id, &before, &after)?;
        }
        Ok(())
    }

    /// Stops checking offsets that one entry resets twice, because the first reset is already replaced when it is
    /// acknowledged.
    fn forget_double_resets(&mut self, commits: &[OffsetCommit]) {
        let mut keys = BTreeSet::new();
        for commit in commits.iter().filter(|commit| commit.committer.is_none()) {
            for item in &commit.offsets {
                let key = (commit.group.clone(), item.partition);
                if !keys.insert(key.clone()) {
                    self.acknowledged.remove(&key);
                    self.reset.insert(key);
                }
            }
        }
    }

    fn check_offsets(
        &mut self,
        entry: &AppliedEntry<'_>,
        id: &GroupId,
        before: &Offsets,
        after: &Offsets,
    ) -> Result<(), Violation> {
        let was_deleted = is_deleted(entry, id);
        let had_members = entry
            .before
            .group(id)
            .is_some_and(|group| !group.members.is_empty());
        for (partition, committed) in before {
            let old_offset = committed_offset(committed.offset);
            let new_commit = after.get(partition);
            if new_commit.is_some_and(|current| committed_offset(current.offset) >= old_offset) {
                continue;
            }
            if !was_deleted && (had_members || !is_reset(entry, id, partition)) {
                let reason = format!("{NAME}: {id} decreases from {old_offset} to {new_commit:?}");
                return Err((Some(*partition), reason));
            }

            let key = (id.clone(), *partition);
            self.acknowledged.remove(&key);
            self.reset.insert(key);
        }
        Ok(())
    }

    /// Finds a partition for which a fetch has returned less than the offset that was acknowledged before the fetch.
    pub(crate) fn find_stale_offset(
        &self,
        group: &GroupId,
        min_offsets: &BTreeMap<TopicPartition, u64>,
        fetched: &BTreeMap<TopicPartition, u64>,
    ) -> Option<(TopicPartition, String)> {
        for (id, min_offset) in min_offsets {
            let key = (group.clone(), *id);
            let is_checked = self.acknowledged.contains_key(&key) && !self.reset.contains(&key);
            let offset = fetched.get(id);
            if is_checked && offset.copied().unwrap_or_default() < *min_offset {
                let reason = format!(
                    "{NAME}: {min_offset} was acknowledged, but a fetch returns {offset:?}"
                );
                return Some((*id, reason));
            }
        }
        None
    }
}

/// Whether the entry has deleted a group. It may have created another one of that name.
fn is_deleted(entry: &AppliedEntry<'_>, id: &GroupId) -> bool {
    let group = entry.after.group(id);
    group.is_none_or(|group| group.created_index == entry.at.index)
}

fn is_reset(entry: &AppliedEntry<'_>, id: &GroupId, partition: &TopicPartition) -> bool {
    let [Command::CommitOffsets { commits }] = &entry.envelope.commands[..] else {
        return false;
    };
    let resets = commits
        .iter()
        .filter(|commit| commit.group == *id && commit.committer.is_none());
    resets
        .flat_map(|commit| &commit.offsets)
        .any(|item| item.partition == *partition)
}
