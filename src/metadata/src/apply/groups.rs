//! Changes groups and commits offsets (M21 to M26). Each item of a command is validated separately.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use quorate_types::{
    Bug, CoordinatorEpoch, ErrorCode, GroupEpoch, GroupId, GroupShard, MemberId, Offset,
    PartitionId, TopicId, TopicPartition, is_injected,
};

use crate::apply::PendingImage;
use crate::apply::group_storage::OffsetsEdit;
use crate::command::Outcome;
use crate::command::group::{
    AlterGroup, Committer, ExpiryReport, GroupClaim, MemberChange, OffsetCommit, OffsetToCommit,
    RefusedItem,
};
use crate::command::transaction::TransactionOffsets;
use crate::image::MetadataImage;
use crate::image::broker::BrokerState;
use crate::image::group::{
    CommittedOffset, ConsumerMembers, ExpiredRecords, GROUP_SHARDS, Group, GroupMembers, Member,
    Offsets, Owned, Shard, choose_coordinator,
};
use crate::image::staged_offsets::StagedOffsets;
use crate::limits::ledger::{is_privileged, owner_after_use};

impl PendingImage<'_> {
    /// Assigns every shard to an active broker. Groups are hashed into shards, and all groups of a shard have the same
    /// coordinator. This runs whenever a broker changes its state (M21). Draining brokers are used only if no other
    /// broker is active.
    ///
    /// A shard gets a new epoch when its coordinator changes. That includes a restart, because the broker is fenced in
    /// between.
    pub(crate) fn assign_shards(&mut self) {
        let brokers = || self.image.brokers.values();
        let has_non_draining = brokers().any(|broker| broker.takes_replicas());
        let active: Vec<_> = brokers()
            .filter(|broker| broker.state == BrokerState::Active)
            .filter(|broker| broker.mark.stays() || !has_non_draining)
            .map(|broker| broker.node)
            .collect();

        for shard in (0..GROUP_SHARDS).map(GroupShard::new) {
            let old = self.image.shard(shard);
            let coordinator = choose_coordinator(shard, active.iter().copied());
            if coordinator != old.coordinator {
                let epoch = old.epoch.next();
                let shards = &mut self.image.shards;
                shards.insert(shard, Shard { coordinator, epoch });
            }
        }
    }

    fn check_coordinator_epoch(
        &self,
        group: &GroupId,
        epoch: CoordinatorEpoch,
    ) -> Result<(), ErrorCode> {
        if self.image.coordinator(group).epoch == epoch || is_injected(Bug::AnyCoordinatorEpoch) {
            Ok(())
        } else {
            Err(ErrorCode::NotCoordinator)
        }
    }

    pub(crate) fn alter_groups(&mut self, changes: &[AlterGroup]) -> Outcome {
        let mut refused = Vec::new();
        for (group, alter) in (0..).zip(changes) {
            if let Err(code) = self.alter_group(alter) {
                let item = 0;
                refused.push(RefusedItem { group, item, code });
            }
        }
        Outcome::ItemResults { refused }
    }

    fn alter_group(&mut self, alter: &AlterGroup) -> Result<(), ErrorCode> {
        self.check_coordinator_epoch(&alter.group, alter.coordinator_epoch)?;

        let old = self.image.groups.get(&alter.group);
        let mut is_current = old.map(|group| group.version()) == alter.version;
        is_current |= alter.delete && old.is_some() && is_injected(Bug::AnyGroupVersion);
        if !is_current {
            return Err(match alter.version {
                Some(_) if old.is_none() => ErrorCode::GroupIdNotFound,
                _ => ErrorCode::StaleGroupEpoch,
            });
        }

        let mut group = old.map_or_else(|| self.new_group(), |group| Group::clone(group));
        match &alter.classic {
            Some(change) => self.change_classic(&mut group, change)?,
            None if alter.delete && alter.removed_members.is_empty() => {}
            None => self.change_members(&mut group, alter)?,
        }

        if !group.members.is_empty() {
            group.empty_since = None;
        } else if group.empty_since.is_none() {
            group.empty_since = Some(self.image.cluster_uptime);
        }

        if !alter.delete {
            return self.store_used_group(&alter.group, group, alter.claim.as_ref());
        }
        if !group.members.is_empty() {
            return Err(ErrorCode::NonEmptyGroup);
        }

        self.image.remove_group(&alter.group);
        Ok(())
    }

    /// Stores a group that a client has just used. `claim` names the client's tenant, which is the account that is
    /// charged for its resources. If the group was charged to the super users, it passes to that tenant.
    pub(super) fn store_used_group(
        &mut self,
        id: &GroupId,
        mut group: Group,
        claim: Option<&GroupClaim>,
    ) -> Result<(), ErrorCode> {
        group.last_used_index = self.at.index;
        group.copied_by = None;
        if let Some(claim) = claim {
            group.tenant = owner_after_use(&group.tenant, &claim.tenant);
        }
        self.image.store_group(id, group, claim)
    }

    /// Transfers a super user's group to the principal that commits offsets to it (SEC-36).
    fn claim_group(&mut self, id: &GroupId, claim: Option<&GroupClaim>) -> Result<(), ErrorCode> {
        if claim.is_some_and(|claim| !is_privileged(&claim.tenant))
            && let Some(group) = self.image.group(id)
            && is_privileged(&group.tenant)
        {
            return self.store_used_group(id, Group::clone(group), claim);
        }
        Ok(())
    }

    fn change_members(&self, group: &mut Group, alter: &AlterGroup) -> Result<(), ErrorCode> {
        if !alter.delete {
            bump_epoch(group)?;
        }

        if !alter.members.is_empty() {
            set_group_type(group, alter)?;
        }

        let epoch = group.epoch;
        let members = group.members.consumer_mut()?;
        for member in &alter.removed_members {
            remove_member(members, member)?;
        }

        // Release all partitions before assigning any, so that a partition can change its owner in a single command.
        for change in &alter.members {
            release(members, epoch, change)?;
            self.add_or_update_member(members, epoch, change)?;
        }

        for change in &alter.members {
            revoke(members, epoch, change)?;
            self.assign(members, epoch, change)?;
        }
        Ok(())
    }

    /// Creates a group whose epochs begin above those of all deleted groups. If a member rejoins under its old ID, its
    /// delayed commits to a deleted group with the same name are therefore refused.
    pub(crate) fn new_group(&self) -> Group {
        Group {
            created_index: self.at.index,
            epoch: self.image.highest_deleted_epoch,
            ..Group::default()
        }
    }

    fn add_or_update_member(
        &self,
        members: &mut ConsumerMembers,
        epoch: GroupEpoch,
        change: &MemberChange,
    ) -> Result<(), ErrorCode> {
        if let Some(member) = members.edit_at_epoch(&change.member, epoch) {
            if let Some(profile) = &change.profile {
                if profile.topics != member.profile.topics {
                    member.subscribed_at = self.at.index;
                }
                member.profile = profile.clone();
            }
        } else {
            let profile = change.profile.clone();
            let member = Member {
                epoch,
                known_epoch: epoch,
                profile: profile.ok_or(ErrorCode::UnknownMemberId)?,
                subscribed_at: self.at.index,
                owned: Default::default(),
            };
            let id = change.member.clone();
            members.members.insert(id, Arc::new(member));
        }
        Ok(())
    }

    fn assign(
        &self,
        members: &mut ConsumerMembers,
        epoch: GroupEpoch,
        change: &MemberChange,
    ) -> Result<(), ErrorCode> {
        for partition in &change.assign {
            if self.image.partition(partition).is_none() {
                return Err(ErrorCode::UnknownTopicOrPartition);
            }

            let new_since = match members.owners.get(partition) {
                // The revocation is canceled. The member has owned the partition all along.
                Some(owner) if *owner == change.member => None,
                Some(_) if !is_injected(Bug::AssignBeforeRelease) => {
                    return Err(ErrorCode::InvalidRequest);
                }
                _ => Some(epoch),
            };

            let owners = &mut members.owners;
            owners.insert(*partition, change.member.clone());

            let member = members
                .edit_at_epoch(&change.member, epoch)
                .ok_or(ErrorCode::UnknownMemberId)?;

            let old_since = member
                .owned
                .get(partition)
                .map(|owned| owned.assigned_epoch);
            let Some(assigned_epoch) = new_since.or(old_since) else {
                return Err(ErrorCode::InvalidRequest);
            };
            let owned = Owned {
                assigned_epoch,
                revoking: false,
            };
            member.owned.insert(*partition, owned);
        }
        Ok(())
    }

    pub(crate) fn commit_offsets(&mut self, commits: &[OffsetCommit]) -> Outcome {
        let mut refused = Vec::new();
        for (group, commit) in (0..).zip(commits) {
            let mut refuse = |item, code| refused.push(RefusedItem { group, item, code });
            match self.accept_committer(commit) {
                Err(code) => {
                    let count = commit.offsets.len() as u32;
                    (0..count).for_each(|item| refuse(item, code));
                }
                Ok(member) => {
                    let mut offsets = self.image.edit_offsets(&commit.group);
                    let mut partitions = Vec::new();
                    for (item, offset) in (0..).zip(&commit.offsets) {
                        let by = commit.committer.as_ref().zip(member.as_deref());
                        let arrived = commit
                            .arrival_order
                            .map(|number| (commit.coordinator_epoch, number));
                        match self.commit_offset(&mut offsets, by, arrived, offset) {
                            Ok(true) => partitions.push(offset.partition),
                            Ok(false) => {}
                            Err(code) => refuse(item, code),
                        }
                    }
                    self.image.store_offsets(&commit.group, offsets);

                    let before = self.at.index.next();
                    self.supersede_staged_offsets(&commit.group, partitions.into_iter(), before);
                }
            }
        }
        Outcome::ItemResults { refused }
    }

    /// Validates the sender of a commit, and updates the group to record its use. Returns the sender's member if
    /// partition ownership must be checked, and otherwise `None`.
    ///
    /// A non-member may commit only to a group without members, which is created if it does not exist.
    fn accept_committer(
        &mut self,
        commit: &OffsetCommit,
    ) -> Result<Option<Arc<Member>>, ErrorCode> {
        self.check_coordinator_epoch(&commit.group, commit.coordinator_epoch)?;
        let claim = commit.claim.as_ref();
        let Some(by) = &commit.committer else {
            return self.renew_empty_group(&commit.group, claim).map(|()| None);
        };

        let member = self.image.committing_member(&commit.group, by)?;
        self.claim_group(&commit.group, claim)?;

        // Kafka lets a member commit for any partition unless its epoch is outdated, and programs rely on that (G6).
        let may_commit_any =
            |member: &Member| !member.profile.protocol.is_grpc() && by.epoch >= member.known_epoch;
        Ok(member.filter(|member| !may_commit_any(member)))
    }

    /// Restarts the retention period of a group without members, and creates the group if necessary. The epoch is
    /// bumped, so that a deletion that was proposed earlier is refused.
    fn renew_empty_group(
        &mut self,
        id: &GroupId,
        claim: Option<&GroupClaim>,
    ) -> Result<(), ErrorCode> {
        let old = self.image.groups.get(id);
        let mut group = old.map_or_else(|| self.new_group(), |group| Group::clone(group));
        if !group.members.is_empty() {
            return Err(ErrorCode::NonEmptyGroup);
        }

        bump_epoch(&mut group)?;
        group.empty_since = Some(self.image.cluster_uptime);
        self.store_used_group(id, group, claim)
    }

    /// Commits all offsets of a transaction, or none (TX-2). Offsets of deleted topics are skipped.
    pub(crate) fn commit_all_offsets(
        &mut self,
        commits: &[&StagedOffsets],
    ) -> Result<(), ErrorCode> {
        if commits.is_empty() {
            return Ok(());
        }

        let snapshot = self.image.clone();
        let mut result = commits
            .iter()
            .try_for_each(|commit| self.commit_in_transaction(commit));

        // At `max-groups`, creating one of the transaction's groups may have evicted another of its groups.
        let is_evicted = |staged: &&StagedOffsets| self.image.group(&staged.commit.group).is_none();
        if result.is_ok() && commits.iter().any(is_evicted) {
            result = Err(ErrorCode::PolicyViolation);
        }
        if result.is_err() {
            *self.image = snapshot;
        }
        result
    }

    fn commit_in_transaction(&mut self, staged: &StagedOffsets) -> Result<(), ErrorCode> {
        let commit = &staged.commit;
        // A Kafka client's membership was checked when the offsets were staged. A later rebalance does not matter,
        // because the partitions' next owners wait for this transaction before they start reading.
        let member = if staged.needs_ownership {
            self.image.transaction_committer(commit)?
        } else if self.image.is_taken_over(staged) {
            return Err(ErrorCode::PartitionNotOwned);
        } else {
            None
        };

        let group = self.image.group(&commit.group);
        if group.is_none_or(|group| group.members.is_empty()) {
            self.renew_empty_group(&commit.group, commit.claim.as_ref())?;
        } else if group.is_some_and(|group| group.is_queue) {
            // The commit would reset the queue while its workers run.
            return Err(ErrorCode::InconsistentGroupProtocol);
        } else {
            self.claim_group(&commit.group, commit.claim.as_ref())?;
        }

        let mut offsets = self.image.edit_offsets(&commit.group);
        for offset in &commit.offsets {
            if !staged.needs_ownership && staged.superseded.contains(&offset.partition) {
                continue;
            }
            match self.commit_offset(
                &mut offsets,
                commit.committer.as_ref().zip(member.as_deref()),
                None,
                offset,
            ) {
                Ok(true) | Err(ErrorCode::UnknownTopicOrPartition) => {}
                // A newer commit exists, so the transaction's output has already been written.
                Ok(false) => return Err(ErrorCode::DuplicateSequenceNumber),
                Err(code) => return Err(code),
            }
        }
        self.image.store_offsets(&commit.group, offsets);
        Ok(())
    }

    /// Commits or deletes one offset. Returns `false` if that has no effect, because the commit is a duplicate or a
    /// newer one has already been applied.
    fn commit_offset(
        &self,
        offsets: &mut OffsetsEdit,
        by: Option<(&Committer, &Member)>,
        arrival_order: Option<(CoordinatorEpoch, u64)>,
        commit: &OffsetToCommit,
    ) -> Result<bool, ErrorCode> {
        let partition = commit.partition;
        if self.image.partition(&partition).is_none() {
            return Err(ErrorCode::UnknownTopicOrPartition);
        }

        let mut ordering_key = None;
        if let Some((committer, member)) = by {
            // A member cannot delete an offset, because that would lose the ordering key that is stored with it.
            if commit.offset.is_none() {
                return Err(ErrorCode::InvalidRequest);
            }

            let owned = member.check_owned(&partition, committer.epoch)?;
            ordering_key = committer.sequence.map(|seq| (owned.assigned_epoch, seq));
            let last_key = offsets
                .get(&partition)
                .and_then(|current| current.commit_order);
            // Ignore a duplicate, or a commit that a newer one has overtaken.
            let is_old = ordering_key.is_some() && ordering_key <= last_key;
            if is_old && !is_injected(Bug::AnyCommitOrder) {
                return Ok(false);
            }
        }

        // Ignore the commit if one that reached the coordinator later has already been applied.
        let last_arrived = offsets
            .get(&partition)
            .and_then(|current| current.arrival_order);
        if arrival_order.is_some() && arrival_order < last_arrived {
            return Ok(false);
        }

        let Some(offset) = commit.offset else {
            offsets.remove(&partition);
            return Ok(true);
        };
        let committed = CommittedOffset {
            offset,
            leader_epoch: commit.leader_epoch,
            metadata: commit.metadata.clone(),
            time: self.time,
            commit_order: ordering_key,
            arrival_order,
            queue: None,
            deferred: None,
            expired: offsets.get(&partition).and_then(|current| current.expired),
        };
        offsets.insert(partition, committed)?;
        Ok(true)
    }

    pub(crate) fn count_expiries(&mut self, reports: &[ExpiryReport]) -> Outcome {
        for report in reports {
            let mut offsets = self.image.edit_offsets(&report.group);
            let Some(mut committed) = offsets.get(&report.partition).cloned() else {
                continue;
            };
            let expired = committed.expired.get_or_insert(ExpiredRecords {
                count: 0,
                log_start: Offset::ZERO,
                time: self.time,
            });

            // An earlier leader's report may have counted some of these records.
            let count = report.count.min(report.log_start.since(expired.log_start));
            expired.log_start = expired.log_start.max(report.log_start);
            if count > 0 {
                expired.count = expired.count.saturating_add(count);
                expired.time = self.time;
            }

            // The report is lost if the tenant has no room for it.
            if offsets.insert(report.partition, committed).is_ok() {
                self.image.store_offsets(&report.group, offsets);
            }
        }
        Outcome::Done
    }

    /// Commits offset 0 in the new partitions of a topic, for every group that has offsets for the topic (M10).
    ///
    /// A group is skipped if its tenant lacks the storage for all of these offsets. Refusing to add the partitions
    /// instead would let a consumer block the topic's owner.
    pub(crate) fn commit_first_offsets(&mut self, topic: TopicId, partitions: Range<u32>) {
        let initial_offset = CommittedOffset::at(Offset::ZERO.into(), self.time);
        let first_partition = TopicPartition::new(topic, PartitionId::ZERO);
        let reads_topic = |offsets: &Offsets| {
            let next = offsets.range(first_partition..).next();
            next.is_some_and(|(partition, _)| partition.topic_id == topic)
        };
        let groups = self.image.offsets.iter();
        let group_ids: Vec<GroupId> = groups
            .filter(|(_, offsets)| reads_topic(offsets))
            .map(|(id, _)| id.clone())
            .collect();

        for group in group_ids {
            let mut offsets = self.image.edit_offsets(&group);
            if !offsets.has_room_for(partitions.len()) {
                continue;
            }

            let result = partitions.clone().try_for_each(|number| {
                let partition = TopicPartition::new(topic, PartitionId::new(number));
                offsets.insert(partition, initial_offset.clone())
            });
            if result.is_ok() {
                self.image.store_offsets(&group, offsets);
            }
        }
    }

    /// Removes the partitions of a deleted topic from their owners, and deletes the offsets that were committed for them.
    pub(crate) fn remove_topic_from_groups(&mut self, topic: TopicId) {
        let owning_groups = self.image.groups.iter().filter(|(_, group)| {
            let members = group.members.consumer();
            let mut owned = members
                .into_iter()
                .flat_map(|consumer| consumer.owners.keys());
            owned.any(|partition| partition.topic_id == topic)
        });
        let group_ids: Vec<GroupId> = owning_groups.map(|(id, _)| id.clone()).collect();
        for id in group_ids {
            if let Some(group) = self.image.group(&id) {
                let mut group = Group::clone(group);
                group.remove_topic(topic);
                let result = self.image.store_group(&id, group, None);
                assert!(result.is_ok(), "a group can always shrink");
            }
        }

        let topic_partitions = |offsets: &Offsets| -> Vec<TopicPartition> {
            let partitions = offsets
                .keys()
                .filter(|partition| partition.topic_id == topic);
            partitions.copied().collect()
        };
        let obsolete_offsets: Vec<(GroupId, Vec<TopicPartition>)> = self
            .image
            .offsets
            .iter()
            .map(|(id, offsets)| (id.clone(), topic_partitions(offsets)))
            .filter(|(_, partitions)| !partitions.is_empty())
            .collect();

        for (id, partitions) in obsolete_offsets {
            let mut offsets = self.image.edit_offsets(&id);
            for partition in partitions {
                offsets.remove(&partition);
            }
            self.image.store_offsets(&id, offsets);
        }
    }
}

