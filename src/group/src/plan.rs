//! Plans a group's next change toward its target assignment (M22). The plan depends only on the image and the pending
//! changes, so every coordinator computes the same one.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{AlterGroup, ConsumerMembers, MemberChange, MemberProfile, MetadataImage};
use quorate_types::{
    Assignor, Bug, GroupEpoch, GroupId, MemberId, TopicId, TopicPartition, is_injected,
};

use crate::assign::{Assignment, Subscriber, assign};

/// The maximum size of one change, approximately as encoded in the metadata log. Whatever does not fit follows in the next
/// change. An entry must stay well below the size limit for messages between voters.
pub(crate) const CHANGE_BYTES: usize = 512 << 10;
const PARTITION_BYTES: usize = MemberChange::PARTITION_BYTES;
/// Encoded size of one member with its profile, without the topic names.
const MEMBER_BYTES: usize = 512;

/// The changes to a group that the coordinator knows of but that are not in the image yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PendingChanges {
    /// Members to remove.
    pub removed: BTreeSet<MemberId>,
    /// Profiles of new members, and changed profiles.
    pub profiles: BTreeMap<MemberId, MemberProfile>,
    /// Partitions that their members have released.
    pub released: BTreeMap<MemberId, Release>,
    /// Partitions that their members are still processing. If possible, these members revoke other partitions instead.
    pub in_use: BTreeMap<MemberId, BTreeSet<TopicPartition>>,
}

/// The partitions that a member has given up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Release {
    /// The member epoch of the heartbeat that reported it.
    pub epoch: GroupEpoch,
    /// The partitions.
    pub partitions: BTreeSet<TopicPartition>,
}

/// A member as it will be after the change.
struct PlannedMember<'a> {
    profile: &'a MemberProfile,
    /// Partitions that it owns and is not revoking.
    owned: BTreeSet<TopicPartition>,
    /// Partitions that it must revoke and has not released yet.
    revoking: BTreeSet<TopicPartition>,
    /// Partitions that it should get if possible: those of the static member that it replaces, and those that it was asked
    /// to revoke but is still processing.
    preferred: BTreeSet<TopicPartition>,
    in_use: BTreeSet<TopicPartition>,
    change: MemberChange,
}

/// Returns the group's next change, or `None` if there is nothing to do.
pub fn next_change(
    image: &MetadataImage,
    id: &GroupId,
    pending: &PendingChanges,
) -> Option<AlterGroup> {
    let group = image.group(id);
    let empty = ConsumerMembers::default();
    let current = match group {
        Some(group) if !group.members.is_empty() => group.members.consumer()?,
        _ => &empty,
    };

    let removed_members: Vec<MemberId> = current
        .members
        .keys()
        .filter(|id| pending.removed.contains(*id))
        .cloned()
        .collect();

    // If workers and consumers join an empty group at the same time, the first of them decides its type. The joins of the
    // others time out, and are refused when they are repeated (Q1).
    let current_profiles = current.members.values().map(|member| &member.profile);
    let mut profiles = current_profiles.chain(pending.profiles.values());
    let is_queue = profiles.next().is_some_and(|profile| profile.is_worker);

    let mut budget = CHANGE_BYTES;
    let mut members = next_members(current, pending, &mut budget);
    members.retain(|_, member| member.profile.is_worker == is_queue);
    inherit(current, &removed_members, &mut members);
    let topics = topics_of(image, &members);
    let assignor = preferred_assignor(members.values().map(|member| member.profile));
    let target = if is_queue {
        Assignment::default()
    } else {
        assign(assignor, &subscribers(&members, image), &topics)
    };

    // Revoke the partitions that a member should no longer have, and assign those that no other member owns.
    let owned_by_any: BTreeSet<TopicPartition> = members
        .values()
        .flat_map(|member| member.owned.iter().chain(&member.revoking).copied())
        .collect();
    for (id, member) in &mut members {
        let Some(target_partitions) = target.get(id) else {
            continue;
        };
        let surplus = member.owned.difference(target_partitions).copied();
        member.change.revoke.extend(surplus);

        let retained = target_partitions.intersection(&member.revoking);
        let owned = if is_injected(Bug::AssignBeforeRelease) {
            &member.owned
        } else {
            &owned_by_any
        };
        let free = target_partitions.difference(owned);
        member.change.assign.extend(retained.chain(free).copied());
    }

    let changes = members
        .into_values()
        .map(|member| member.change)
        .filter(has_effect)
        .filter_map(|change| fit(change, &mut budget));
    let members: Vec<MemberChange> = changes.filter(has_effect).collect();
    let version = group.map(|group| group.version());
    (!removed_members.is_empty() || !members.is_empty()).then(|| AlterGroup {
        removed_members,
        members,
        is_queue,
        ..AlterGroup::of(id.clone(), image.coordinator(id).epoch, version)
    })
}

/// Reduces a change to the parts that do not make the image larger. Returns `None` if nothing remains.
pub(crate) fn without_growth(mut change: AlterGroup) -> Option<AlterGroup> {
    for member in &mut change.members {
        member.profile = None;
        member.assign.clear();
    }
    change.members.retain(has_effect);
    (!change.removed_members.is_empty() || !change.members.is_empty()).then_some(change)
}

