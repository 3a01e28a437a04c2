//! Checks offset commits before they are proposed (M25).

use std::sync::Arc;

use quorate_metadata::{Committer, GroupClaim, Tenant};
use quorate_types::{CoordinatorEpoch, GroupId};

use super::Coordinator;
use crate::events::{Context, GroupError};

impl Coordinator {
    /// Rejects a commit that is certain to fail. Otherwise returns what its proposal needs: the coordinator epoch and, if
    /// necessary, a claim that charges the group to the committing user (`tenant`).
    ///
    /// Membership can be checked here because the image has every member whose join was acknowledged. All other checks are
    /// made when the commit is applied. As in Kafka, a commit also extends the session of a classic member.
    ///
    /// # Errors
    /// [`GroupError`].
    pub fn commit(
        &mut self,
        cx: &Context<'_>,
        id: &GroupId,
        committer: Option<&Committer>,
        tenant: &Tenant,
    ) -> Result<(CoordinatorEpoch, Option<GroupClaim>), GroupError> {
        self.detect_pause(cx);
        let epoch = self.ensure_is_coordinator(cx, id)?;

        let image = Arc::clone(&self.image);
        let group = image.group(id);
        match (committer, group) {
            // Committing offsets creates the group.
            (None, None) => self.check_group_limit(tenant)?,
            (None, Some(group)) if !group.members.is_empty() => return Err(GroupError::NonEmpty),
            (None, Some(_)) => {}
            (Some(committer), Some(group)) if group.members.contains(&committer.member) => {
                if let Some(state) = self.classic.get_mut(id) {
                    if group.members.classic().is_some() && state.has_left(&committer.member) {
                        return Err(GroupError::UnknownMember(committer.member.clone()));
                    }
                    if committer.epoch == group.epoch {
                        state.extend_session(&committer.member, cx.now);
                    }
                }
                if let Some(members) = group.members.consumer()
                    && let Some(member) = members.members.get(&committer.member)
                    && member.profile.protocol.is_classic()
                    && let Some(state) = self.groups.get_mut(id)
                    && !state.is_being_removed(&committer.member, cx.now)
                {
                    state.extend_session(&committer.member, member, cx.now);
                }
            }
            (Some(committer), _) => {
                return Err(GroupError::UnknownMember(committer.member.clone()));
            }
        }

        // A member's commit cannot create the group, so it needs a claim only if the group belongs to another tenant.
        let needs_no_claim =
            committer.is_some() && group.is_some_and(|group| group.tenant == *tenant);
        let claim = (!needs_no_claim).then(|| self.timing.claim_of(tenant));
        Ok((epoch, claim))
    }
}
