//! Stores and removes groups and their offsets (M26, SEC-36, SEC-37).
//!
//! Every change to a group or its offsets goes through this module, which enforces the limits on the number and size
//! of groups. Each group is charged to a tenant (a principal, or all super users together), which may use only a
//! share of each limit. A group's account records its tenant and its size.

use std::sync::Arc;

use quorate_types::{ErrorCode, GroupEpoch, GroupId, TopicPartition};

use crate::command::group::GroupClaim;
use crate::image::MetadataImage;
use crate::image::group::{CommittedOffset, Group, Offsets};
use crate::limits::stored_size::{
    MAX_GROUP_BYTES, MAX_TOTAL_OPEN_RECORDS, OPEN_RECORD_BYTES, committed_offset_bytes,
    offset_bytes,
};

/// New groups start above the epochs of all deleted groups (M22). A deleted group that has used at least half of all
/// epochs is ignored, because it would leave too few epochs for new groups.
pub(crate) const INHERITED_EPOCH_LIMIT: GroupEpoch = GroupEpoch::new(1 << 31);

/// A working copy of a group's offsets. [`MetadataImage::store_offsets`] writes it back to the image.
pub(crate) struct OffsetsEdit {
    offsets: Offsets,
    bytes: u64,
    /// The size up to which the offsets may grow within the tenant's share.
    max_bytes: u64,
    open_records: u64,
    overtaken_offsets: u64,
}

impl OffsetsEdit {
    pub(crate) fn get(&self, partition: &TopicPartition) -> Option<&CommittedOffset> {
        self.offsets.get(partition)
    }

    /// Whether `count` more offsets without metadata fit into the tenant's share.
    pub(crate) fn has_room_for(&self, count: usize) -> bool {
        self.bytes + count as u64 * offset_bytes("") <= self.max_bytes
    }

    /// Sets an offset. It is always accepted if it takes no more bytes than the entry that it replaces.
    ///
    /// # Errors
    /// `GROUP_MAX_SIZE_REACHED`.
    pub(crate) fn insert(
        &mut self,
        partition: TopicPartition,
        offset: CommittedOffset,
    ) -> Result<(), ErrorCode> {
        let old = self.get(&partition);
        let old_bytes = old.map_or(0, committed_offset_bytes);
        let old_open_records = old.map_or(0, CommittedOffset::open_records);
        let was_overtaken = old.is_some_and(CommittedOffset::is_overtaken);
        let bytes = self.bytes - old_bytes + committed_offset_bytes(&offset);
        if bytes > self.max_bytes {
            return Err(ErrorCode::GroupMaxSizeReached);
        }

        self.bytes = bytes;
        self.open_records = self.open_records - old_open_records + offset.open_records();
        self.overtaken_offsets += u64::from(offset.is_overtaken());
        self.overtaken_offsets -= u64::from(was_overtaken);
        self.offsets.insert(partition, offset);
        Ok(())
    }

    pub(crate) fn remove(&mut self, partition: &TopicPartition) {
        if let Some(old) = self.offsets.remove(partition) {
            self.bytes -= committed_offset_bytes(&old);
            self.open_records -= old.open_records();
            self.overtaken_offsets -= u64::from(old.is_overtaken());
        }
    }
}

impl MetadataImage {
    /// Whether `max-groups` allows a new group, if necessary by evicting an idle group, which is one without members.
    pub fn has_room_for_group(&self, claim: &GroupClaim) -> bool {
        let accounts = &self.group_accounts;
        accounts.has_free_slot(claim) || accounts.eviction_candidate(claim).is_some()
    }

    /// How many more open records a queue should have in all of its partitions together (Q11), or 0 if there is no such
    /// group. Leaders open records concurrently, so this leaves a margin before an update would be refused.
    pub fn room_for_open_records(&self, id: &GroupId) -> u64 {
        let accounts = &self.group_accounts;
        accounts.accounts.get(id).map_or(0, |account| {
            let records = accounts
                .open_records
                .headroom(&account.tenant, MAX_TOTAL_OPEN_RECORDS);
            let bytes = accounts.bytes.headroom(&account.tenant, MAX_GROUP_BYTES);
            records.min(bytes / OPEN_RECORD_BYTES / 2)
        })
    }

