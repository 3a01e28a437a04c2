//! Changes groups and commits offsets. Each item of a command is checked on its own.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use quorate_types::{
    CoordinatorEpoch, ErrorCode, Fault, GroupEpoch, GroupId, GroupShard, MemberId, Offset,
    PartitionId, TopicId, TopicPartition,
};

use crate::apply::PendingImage;
use crate::broker::BrokerState;
use crate::classic_members::ClassicChange;
use crate::command::Outcome;
use crate::group::{
    CommittedOffset, ConsumerMembers, GROUP_SHARDS, Group, GroupMembers, Member, Offsets, Owned,
    Shard, choose_coordinator,
};
use crate::group_command::{
    AlterGroup, Committer, MemberChange, OffsetCommit, OffsetToCommit, RefusedItem,
};

/// New groups start above the epochs of deleted groups. A deleted group whose epoch has reached
/// this limit, half of all epochs, does not count, or it would leave too few epochs to new groups.
const INHERITED_EPOCH_LIMIT: GroupEpoch = GroupEpoch::new(1 << 31);

impl PendingImage<'_> {
    /// Assigns every shard to an active broker. Runs whenever a broker changes its state. A shard
    /// whose coordinator changes gets a new epoch. So does one whose coordinator restarts, because
    /// it is fenced in between.
    pub(crate) fn assign_shards(&mut self) {
        let brokers = self.image.brokers.values();
        let active: Vec<_> = brokers
            .filter(|broker| broker.state == BrokerState::Active)
            .map(|broker| broker.node)
            .collect();
        for shard in (0..GROUP_SHARDS).map(GroupShard::new) {
            let known = self.image.shard(shard);
            let coordinator = choose_coordinator(shard, active.iter().copied());
            if coordinator != known.coordinator {
                let epoch = known.epoch.next();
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
        if self.image.coordinator(group).epoch == epoch
            || self.fault == Some(Fault::AnyCoordinatorEpoch)
        {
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
        Outcome::Judged { refused }
    }

    fn alter_group(&mut self, alter: &AlterGroup) -> Result<(), ErrorCode> {
        self.check_coordinator_epoch(&alter.group, alter.coordinator_epoch)?;
        let known = self.image.groups.get(&alter.group);
        let mut is_current = known.map(|group| group.version()) == alter.version;
        is_current |= alter.delete && known.is_some() && self.fault == Some(Fault::AnyGroupVersion);
        if !is_current {
            return Err(match alter.version {
                Some(_) if known.is_none() => ErrorCode::GroupIdNotFound,
                _ => ErrorCode::StaleGroupEpoch,
            });
        }
        let mut group = known.map_or_else(|| self.new_group(), |group| Group::clone(group));
        match &alter.classic {
            Some(change) => change_classic(&mut group, change)?,
            None if alter.delete && alter.gone.is_empty() => {}
            None => self.change_members(&mut group, alter)?,
        }
        if !group.members.is_empty() {
            group.empty_since = None;
        } else if group.empty_since.is_none() {
            group.empty_since = Some(self.image.cluster_uptime);
        }
        if alter.delete {
            if !group.members.is_empty() {
                return Err(ErrorCode::NonEmptyGroup);
            }
            self.image.groups.remove(&alter.group);
            self.image.offsets.remove(&alter.group);
            if group.epoch < INHERITED_EPOCH_LIMIT {
                let highest = &mut self.image.highest_deleted_epoch;
                *highest = group.epoch.max(*highest);
            }
        } else {
            let id = alter.group.clone();
            self.image.groups.insert(id, Arc::new(group));
        }
        Ok(())
    }

    fn change_members(&self, group: &mut Group, alter: &AlterGroup) -> Result<(), ErrorCode> {
        if !alter.delete {
            bump_epoch(group)?;
        }
        let epoch = group.epoch;
        let members = group.members.consumer_mut()?;
        for member in &alter.gone {
            remove_member(members, member)?;
        }
        // All partitions are released before any is assigned, so that they can change owners in one
        // command.
        for change in &alter.members {
            self.add_or_update_member(members, epoch, change)?;
            release(members, epoch, change)?;
        }
        for change in &alter.members {
            revoke(members, epoch, change)?;
            self.assign(members, epoch, change)?;
        }
        Ok(())
    }

    /// A new group. Its epochs begin above those of all deleted groups. So if a member joins again
    /// under its old id, its late commits to a deleted group of this name have an epoch that is too
    /// old.
    fn new_group(&self) -> Group {
        Group {
            born: self.at.index,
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
        if let Some(member) = members.change(&change.member, epoch) {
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
            let assigned = match members.owners.get(partition) {
                // The member need not revoke it after all, and has owned it all the time.
                Some(owner) if *owner == change.member => None,
                Some(_) if self.fault != Some(Fault::AssignBeforeRelease) => {
                    return Err(ErrorCode::InvalidRequest);
                }
                _ => Some(epoch),
            };
            let owners = &mut members.owners;
            owners.insert(*partition, change.member.clone());
            let member = members
                .change(&change.member, epoch)
                .ok_or(ErrorCode::UnknownMemberId)?;
            let known = member.owned.get(partition).map(|owned| owned.since);
            let Some(since) = assigned.or(known) else {
                return Err(ErrorCode::InvalidRequest);
            };
            let owned = Owned {
                since,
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
            match self.committer(commit) {
                Err(code) => {
                    let items = commit.offsets.len() as u32;
                    (0..items).for_each(|item| refuse(item, code));
                }
                Ok(member) => {
                    let mut offsets = self.image.offsets(&commit.group);
                    for (item, offset) in (0..).zip(&commit.offsets) {
                        let by = commit.by.as_ref().zip(member.as_deref());
                        let arrived = commit
                            .arrival
                            .map(|number| (commit.coordinator_epoch, number));
                        if let Err(code) = self.commit(&mut offsets, by, arrived, offset) {
                            refuse(item, code);
                        }
                    }
                    if !offsets.is_empty() {
                        let all = &mut self.image.offsets;
                        all.insert(commit.group.clone(), offsets);
                    } else {
                        self.image.offsets.remove(&commit.group);
                    }
                }
            }
        }
        Outcome::Judged { refused }
    }

    /// Returns the member that commits, if it may commit only what it owns. A client that is no member needs a
    /// group without members, and creates the group if there is none.
    fn committer(&mut self, commit: &OffsetCommit) -> Result<Option<Arc<Member>>, ErrorCode> {
        self.check_coordinator_epoch(&commit.group, commit.coordinator_epoch)?;
        let known = self.image.groups.get(&commit.group);
        let Some(by) = &commit.by else {
            let mut group = known.map_or_else(|| self.new_group(), |group| Group::clone(group));
            if !group.members.is_empty() {
                return Err(ErrorCode::NonEmptyGroup);
            }
            // The retention of the offsets starts again. The new epoch refuses a deletion that was
            // proposed before this commit.
            bump_epoch(&mut group)?;
            group.empty_since = Some(self.image.cluster_uptime);
            let id = commit.group.clone();
            self.image.groups.insert(id, Arc::new(group));
            return Ok(None);
        };
        let group = known.ok_or(ErrorCode::GroupIdNotFound)?;
        match &group.members {
            GroupMembers::Classic(classic) if !classic.members.contains_key(&by.member) => {
                Err(ErrorCode::UnknownMemberId)
            }
            GroupMembers::Classic(_)
                if by.epoch != group.epoch && self.fault != Some(Fault::AnyGeneration) =>
            {
                Err(ErrorCode::IllegalGeneration)
            }
            // Only clients understand what the member owns.
            GroupMembers::Classic(_) => Ok(None),
            GroupMembers::Consumer(consumer) => {
                let member = consumer
                    .members
                    .get(&by.member)
                    .ok_or(ErrorCode::UnknownMemberId)?;
                if by.epoch > member.epoch {
                    return Err(ErrorCode::FencedMemberEpoch);
                }
                Ok(Some(Arc::clone(member)))
            }
        }
    }

    fn commit(
        &self,
        offsets: &mut Offsets,
        by: Option<(&Committer, &Member)>,
        arrived: Option<(CoordinatorEpoch, u64)>,
        commit: &OffsetToCommit,
    ) -> Result<(), ErrorCode> {
        let partition = commit.partition;
        if self.image.partition(&partition).is_none() {
            return Err(ErrorCode::UnknownTopicOrPartition);
        }
        let mut order = None;
        if let Some((committer, member)) = by {
            // The order of the commits is stored with the offset and would be lost.
            if commit.offset.is_none() {
                return Err(ErrorCode::InvalidRequest);
            }
            let owned = member
                .owned
                .get(&partition)
                .ok_or(ErrorCode::PartitionNotOwned)?;
            if committer.epoch < owned.since && self.fault != Some(Fault::AnyMemberEpoch) {
                return Err(ErrorCode::StaleMemberEpoch);
            }
            order = committer.seq.map(|seq| (owned.since, seq));
            let last = offsets.get(&partition).and_then(|known| known.by);
            // A repeat, or a commit that a newer one has overtaken.
            let is_old = order.is_some() && order <= last;
            if is_old && self.fault != Some(Fault::AnyCommitOrder) {
                return Ok(());
            }
        }
        // A commit that arrived later was applied first.
        let last = offsets.get(&partition).and_then(|known| known.arrived);
        if arrived.is_some() && arrived < last {
            return Ok(());
        }
        let Some(offset) = commit.offset else {
            offsets.remove(&partition);
            return Ok(());
        };
        let committed = CommittedOffset {
            offset,
            leader_epoch: commit.leader_epoch,
            metadata: commit.metadata.clone(),
            time: self.time,
            by: order,
            arrived,
        };
        offsets.insert(partition, committed);
        Ok(())
    }

    /// Commits offset 0 in new partitions of a topic for every group that has offsets in the topic.
    pub(crate) fn commit_first_offsets(&mut self, topic: TopicId, partitions: Range<u32>) {
        let first = CommittedOffset {
            offset: Offset::ZERO.into(),
            leader_epoch: None,
            metadata: String::new(),
            time: self.time,
            by: None,
            arrived: None,
        };
        let from = TopicPartition::new(topic, PartitionId::ZERO);
        let reads_topic = |offsets: &Offsets| {
            let next = offsets.range(from..).next();
            next.is_some_and(|(partition, _)| partition.topic_id == topic)
        };
        let groups = self.image.offsets.iter();
        let reading: Vec<GroupId> = groups
            .filter(|(_, offsets)| reads_topic(offsets))
            .map(|(id, _)| id.clone())
            .collect();
        for group in reading {
            let Some(offsets) = self.image.offsets.get_mut(&group) else {
                continue;
            };
            for partition in partitions.clone().map(PartitionId::new) {
                offsets.insert(TopicPartition::new(topic, partition), first.clone());
            }
        }
    }

    /// Removes the partitions of a deleted topic from their owners, and the offsets committed for
    /// them.
    pub(crate) fn remove_topic_from_groups(&mut self, topic: TopicId) {
        let owners = self.image.groups.iter().filter(|(_, group)| {
            let members = group.members.consumer();
            let mut owned = members
                .into_iter()
                .flat_map(|consumer| consumer.owners.keys());
            owned.any(|partition| partition.topic_id == topic)
        });
        let owning: Vec<GroupId> = owners.map(|(id, _)| id.clone()).collect();
        for id in owning {
            if let Some(group) = self.image.groups.get_mut(&id) {
                Arc::make_mut(group).remove_topic(topic);
            }
        }
        let of_topic = |offsets: &Offsets| -> Vec<TopicPartition> {
            let partitions = offsets.keys().filter(|at| at.topic_id == topic);
            partitions.copied().collect()
        };
        let committed: Vec<(GroupId, Vec<TopicPartition>)> = self
            .image
            .offsets
            .iter()
            .map(|(id, offsets)| (id.clone(), of_topic(offsets)))
            .filter(|(_, partitions)| !partitions.is_empty())
            .collect();
        for (id, partitions) in committed {
            let Some(offsets) = self.image.offsets.get_mut(&id) else {
                continue;
            };
            for partition in partitions {
                offsets.remove(&partition);
            }
            if offsets.is_empty() {
                self.image.offsets.remove(&id);
            }
        }
    }
}

/// # Errors
/// `INVALID_REQUEST` after the last epoch. The group can only be deleted then.
fn bump_epoch(group: &mut Group) -> Result<(), ErrorCode> {
    let next = group.epoch.checked_next();
    group.epoch = next.ok_or(ErrorCode::InvalidRequest)?;
    Ok(())
}

/// A new generation has a new epoch. What happens within it does not.
fn change_classic(group: &mut Group, change: &ClassicChange) -> Result<(), ErrorCode> {
    if let ClassicChange::Generation(next) = change {
        if !group.members.is_empty() && group.members.classic().is_none() {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        bump_epoch(group)?;
        group.members = GroupMembers::Classic(next.clone().into());
        return Ok(());
    }
    let GroupMembers::Classic(members) = &mut group.members else {
        return Err(ErrorCode::InconsistentGroupProtocol);
    };
    match change {
        ClassicChange::Generation(_) => Ok(()),
        ClassicChange::Assignments(assignments) => members.assign(assignments),
        ClassicChange::Replacement { former, member } => members.replace(former, member),
    }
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
    for partition in &change.release {
        if members.owners.get(partition) != Some(&change.member) {
            return Err(ErrorCode::PartitionNotOwned);
        }
        members.owners.remove(partition);
        if let Some(member) = members.change(&change.member, epoch) {
            member.owned.remove(partition);
        }
    }
    Ok(())
}

fn revoke(
    members: &mut ConsumerMembers,
    epoch: GroupEpoch,
    change: &MemberChange,
) -> Result<(), ErrorCode> {
    let wanted: BTreeSet<&TopicPartition> = change.revoke.iter().collect();
    for partition in wanted {
        let owned = members
            .change(&change.member, epoch)
            .and_then(|member| member.owned.get_mut(partition));
        owned.ok_or(ErrorCode::PartitionNotOwned)?.revoking = true;
    }
    Ok(())
}