impl MetadataImage {
    /// Checks a committer's membership and epoch. Returns the member if partition ownership must be checked.
    fn committing_member(
        &self,
        id: &GroupId,
        by: &Committer,
    ) -> Result<Option<Arc<Member>>, ErrorCode> {
        let group = self.groups.get(id).ok_or(ErrorCode::GroupIdNotFound)?;
        match &group.members {
            GroupMembers::Consumer(workers) if group.is_queue && !workers.members.is_empty() => {
                Err(ErrorCode::InconsistentGroupProtocol)
            }
            GroupMembers::Classic(classic) if !classic.members.contains_key(&by.member) => {
                Err(ErrorCode::UnknownMemberId)
            }
            GroupMembers::Classic(_)
                if by.epoch != group.epoch && !is_injected(Bug::AnyGeneration) =>
            {
                Err(ErrorCode::IllegalGeneration)
            }
            // Only the clients know which partitions a classic member owns.
            GroupMembers::Classic(_) => Ok(None),
            GroupMembers::Consumer(consumer) => {
                let member = consumer
                    .members
                    .get(&by.member)
                    .ok_or(ErrorCode::UnknownMemberId)?;
                if by.epoch > member.epoch {
                    return Err(member.epoch_error(ErrorCode::FencedMemberEpoch));
                }
                Ok(Some(Arc::clone(member)))
            }
        }
    }

