//! Deletes groups without members: on request, or when their offsets have expired.

use std::sync::Arc;

use quorate_metadata::{AlterGroup, Group};
use quorate_types::{CoordinatorEpoch, GroupId};

use super::Coordinator;
use crate::events::{Action, Context, GroupError, RequestId};

impl Coordinator {
    /// Proposes to delete a group without members, with its offsets. The request is answered when
    /// the quorum has decided.
    pub fn delete(
        &mut self,
        cx: &Context<'_>,
        request: RequestId,
        id: &GroupId,
        out: &mut Vec<Action>,
    ) {
        let checked = self.check(cx, id).and_then(|coordinator_epoch| {
            let group = self
                .image
                .group(id)
                .ok_or_else(|| GroupError::UnknownGroup(id.clone()))?;
            if !group.members.is_empty() {
                return Err(GroupError::NonEmpty);
            }
            Ok(deletion(id, coordinator_epoch, group))
        });
        match checked {
            Ok(change) => {
                let id = self.new_proposal_id();
                self.deletions.insert(id, request);
                out.push(Action::Propose { id, change });
            }
            Err(error) => {
                let result = Err(error);
                out.push(Action::Answer { request, result });
            }
        }
    }

    /// Notes since when a group has had no members.
    pub(super) fn update_idle(&mut self, id: &GroupId, group: Option<&Arc<Group>>) {
        // Every program that reads a topic once leaves such a group behind.
        let is_leftover = group.is_some_and(|group| group.members.classic().is_some())
            && self.image.offsets(id).is_empty();
        let empty_since = group.and_then(|group| group.empty_since);
        self.idle
            .set(id, empty_since.map(|since| (!is_leftover).then_some(since)));
    }

    /// Deletes groups that have had no members for `offsets-retention`, with their offsets, and
    /// classic groups without members and offsets. Runs at each step of the cluster's uptime, which also
    /// repeats a deletion that has failed.
    pub(super) fn delete_expired_groups(&mut self, cx: &Context<'_>, out: &mut Vec<Action>) {
        let keep = self.timing.offsets_retention;
        let image = Arc::clone(&self.image);
        let idle = self.idle.iter();
        let expired: Vec<GroupId> = idle
            .take_while(|(since, _)| {
                since.is_none_or(|since| image.cluster_uptime().since(since) >= keep)
            })
            .filter(|(since, id)| since.is_some() || image.offsets(id).is_empty())
            .map(|(_, id)| id.clone())
            .collect();
        for id in expired {
            if let Some(group) = image.group(&id)
                && let Ok(epoch) = self.check(cx, &id)
            {
                let change = deletion(&id, epoch, group);
                let id = self.new_proposal_id();
                out.push(Action::Propose { id, change });
            }
        }
    }
}

fn deletion(id: &GroupId, coordinator_epoch: CoordinatorEpoch, group: &Group) -> AlterGroup {
    AlterGroup {
        delete: true,
        ..AlterGroup::of(id.clone(), coordinator_epoch, Some(group.version()))
    }
}
