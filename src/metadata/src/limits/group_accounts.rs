//! Charges groups to their tenants, and chooses the group to evict for a new one (M26, SEC-36, SEC-37). A tenant is one
//! principal, or all privileged clients together: super users, and every client while ACLs are not enforced.
//!
//! The accounts are derived from the groups, so snapshots do not store them. `group_storage` keeps them up to date.

use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet, ordset};
use quorate_auth::Tenant;
use quorate_types::{GroupId, RaftIndex};

use crate::command::group::GroupClaim;
use crate::image::group::{CommittedOffset, Group, GroupMembers, Offsets};
use crate::limits::ledger::{Ledger, is_privileged};
use crate::limits::stored_size::{
    MAX_GROUP_BYTES, RETRY_POSITION_BYTES, awaited_topic_bytes, classic_bytes,
    committed_offset_bytes, group_bytes, member_bytes,
};

/// The bytes that should be available to a new group: enough to consume a topic with 10,000 partitions.
const NEW_GROUP_BYTES: u64 = 4 << 20;

/// The storage that one group uses, and the tenant that is charged for it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Account {
    pub(crate) tenant: Tenant,
    pub(crate) group_bytes: u64,
    member_bytes: u64,
    awaited_topic_bytes: u64,
    retry_bytes: u64,
    pub(crate) offset_bytes: u64,
    /// The open records of a queue. Their size is part of `offset_bytes`.
    pub(crate) open_records: u64,
    /// The number of partitions in which records have expired unread.
    pub(crate) overtaken_offsets: u64,
    is_classic: bool,
    /// The log index at which the group was last used. `None` while it has members.
    idle_since: Option<RaftIndex>,
}

/// The eviction key of a group without members. The group with the lowest key is evicted first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct IdleGroup {
    /// False for a classic group without offsets. A program that reads a topic only once leaves such a group behind.
    is_worth_keeping: bool,
    since: RaftIndex,
    id: GroupId,
}

impl Account {
    pub(crate) fn bytes(&self) -> u64 {
        self.group_bytes
            + self.member_bytes
            + self.awaited_topic_bytes
            + self.retry_bytes
            + self.offset_bytes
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
    pub(crate) open_records: Ledger,
    /// The groups without members, in eviction order. A tenant that has none has no entry.
    idle: OrdMap<Tenant, OrdSet<IdleGroup>>,
}

impl GroupAccounts {
    /// Computes the accounts of the groups in a snapshot.
    pub(crate) fn of(
        groups: &OrdMap<GroupId, Arc<Group>>,
        offsets: &OrdMap<GroupId, Offsets>,
    ) -> Self {
        let mut accounts = Self::default();
        for (id, group) in groups {
            let offsets = || offsets.get(id).into_iter().flat_map(Offsets::values);
            let account = Account {
                offset_bytes: offsets().map(committed_offset_bytes).sum(),
                open_records: offsets().map(CommittedOffset::open_records).sum(),
                overtaken_offsets: offsets().filter(|offset| offset.is_overtaken()).count() as u64,
                ..accounts.account_after(id, None, group)
            };
            accounts.set(id, Some(account));
        }
        accounts
    }

    /// Computes the account of a group that changes from `old` to `new`. Unchanged members are not measured again.
    pub(crate) fn account_after(&self, id: &GroupId, old: Option<&Group>, new: &Group) -> Account {
        let old_account = self.accounts.get(id).cloned().unwrap_or_default();
        let member_bytes = match (old.map(|old| &old.members), &new.members) {
            (_, GroupMembers::Classic(classic)) => classic_bytes(classic),
            (Some(GroupMembers::Consumer(old)), GroupMembers::Consumer(new)) => {
                let changes = old.members.diff(&new.members);
                changes.fold(old_account.member_bytes, |bytes, change| match change {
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

        let old_topics = old
            .map(|old| old.awaited_topics.clone())
            .unwrap_or_default();
        let changes = old_topics.diff(&new.awaited_topics);
        let topic_bytes = changes.fold(
            old_account.awaited_topic_bytes,
            |bytes, change| match change {
                ordset::DiffItem::Add(name) => bytes + awaited_topic_bytes(name),
                ordset::DiffItem::Remove(name) => bytes - awaited_topic_bytes(name),
            },
        );

        Account {
            tenant: new.tenant.clone(),
            group_bytes: group_bytes(id, &new.tenant),
            member_bytes,
            awaited_topic_bytes: topic_bytes,
            retry_bytes: new.retried_letters.len() as u64 * RETRY_POSITION_BYTES,
            offset_bytes: old_account.offset_bytes,
            open_records: old_account.open_records,
            overtaken_offsets: old_account.overtaken_offsets,
            is_classic: new.members.classic().is_some(),
            idle_since: new.members.is_empty().then_some(new.last_used_index),
        }
    }

    /// Replaces or removes the account of a group, and updates the sums and the eviction order.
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
        self.open_records.replace(
            old.as_ref().map(|old| (&old.tenant, old.open_records)),
            new.as_ref().map(|new| (&new.tenant, new.open_records)),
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

    /// The tenant's group without members that is the first to be evicted.
    pub(crate) fn first_idle_group(&self, tenant: &Tenant) -> Option<GroupId> {
        Some(self.idle.get(tenant)?.get_min()?.id.clone())
    }

    /// Chooses the group to evict for a new one (SEC-37).
    ///
    /// This is normally one of the creator's own groups. If the cluster is so full that the creator would get no share of
    /// the limit, the group is taken from the tenant with the most groups instead, provided that this tenant has at
    /// least two more groups than the creator.
    pub(crate) fn eviction_candidate(&self, claim: &GroupClaim) -> Option<GroupId> {
        let tenant = &claim.tenant;
        let is_full = tenant.share(claim.max_groups, self.counts.total()) == 0;

        let (largest, largest_count) = self.counts.largest()?;
        if is_full
            && largest_count > self.counts.held_by(tenant) + 1
            && let Some(id) = self.first_idle_group(largest)
        {
            return Some(id);
        }
        self.first_idle_group(tenant)
    }

    pub(crate) fn has_free_slot(&self, claim: &GroupClaim) -> bool {
        self.counts.headroom(&claim.tenant, claim.max_groups) > 0
    }

    /// Whether `tenant` is the principal that uses the most bytes, and has too few left for another group. Privileged
    /// clients never lose groups for this reason, because in an open cluster they are unrelated applications.
    pub(crate) fn must_evict_for_space(&self, tenant: &Tenant) -> bool {
        !is_privileged(tenant)
            && self.bytes.headroom(tenant, MAX_GROUP_BYTES) < NEW_GROUP_BYTES
            && self
                .bytes
                .largest()
                .is_some_and(|(largest, _)| largest == tenant)
    }
}