    /// Whether the coordinator has assigned one of the staged partitions to a gRPC member since they were staged. Such a
    /// member starts at the committed offset without waiting for the transaction.
    fn is_taken_over(&self, staged: &StagedOffsets) -> bool {
        let members = self.consumer_members(&staged.commit.group);
        let offsets = self.offsets(&staged.commit.group);

        staged.partitions().any(|partition| {
            let assigned_at = members.and_then(|members| {
                let owner = members.members.get(members.owners.get(&partition)?)?;
                let since = owner.owned.get(&partition)?.assigned_epoch;
                owner.profile.protocol.is_grpc().then_some(since)
            });
            // A member that has since left the group can still be detected by its last commit, whose ordering key starts
            // with the epoch at which that member received the partition.
            let last_commit = offsets
                .get(&partition)
                .and_then(|offset| offset.commit_order);
            let committer_assigned_at = last_commit.map(|(since, _)| since);
            assigned_at.max(committer_assigned_at) > Some(staged.group_epoch)
        })
    }

    /// Checks the member that sends the offsets of a transaction. Returns it if it must still own the partitions when the
    /// transaction commits, which only gRPC members must (TX-2).
    pub(crate) fn transaction_committer(
        &self,
        commit: &TransactionOffsets,
    ) -> Result<Option<Arc<Member>>, ErrorCode> {
        let by = match &commit.committer {
            Some(by) if !is_injected(Bug::OffsetsOfOldOwner) => by,
            _ => return Ok(None),
        };
        let member = match self.committing_member(&commit.group, by)? {
            Some(member) if !member.profile.protocol.is_grpc() => member,
            member => return Ok(member),
        };

        // With an older epoch, the offsets may be for a partition whose next owner has already started to read (G6).
        if by.epoch < member.epoch {
            for offset in &commit.offsets {
                if self.partition(&offset.partition).is_some() {
                    member.check_owned(&offset.partition, by.epoch)?;
                }
            }
        }
        Ok(None)
    }
}