    /// Stores a new or changed group. A new group may evict idle ones. On an error, the image is unchanged.
    ///
    /// # Errors
    /// `POLICY_VIOLATION` if there are too many groups; `GROUP_MAX_SIZE_REACHED` if the group would grow beyond its
    /// tenant's share of the bytes.
    pub(crate) fn store_group(
        &mut self,
        id: &GroupId,
        group: Group,
        claim: Option<&GroupClaim>,
    ) -> Result<(), ErrorCode> {
        let is_new = !self.groups.contains_key(id);
        let claim = match claim {
            Some(claim) if is_new => claim,
            _ => return self.charge_group(id, group),
        };

        // Work on a copy, so that no group is evicted if the new one is refused.
        let mut image = self.clone();
        image.make_room_for_group(claim)?;
        image.charge_group(id, group)?;
        *self = image;
        Ok(())
    }

    fn make_room_for_group(&mut self, claim: &GroupClaim) -> Result<(), ErrorCode> {
        let tenant = &claim.tenant;
        if !self.group_accounts.has_free_slot(claim) {
            let id = self.group_accounts.eviction_candidate(claim);
            self.remove_group(&id.ok_or(ErrorCode::PolicyViolation)?);
        }

        // Evict one more group if necessary, so that their number falls after the limit has been lowered.
        if self.group_accounts.counts.total() >= claim.max_groups
            && let Some(id) = self.group_accounts.eviction_candidate(claim)
        {
            self.remove_group(&id);
        }

        // Evict up to two groups, so that space is freed even if each new group is as large as an old one.
        for _ in 0..2 {
            if self.group_accounts.must_evict_for_space(tenant)
                && let Some(id) = self.group_accounts.first_idle_group(tenant)
            {
                self.remove_group(&id);
            }
        }
        Ok(())
    }

    /// Stores a group and updates its account, unless it would exceed its tenant's share of the bytes.
    fn charge_group(&mut self, id: &GroupId, group: Group) -> Result<(), ErrorCode> {
        let accounts = &self.group_accounts;
        let old = self.groups.get(id).map(Arc::as_ref);
        assert!(
            old.is_none_or(|old| old.epoch <= group.epoch),
            "the epoch of group {id} must never decrease"
        );
        let account = accounts.account_after(id, old, &group);

        // A group's size includes the name of its tenant. Count the new name in the old size too, so that a change of
        // tenant is not treated as growth.
        let old_account = accounts.accounts.get(id);
        let old_bytes =
            old_account.map_or(0, |old| old.bytes() - old.group_bytes + account.group_bytes);
        let headroom = accounts.bytes.headroom(&group.tenant, MAX_GROUP_BYTES);
        if account.bytes() > old_bytes + headroom {
            return Err(ErrorCode::GroupMaxSizeReached);
        }

        self.group_accounts.set(id, Some(account));
        self.groups.insert(id.clone(), Arc::new(group));
        Ok(())
    }

    /// Deletes a group with its offsets.
    pub(crate) fn remove_group(&mut self, id: &GroupId) {
        self.group_accounts.set(id, None);
        self.offsets.remove(id);

        if let Some(group) = self.groups.remove(id)
            && group.epoch < INHERITED_EPOCH_LIMIT
        {
            self.highest_deleted_epoch = group.epoch.max(self.highest_deleted_epoch);
        }
    }

    /// Returns a working copy of a group's offsets. If the group does not exist, the copy has no room for any.
    pub(crate) fn edit_offsets(&self, id: &GroupId) -> OffsetsEdit {
        let accounts = &self.group_accounts;
        let account = accounts.accounts.get(id);
        let bytes = account.map_or(0, |account| account.offset_bytes);
        let headroom = account.map_or(0, |account| {
            accounts.bytes.headroom(&account.tenant, MAX_GROUP_BYTES)
        });

        OffsetsEdit {
            offsets: self.offsets(id),
            bytes,
            max_bytes: bytes + headroom,
            open_records: account.map_or(0, |account| account.open_records),
            overtaken_offsets: account.map_or(0, |account| account.overtaken_offsets),
        }
    }

    /// Replaces the committed offsets of a group.
    pub(crate) fn store_offsets(&mut self, id: &GroupId, edit: OffsetsEdit) {
        if let Some(account) = self.group_accounts.accounts.get(id)
            && (account.offset_bytes != edit.bytes
                || account.open_records != edit.open_records
                || account.overtaken_offsets != edit.overtaken_offsets)
        {
            let mut account = account.clone();
            account.offset_bytes = edit.bytes;
            account.open_records = edit.open_records;
            account.overtaken_offsets = edit.overtaken_offsets;
            self.group_accounts.set(id, Some(account));
        }

        if edit.offsets.is_empty() {
            self.offsets.remove(id);
        } else {
            // A later group with the same ID would inherit orphaned offsets.
            assert!(
                self.groups.contains_key(id),
                "group {id} must exist to have offsets"
            );
            self.offsets.insert(id.clone(), edit.offsets);
        }
    }
}
