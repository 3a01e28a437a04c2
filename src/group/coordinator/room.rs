//! Keeps the number of groups within `max-groups`. The group that has been without members for longest makes room for a
//! new one, so a service that restarts is the last to lose its offsets. The group's coordinator may be another node: the
//! deletion names that coordinator's epoch and the group's version, so it changes nothing if the group was used meanwhile.

use std::sync::Arc;

use quorate_metadata::Group;
use quorate_types::GroupId;

use super::Coordinator;
use super::deletions::deletion;
use crate::events::{Action, GroupError};

/// The most groups that are deleted for a new one. More than one, so that their number falls after the limit was lowered.
const EVICTED_AT_ONCE: usize = 2;

impl Coordinator {
    /// Notes whether a group has members, and when it was used.
    pub(super) fn update_idle(&mut self, id: &GroupId, group: Option<&Arc<Group>>) {
        // Every program that reads a topic once leaves such a group behind. It must not push out groups with offsets.
        let is_leftover = group.is_some_and(|group| group.members.classic().is_some())
            && self.image.offsets(id).is_empty();
        let empty_since = group.and_then(|known| known.empty_since);
        let empty_since = empty_since.map(|since| (!is_leftover).then_some(since));
        let seen = self.image.applied().index;
        self.idle.set(id, empty_since.map(|since| (since, seen)));
        self.evicted.remove(id);
    }

    /// Checks that a new group is allowed: others are idle, or the limit is not reached.
    ///
    /// # Errors
    /// [`GroupError::TooManyGroups`].
    pub(super) fn check_room(&self, new: &GroupId) -> Result<(), GroupError> {
        let limit = self.timing.max_groups;
        let in_use = self.image.groups().len() - self.idle.len() + self.new_classic.len();
        if in_use < limit || self.new_classic.contains(new) {
            Ok(())
        } else {
            Err(GroupError::TooManyGroups(limit))
        }
    }

    /// Deletes an idle group if one more group would exceed the limit.
    pub(super) fn make_room(&mut self, out: &mut Vec<Action>) {
        let groups = self.image.groups().len() - self.evicted.len() + 1;
        let excess = groups.saturating_sub(self.timing.max_groups);
        let is_free = |id: &&GroupId| {
            let is_joined = self.groups.contains_key(*id) || self.classic.contains_key(*id);
            !is_joined && !self.evicted.contains(*id)
        };
        let free = self.idle.iter().map(|(_, id)| id).filter(is_free);
        let idle: Vec<GroupId> = free.take(excess.min(EVICTED_AT_ONCE)).cloned().collect();
        let image = Arc::clone(&self.image);
        for id in idle {
            let Some(group) = image.group(&id) else {
                continue;
            };
            let change = deletion(&id, image.coordinator(&id).epoch, group);
            let proposal = self.new_proposal_id();
            self.proposals.insert(proposal, id.clone());
            self.evicted.insert(id);
            out.push(Action::Propose {
                id: proposal,
                change,
            });
        }
    }
}
