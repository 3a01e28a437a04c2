//! Charges groups to their tenants, and chooses the group that makes room for a new one (M26, SEC-36, SEC-37).
//!
//! The accounts follow from the groups, so snapshots do not store them. `group_storage` keeps them up to date.

use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use quorate_auth::Tenant;
use quorate_types::{GroupId, RaftIndex};

use crate::group::{Group, GroupMembers, Offsets};
use crate::group_command::GroupClaim;
use crate::ledger::{Ledger, is_privileged};
use crate::stored_size::{MAX_GROUP_BYTES, classic_bytes, group_bytes, member_bytes, offset_bytes};

/// The bytes that a new group should find free: enough to read a topic of 10,000 partitions.
const NEW_GROUP_BYTES: u64 = 4 << 20;

/// What one group is charged with.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Account {
    pub(crate) tenant: Tenant,
    pub(crate) group_bytes: u64,
    member_bytes: u64,
    pub(crate) offset_bytes: u64,
    is_classic: bool,
    /// The last entry that used the group; `None` while it has members.
    idle_since: Option<RaftIndex>,
}

/// The place of a group without members in the order of eviction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct IdleGroup {
    /// False for a classic group without offsets. Every program that reads a topic once leaves one behind.
    is_worth_keeping: bool,
    since: RaftIndex,
    id: GroupId,
}

impl Account {
    pub(crate) fn bytes(&self) -> u64 {
        self.group_bytes + self.member_bytes + self.offset_bytes
    }

    fn idle(&self, id: &GroupId) -> Option<IdleGroup> {
        Some(IdleGroup {
            since: self.idle_since?,
            is_worth_keeping: !self.is_classic || self.offset_bytes > 0,
            id: id.clone(),
        })
    }
}

/// The accounts of all groups, and their sums by tenant.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct GroupAccounts {
    pub(crate) accounts: OrdMap<GroupId, Account>,
    pub(crate) counts: Ledger,
    pub(crate) bytes: Ledger,
    /// Has no entry for a tenant without idle groups.
    idle: OrdMap<Tenant, OrdSet<IdleGroup>>,
}

impl GroupAccounts {
    /// The accounts of the groups in a snapshot.
    pub(crate) fn of(
        groups: &OrdMap<GroupId, Arc<Group>>,
        offsets: &OrdMap<GroupId, Offsets>,
    ) -> Self {
        let mut all = Self::default();
        for (id, group) in groups {
            let offsets = offsets.get(id).into_iter().flat_map(Offsets::values);
            let account = Account {
                offset_bytes: offsets.map(|it| offset_bytes(&it.metadata)).sum(),
                ..all.account_after(id, None, group)
            };
            all.set(id, Some(account));
        }
        all
    }

    /// The account of a group that changes from `old` to `new`. Members that stay the same are not measured again.
    pub(crate) fn account_after(&self, id: &GroupId, old: Option<&Group>, new: &Group) -> Account {
        let before = self.accounts.get(id).cloned().unwrap_or_default();
        let member_bytes = match (old.map(|old| &old.members), &new.members) {
            (_, GroupMembers::Classic(classic)) => classic_bytes(classic),
            (Some(GroupMembers::Consumer(old)), GroupMembers::Consumer(new)) => {
                let changes = old.members.diff(&new.members);
                changes.fold(before.member_bytes, |bytes, change| match change {
                    DiffItem::Add(id, member) => bytes + member_bytes(id, member),
                    DiffItem::Remove(id, member) => bytes - member_bytes(id, member),
                    DiffItem::Update { old, new } => {
                        bytes + member_bytes(new.0, new.1) - member_bytes(old.0, old.1)
                    }
                })
            }
            (_, GroupMembers::Consumer(new)) => {
                let members = new.members.iter();
                members.map(|(id, member)| member_bytes(id, member)).sum()
            }
        };

        Account {
            tenant: new.tenant.clone(),
            group_bytes: group_bytes(id, &new.tenant),
            member_bytes,
            offset_bytes: before.offset_bytes,
            is_classic: new.members.classic().is_some(),
            idle_since: new.members.is_empty().then_some(new.used_at),
        }
    }

    pub(crate) fn set(&mut self, id: &GroupId, new: Option<Account>) {
        let old = match &new {
            Some(account) => self.accounts.insert(id.clone(), account.clone()),
            None => self.accounts.remove(id),
        };

        self.counts.replace(
            old.as_ref().map(|old| (&old.tenant, 1)),
            new.as_ref().map(|new| (&new.tenant, 1)),
        );
        self.bytes.replace(
            old.as_ref().map(|old| (&old.tenant, old.bytes())),
            new.as_ref().map(|new| (&new.tenant, new.bytes())),
        );

        if let Some(old) = old
            && let Some(entry) = old.idle(id)
            && let Some(idle) = self.idle.get_mut(&old.tenant)
        {
            idle.remove(&entry);
            if idle.is_empty() {
                self.idle.remove(&old.tenant);
            }
        }
        if let Some(new) = new
            && let Some(entry) = new.idle(id)
        {
            self.idle.entry(new.tenant).or_default().insert(entry);
        }
    }

    pub(crate) fn idlest(&self, tenant: &Tenant) -> Option<GroupId> {
        Some(self.idle.get(tenant)?.get_min()?.id.clone())
    }

    /// The group that a new one replaces. That is one of the creator's own, unless the cluster is so full that a tenant without
    /// groups would get no share. Then it is one of the tenant that has the most, if that has at least two more.
    pub(crate) fn eviction_candidate(&self, claim: &GroupClaim) -> Option<GroupId> {
        let tenant = &claim.tenant;
        let is_full = tenant.share(claim.max_groups, self.counts.total()) == 0;

        let (largest, groups) = self.counts.largest()?;
        if is_full
            && groups > self.counts.held_by(tenant) + 1
            && let Some(id) = self.idlest(largest)
        {
            return Some(id);
        }
        self.idlest(tenant)
    }

    pub(crate) fn has_free_slot(&self, claim: &GroupClaim) -> bool {
        self.counts.headroom(&claim.tenant, claim.max_groups) > 0
    }

    /// Whether `tenant` is the principal that holds the most bytes, and has too few left for another group. Privileged clients
    /// never lose groups for that reason, because in an open cluster they are unrelated applications.
    pub(crate) fn lacks_bytes(&self, tenant: &Tenant) -> bool {
        !is_privileged(tenant)
            && self.bytes.headroom(tenant, MAX_GROUP_BYTES) < NEW_GROUP_BYTES
            && self.bytes.largest().is_some_and(|it| it.0 == tenant)
    }
}
