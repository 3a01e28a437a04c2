//! The limits that tenants (users) share (SEC-31): the coordinator's memory, and the number of groups. The quorum enforces
//! the number of groups when it creates a group (M26). The coordinator checks that number too, but only to fail early.

use quorate_metadata::{GroupClaim, Tenant};
use quorate_types::{ErrorCode, GroupId};

use super::Coordinator;
use crate::classic::ClassicState;
use crate::events::GroupError;
use crate::sessions::GroupSessions;

impl Coordinator {
    /// Returns the claim to attach to a change of a group's members. It tells the quorum to charge the group to the tenant
    /// that last used it.
    pub(super) fn claim_for(&self, id: &GroupId) -> Option<GroupClaim> {
        let client = self.clients.get(id)?;
        Some(self.timing.claim_of(&client.tenant))
    }

    /// Checks that `tenant` may create a group.
    ///
    /// # Errors
    /// [`GroupError::TooManyGroups`].
    pub(super) fn check_group_limit(&self, tenant: &Tenant) -> Result<(), GroupError> {
        if self.image.has_room_for_group(&self.timing.claim_of(tenant)) {
            Ok(())
        } else {
            Err(GroupError::TooManyGroups(self.timing.max_groups))
        }
    }

    /// Returns the error for the members if `code` means that the quorum has rejected their change because of a limit.
    pub(super) fn limit_error(&self, code: ErrorCode) -> Option<GroupError> {
        match code {
            ErrorCode::PolicyViolation => Some(GroupError::TooManyGroups(self.timing.max_groups)),
            ErrorCode::GroupMaxSizeReached => Some(GroupError::MetadataFull),
            _ => None,
        }
    }

    /// Checks that this coordinator may hold another `bytes` for `tenant`.
    ///
    /// # Errors
    /// [`GroupError::Overloaded`].
    pub(super) fn check_memory(&self, tenant: &Tenant, bytes: usize) -> Result<(), GroupError> {
        if bytes as u64 <= self.memory.headroom(tenant, self.timing.max_memory) {
            Ok(())
        } else {
            Err(GroupError::Overloaded)
        }
    }

    /// Charges a group's memory and its next changes to `tenant`. Call [`Self::update_memory`] afterward.
    pub(super) fn set_group_tenant(&mut self, id: &GroupId, tenant: &Tenant) {
        let client = self.clients.entry(id.clone()).or_default();
        self.memory.replace(
            Some((&client.tenant, client.bytes)),
            Some((tenant, client.bytes)),
        );
        client.tenant.clone_from(tenant);
    }

    /// Recalculates the memory that this coordinator holds for a group outside the image, and charges it to the tenant.
    pub(super) fn update_memory(&mut self, id: &GroupId) {
        let Some(client) = self.clients.get_mut(id) else {
            return;
        };
        let sessions = self.groups.get(id).map(GroupSessions::memory);
        let classic = self.classic.get(id).map(ClassicState::memory);
        let bytes = (sessions.unwrap_or(0) + classic.unwrap_or(0)) as u64;

        self.memory.replace(
            Some((&client.tenant, client.bytes)),
            Some((&client.tenant, bytes)),
        );
        client.bytes = bytes;
        if sessions.is_none() && classic.is_none() {
            self.clients.remove(id);
        }
    }
}
