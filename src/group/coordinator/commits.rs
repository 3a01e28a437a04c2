//! Checks commits of offsets before they are proposed.

use std::sync::Arc;

use quorate_metadata::{Committer, GroupClaim, Tenant};
use quorate_types::{CoordinatorEpoch, GroupId};

use super::Coordinator;
use crate::events::{Context, GroupError};

impl Coordinator {
    /// Refuses a commit early if its proposal would fail anyway; returns the coordinator epoch and the claim for the
    /// proposal. The image already has every member whose join was acknowledged. All other checks are made when the commit is applied.
    /// A member of a classic group that commits needs no heartbeat, as in Kafka.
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
        let epoch = self.check(cx, id)?;
        let image = Arc::clone(&self.image);
        let known = image.group(id);
        match (committer, known) {
            // Committing offsets creates the group.
            (None, None) => self.check_room(tenant)?,
            (None, Some(group)) if !group.members.is_empty() => return Err(GroupError::NonEmpty),
            (None, Some(_)) => {}
            (Some(by), Some(group)) if group.members.contains(&by.member) => {
                if by.epoch == group.epoch
                    && let Some(state) = self.classic.get_mut(id)
                {
                    state.extend_session(&by.member, cx.now);
                }
            }
            (Some(by), _) => return Err(GroupError::UnknownMember(by.member.clone())),
        }

        // A member's commit cannot create the group, so it needs a claim only to take the group over.
        let is_claimed = committer.is_some() && known.is_some_and(|group| group.tenant == *tenant);
        Ok((epoch, (!is_claimed).then(|| self.timing.claim_of(tenant))))
    }
}