/// Increments the group epoch.
///
/// # Errors
/// `INVALID_REQUEST` if the group has run out of epochs. It can then only be deleted.
pub(crate) fn bump_epoch(group: &mut Group) -> Result<(), ErrorCode> {
    let next = group.epoch.checked_next();
    group.epoch = next.ok_or(ErrorCode::InvalidRequest)?;
    Ok(())
}

/// Checks that the members of a change match the group's type, which an empty group takes from them (Q1).
fn set_group_type(group: &mut Group, alter: &AlterGroup) -> Result<(), ErrorCode> {
    if group.is_queue != alter.is_queue && !group.members.is_empty() {
        return Err(ErrorCode::InconsistentGroupProtocol);
    }
    if alter.is_queue && alter.members.iter().any(|change| !change.assign.is_empty()) {
        return Err(ErrorCode::InvalidRequest);
    }
    group.is_queue = alter.is_queue;
    if !group.is_queue {
        group.awaited_topics.clear();
    }
    group.has_had_members = true;
    Ok(())
}

fn remove_member(members: &mut ConsumerMembers, id: &MemberId) -> Result<(), ErrorCode> {
    let member = members
        .members
        .remove(id)
        .ok_or(ErrorCode::UnknownMemberId)?;
    for partition in member.owned.keys() {
        members.owners.remove(partition);
    }
    Ok(())
}

