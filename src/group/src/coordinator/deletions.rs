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
        let change = self
            .ensure_is_coordinator(cx, id)
            .and_then(|coordinator_epoch| {
                // The image shows the first members of a classic group only when their rebalance has ended.
                let joining = self.rebalancing_members(cx, id);
                if joining.is_some_and(|members| !members.is_empty()) {
                    return Err(GroupError::NonEmpty);
                }

                let group = self
                    .image
                    .group(id)
                    .ok_or_else(|| GroupError::UnknownGroup(id.clone()))?;
                if !group.members.is_empty() {
                    return Err(GroupError::NonEmpty);
                }
                Ok(deletion(id, coordinator_epoch, group))
            });

        match change {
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

    /// Updates a group's entry in the index of groups without members.
    pub(super) fn update_idle(&mut self, id: &GroupId, group: Option<&Arc<Group>>) {
        // Every Kafka consumer that reads a topic once without committing leaves a classic group without offsets behind.
        // Such a leftover is indexed under `None`, so that it expires first.
        let is_leftover = group.is_some_and(|group| group.members.classic().is_some())
            && self.image.offsets(id).is_empty();
        let empty_since = group.and_then(|group| group.empty_since);
        let idle_since = empty_since.map(|since| if is_leftover { None } else { Some(since) });
        self.idle.set(id, idle_since);
    }

    /// Deletes the groups that have had no members for `offsets-retention`, together with their offsets, and the classic
    /// groups that have neither members nor offsets. It runs whenever the cluster's uptime counter advances, which is every
    /// ten minutes, so a failed deletion is retried then.
    pub(super) fn delete_expired_groups(&mut self, cx: &Context<'_>, out: &mut Vec<Action>) {
        let image = Arc::clone(&self.image);
        let retention = self
            .timing
            .offsets_retention
            .max(image.longest_offsets_retention());
        let idle = self.idle.iter();
        let expired_groups: Vec<GroupId> = idle
            .take_while(|(since, _)| {
                since.is_none_or(|since| image.cluster_uptime().since(since) >= retention)
            })
            .filter(|(since, id)| since.is_some() || image.offsets(id).is_empty())
            .map(|(_, id)| id.clone())
            .collect();

        for id in expired_groups {
            if let Some(group) = image.group(&id)
                && let Ok(epoch) = self.ensure_is_coordinator(cx, &id)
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