/// Truncates a change to the remaining `budget` of bytes. Released partitions are always kept, because the same change may
/// assign them to other members. A new member is added with its whole profile or not at all.
fn fit(mut change: MemberChange, budget: &mut usize) -> Option<MemberChange> {
    let mut member_bytes = MEMBER_BYTES;
    if let Some(profile) = &change.profile {
        // In JSON, each name has two quotes and a comma.
        let names = profile.subscription_strings().map(|name| name.len() + 3);
        member_bytes += names.sum::<usize>();
    }

    // While the budget is untouched, the member is accepted whatever its size, so that every change makes progress.
    let is_budget_untouched = *budget >= CHANGE_BYTES;
    if member_bytes > *budget && !is_budget_untouched {
        change.profile = None;
        change.revoke.clear();
        change.assign.clear();
        return (!change.release.is_empty()).then_some(change);
    }

    *budget = budget.saturating_sub(member_bytes);
    for partitions in [&mut change.revoke, &mut change.assign] {
        partitions.truncate(*budget / PARTITION_BYTES);
        *budget -= partitions.len() * PARTITION_BYTES;
    }
    Some(change)
}

fn has_effect(change: &MemberChange) -> bool {
    let MemberChange {
        member: _,
        profile,
        release,
        released_at: _,
        revoke,
        assign,
    } = change;
    profile.is_some() || !release.is_empty() || !revoke.is_empty() || !assign.is_empty()
}

/// Returns the members as they will be after the change. The partitions that they have released become free, as far as the
/// budget allows, so that the same change can assign them to other members.
fn next_members<'a>(
    current: &'a ConsumerMembers,
    pending: &'a PendingChanges,
    budget: &mut usize,
) -> BTreeMap<MemberId, PlannedMember<'a>> {
    let mut members = BTreeMap::new();
    for (id, member) in &current.members {
        if pending.removed.contains(id) {
            continue;
        }

        let mut change = MemberChange::of(id.clone());
        let pending_profile = pending.profiles.get(id);
        change.profile = pending_profile
            .filter(|profile| **profile != member.profile)
            .cloned();

        let revoking: BTreeSet<TopicPartition> = member.revoking().collect();
        if let Some(release) = pending.released.get(id) {
            let released = revoking.intersection(&release.partitions).copied();
            change.release = released.take(*budget / PARTITION_BYTES).collect();
            change.released_at = Some(release.epoch);
        }
        *budget -= change.release.len() * PARTITION_BYTES;
        let revoking: BTreeSet<TopicPartition> = revoking
            .iter()
            .filter(|partition| !change.release.contains(partition))
            .copied()
            .collect();

        let in_use = pending.in_use.get(id).cloned().unwrap_or_default();
        let planned_member = PlannedMember {
            profile: pending_profile.unwrap_or(&member.profile),
            owned: member.assigned().collect(),
            preferred: revoking.intersection(&in_use).copied().collect(),
            revoking,
            in_use,
            change,
        };
        members.insert(id.clone(), planned_member);
    }

    for (id, profile) in &pending.profiles {
        if !current.members.contains_key(id) && !pending.removed.contains(id) {
            let mut change = MemberChange::of(id.clone());
            change.profile = Some(profile.clone());
            let planned_member = PlannedMember {
                profile,
                owned: BTreeSet::new(),
                revoking: BTreeSet::new(),
                preferred: BTreeSet::new(),
                in_use: BTreeSet::new(),
                change,
            };
            members.insert(id.clone(), planned_member);
        }
    }
    members
}

/// Lets a new member that has the instance ID of a removed member inherit that member's partitions (KIP-345).
fn inherit(
    current: &ConsumerMembers,
    gone: &[MemberId],
    members: &mut BTreeMap<MemberId, PlannedMember<'_>>,
) {
    for id in gone {
        let Some(former) = current.members.get(id) else {
            continue;
        };
        let Some(instance) = &former.profile.instance else {
            continue;
        };

        let successor = members.values_mut().find(|member| {
            let is_new = !current.members.contains_key(&member.change.member);
            is_new && member.profile.instance.as_ref() == Some(instance)
        });
        if let Some(member) = successor {
            member.preferred.extend(former.assigned());
        }
    }
}

/// The assignor that most of these members prefer; the first one on a tie.
pub fn preferred_assignor<'a>(
    profiles: impl Iterator<Item = &'a MemberProfile> + Clone,
) -> Assignor {
    let votes = |assignor: &Assignor| {
        let profiles = profiles.clone();
        profiles
            .filter(|profile| profile.assignor == *assignor)
            .count()
    };
    let mut winner = Assignor::default();
    for assignor in Assignor::ALL {
        if votes(&assignor) > votes(&winner) {
            winner = assignor;
        }
    }
    winner
}

fn topics_of(
    image: &MetadataImage,
    members: &BTreeMap<MemberId, PlannedMember<'_>>,
) -> BTreeMap<TopicId, u32> {
    let names = members.values().flat_map(|member| &member.profile.topics);
    let topics = names.filter_map(|name| image.topic_by_name(name));
    topics.map(|topic| (topic.id, topic.partitions)).collect()
}

fn subscribers(
    members: &BTreeMap<MemberId, PlannedMember<'_>>,
    image: &MetadataImage,
) -> BTreeMap<MemberId, Subscriber> {
    let subscriber = |(id, member): (&MemberId, &PlannedMember<'_>)| {
        let names = member.profile.topics.iter();
        let topics = names.filter_map(|name| image.topic_by_name(name));
        let subscriber = Subscriber {
            instance: member.profile.instance.clone(),
            topics: topics.map(|topic| topic.id).collect(),
            owned: member.owned.union(&member.preferred).copied().collect(),
            in_use: member.in_use.clone(),
        };
        (id.clone(), subscriber)
    };
    members.iter().map(subscriber).collect()
}