fn release(
    members: &mut ConsumerMembers,
    epoch: GroupEpoch,
    change: &MemberChange,
) -> Result<(), ErrorCode> {
    if change.release.is_empty() {
        return Ok(());
    }

    let member = members.members.get_mut(&change.member);
    let member = Arc::make_mut(member.ok_or(ErrorCode::UnknownMemberId)?);
    for partition in &change.release {
        if members.owners.get(partition) != Some(&change.member) {
            return Err(ErrorCode::PartitionNotOwned);
        }

        members.owners.remove(partition);
        let owned = member.owned.remove(partition);
        assert!(
            owned.is_some(),
            "the owner of {partition} must list it among its partitions"
        );
    }

    member.known_epoch = member
        .known_epoch
        .max(change.released_at.unwrap_or_default());
    member.epoch = epoch;
    Ok(())
}

fn revoke(
    members: &mut ConsumerMembers,
    epoch: GroupEpoch,
    change: &MemberChange,
) -> Result<(), ErrorCode> {
    let partitions: BTreeSet<&TopicPartition> = change.revoke.iter().collect();
    for partition in partitions {
        let owned = members
            .edit_at_epoch(&change.member, epoch)
            .and_then(|member| member.owned.get_mut(partition));
        owned.ok_or(ErrorCode::PartitionNotOwned)?.revoking = true;
    }
    Ok(())
}
