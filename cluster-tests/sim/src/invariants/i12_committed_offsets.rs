//! I12: committed offsets fall only by a reset or a deletion. An older commit never replaces a newer one,
//! acknowledged commits stay, and a fetch from the coordinator returns at least the offsets acknowledged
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

/// No simulated client commits an end of the log.
pub(crate) fn committed_offset(position: CommittedPosition) -> u64 {
    match position {
        CommittedPosition::Offset(offset) => offset.get(),
        end => unreachable!("{end:?} is committed"),
    }
}

#[derive(Default)]
pub(crate) struct CommittedOffsets {
    acknowledged: BTreeMap<(GroupId, TopicPartition), u64>,
    /// Offsets that were reset: acknowledgements from before may arrive late, so these are not checked.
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

    /// The highest acknowledged offset; 0 if there is none.
    pub(crate) fn acknowledged(&self, group: &GroupId, id: &TopicPartition) -> u64 {
        let known = self.acknowledged.get(&(group.clone(), *id));
        known.copied().unwrap_or_default()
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
        let place = (commit.group.clone(), item.partition);
        let gone =
            image.partition(&item.partition).is_none() || image.group(&commit.group).is_none();
        let Some(offset) = item
            .offset
            .map(committed_offset)
            .filter(|_| !gone && !self.reset.contains(&place))
        else {
            return Ok(());
        };
        let offsets = image.offsets(&commit.group);
        let committed = offsets
            .get(&item.partition)
            .map(|stored| committed_offset(stored.offset));
        if commit.by.is_some() && committed < Some(offset) {
            let why = format!("{NAME}: {offset} is acknowledged, committed is {committed:?}");
            return Err((Some(item.partition), why));
        }
        // The same entry has evicted the group and created it again.
        if committed.is_none() {
            return Ok(());
        }
        let known = self.acknowledged.entry(place).or_default();
        *known = (*known).max(offset);
        Ok(())
    }

    /// # Errors
    /// An offset that fell without a reset or a deletion.
    pub(crate) fn check_entry(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        let mut concerned = match &entry.envelope.commands[..] {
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
            self.set_twice(commits);
        }
        // A new group may have replaced an idle one, which the command does not name.
        let groups = entry.before.groups().keys();
        concerned.extend(groups.filter(|id| is_deleted(entry, id)));
        concerned.retain(|id| self.unchecked.as_ref() != Some(*id));
        for id in concerned {
            let (before, after) = (entry.before.offsets(id), entry.after.offsets(id));
            self.check_offsets(entry, id, &before, &after)?;
        }
        Ok(())
    }

    /// Forgets offsets that one entry resets twice: the first reset is acknowledged, but replaced already.
    fn set_twice(&mut self, commits: &[OffsetCommit]) {
        let mut set = BTreeSet::new();
        for commit in commits.iter().filter(|commit| commit.by.is_none()) {
            for item in &commit.offsets {
                let place = (commit.group.clone(), item.partition);
                if !set.insert(place.clone()) {
                    self.acknowledged.remove(&place);
                    self.reset.insert(place);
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
        let deleted = is_deleted(entry, id);
        let had_members = entry
            .before
            .group(id)
            .is_some_and(|group| !group.members.is_empty());
        for (partition, committed) in before {
            let was = committed_offset(committed.offset);
            let now = after.get(partition);
            if now.is_some_and(|current| committed_offset(current.offset) >= was) {
                continue;
            }
            if !deleted && (had_members || !is_reset(entry, id, partition)) {
                let why = format!("{NAME}: {id} falls from {was} to {now:?}");
                return Err((Some(*partition), why));
            }
            let place = (id.clone(), *partition);
            self.acknowledged.remove(&place);
            self.reset.insert(place);
        }
        Ok(())
    }

    /// A partition for which a fetch returned less than its floor, the offset acknowledged before.
    pub(crate) fn too_low(
        &self,
        group: &GroupId,
        asked: &BTreeMap<TopicPartition, u64>,
        told: &BTreeMap<TopicPartition, u64>,
    ) -> Option<(TopicPartition, String)> {
        let low = asked.iter().find(|(id, floor)| {
            let known = self.acknowledged.contains_key(&(group.clone(), **id));
            let reset = self.reset.contains(&(group.clone(), **id));
            known && !reset && told.get(id).copied().unwrap_or_default() < **floor
        });
        low.map(|(id, floor)| {
            let why = format!(
                "{NAME}: {floor} was acknowledged, a read tells {:?}",
                told.get(id)
            );
            (*id, why)
        })
    }
}

/// Whether the entry has deleted a group. It may have created another one of that name.
fn is_deleted(entry: &AppliedEntry<'_>, id: &GroupId) -> bool {
    let group = entry.after.group(id);
    group.is_none_or(|group| group.born == entry.at.index)
}

fn is_reset(entry: &AppliedEntry<'_>, id: &GroupId, partition: &TopicPartition) -> bool {
    let [Command::CommitOffsets { commits }] = &entry.envelope.commands[..] else {
        return false;
    };
    let outside = commits
        .iter()
        .filter(|commit| commit.group == *id && commit.by.is_none());
    outside
        .flat_map(|commit| &commit.offsets)
        .any(|item| item.partition == *partition)
}
