//! Plans a group's next change towards its target assignment. The plan depends only on the image
//! and the pending changes, so every coordinator arrives at the same one.

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{AlterGroup, ConsumerMembers, MemberChange, MemberProfile, MetadataImage};
use quorate_types::{Assignor, Bug, GroupId, MemberId, TopicId, TopicPartition, is_injected};

use crate::assign::{Subscriber, assign};

/// The size limit of one change, roughly as encoded in the metadata log. The rest follows in the
/// next change. An entry must stay well below the message size limit between voters.
pub(crate) const CHANGE_BYTES: usize = 512 << 10;
/// Encoded size of one partition in a change.
const PARTITION_BYTES: usize = 72;
/// Encoded size of one member with its profile, without the topic names.
const MEMBER_BYTES: usize = 512;

/// What the next change of a group must take into account, besides the image.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PendingChanges {
    /// Members to remove.
    pub removed: BTreeSet<MemberId>,
    /// Profiles of new members, and changed profiles.
    pub profiles: BTreeMap<MemberId, MemberProfile>,
    /// Partitions that their members have revoked.
    pub released: BTreeMap<MemberId, BTreeSet<TopicPartition>>,
    /// Partitions that their members could not revoke soon. These members revoke others if
    /// possible.
    pub in_use: BTreeMap<MemberId, BTreeSet<TopicPartition>>,
}

/// A member as it will be after the change.
struct PlannedMember<'a> {
    profile: &'a MemberProfile,
    /// Partitions that it owns and is not revoking.
    owned: BTreeSet<TopicPartition>,
    /// Partitions that it must revoke and has not revoked yet.
    revoking: BTreeSet<TopicPartition>,
    /// Partitions that it should get if possible: those of the static member it replaces, and those
    /// it is revoking but is busy with.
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
    let current = image.group(id);
    let empty = ConsumerMembers::default();
    let known = match current {
        Some(group) if !group.members.is_empty() => group.members.consumer()?,
        _ => &empty,
    };
    let gone: Vec<MemberId> = known
        .members
        .keys()
        .filter(|id| pending.removed.contains(*id))
        .cloned()
        .collect();
    let mut budget = CHANGE_BYTES;
    let mut members = next_members(known, pending, &mut budget);
    inherit(known, &gone, &mut members);
    let topics = topics_of(image, &members);
    let target = assign(assignor(&members), &subscribers(&members, image), &topics);
    let owned_by_any: BTreeSet<TopicPartition> = members
        .values()
        .flat_map(|member| member.owned.iter().chain(&member.revoking).copied())
        .collect();
    for (id, member) in &mut members {
        let Some(assigned) = target.get(id) else {
            continue;
        };
        let surplus = member.owned.difference(assigned).copied();
        member.change.revoke.extend(surplus);
        let own = assigned.intersection(&member.revoking);
        let owned = if is_injected(Bug::AssignBeforeRelease) {
            &member.owned
        } else {
            &owned_by_any
        };
        let free = assigned.difference(owned);
        member.change.assign.extend(own.chain(free).copied());
    }
    let changes = members
        .into_values()
        .map(|member| member.change)
        .filter(has_effect)
        .filter_map(|change| fit(change, &mut budget));
    let members: Vec<MemberChange> = changes.filter(has_effect).collect();
    let version = current.map(|group| group.version());
    (!gone.is_empty() || !members.is_empty()).then(|| AlterGroup {
        gone,
        members,
        ..AlterGroup::of(id.clone(), image.coordinator(id).epoch, version)
    })
}

/// The part of a change that takes no room in the image; `None` if nothing is left.
pub(crate) fn without_growth(mut change: AlterGroup) -> Option<AlterGroup> {
    for member in &mut change.members {
        member.profile = None;
        member.assign.clear();
    }
    change.members.retain(has_effect);
    (!change.gone.is_empty() || !change.members.is_empty()).then_some(change)
}

/// Shortens a change to the remaining budget. It always keeps the released partitions, because
/// other members may get them in the same change. A new member is added with its whole profile or
/// not at all.
fn fit(mut change: MemberChange, budget: &mut usize) -> Option<MemberChange> {
    let mut needed = MEMBER_BYTES;
    if let Some(profile) = &change.profile {
        let names = profile.topics.iter().map(|name| name.as_str().len() + 3);
        needed += names.sum::<usize>();
    }
    // The first member always fits.
    if needed > *budget && *budget < CHANGE_BYTES {
        change.profile = None;
        change.revoke.clear();
        change.assign.clear();
        return (!change.release.is_empty()).then_some(change);
    }
    *budget = budget.saturating_sub(needed);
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
        revoke,
        assign,
    } = change;
    profile.is_some() || !release.is_empty() || !revoke.is_empty() || !assign.is_empty()
}

/// The members after the change. Partitions that they report as revoked become free, as far as the
/// budget allows, so that the same change can assign them to others.
fn next_members<'a>(
    known: &'a ConsumerMembers,
    pending: &'a PendingChanges,
    budget: &mut usize,
) -> BTreeMap<MemberId, PlannedMember<'a>> {
    let mut members = BTreeMap::new();
    let staying = known.members.iter();
    for (id, member) in staying.filter(|(id, _)| !pending.removed.contains(*id)) {
        let mut change = MemberChange::of(id.clone());
        let announced = pending.profiles.get(id);
        change.profile = announced
            .filter(|profile| **profile != member.profile)
            .cloned();
        let revoking: BTreeSet<TopicPartition> = member.revoking().collect();
        let released = pending
            .released
            .get(id)
            .map(|reported| revoking.intersection(reported).copied())
            .into_iter()
            .flatten();
        change
            .release
            .extend(released.take(*budget / PARTITION_BYTES));
        *budget -= change.release.len() * PARTITION_BYTES;
        let kept = revoking.iter().filter(|at| !change.release.contains(at));
        let revoking: BTreeSet<TopicPartition> = kept.copied().collect();
        let in_use = pending.in_use.get(id).cloned().unwrap_or_default();
        let next = PlannedMember {
            profile: announced.unwrap_or(&member.profile),
            owned: member.assigned().collect(),
            preferred: revoking.intersection(&in_use).copied().collect(),
            revoking,
            in_use,
            change,
        };
        members.insert(id.clone(), next);
    }
    for (id, profile) in &pending.profiles {
        if !known.members.contains_key(id) && !pending.removed.contains(id) {
            let mut change = MemberChange::of(id.clone());
            change.profile = Some(profile.clone());
            let next = PlannedMember {
                profile,
                owned: BTreeSet::new(),
                revoking: BTreeSet::new(),
                preferred: BTreeSet::new(),
                in_use: BTreeSet::new(),
                change,
            };
            members.insert(id.clone(), next);
        }
    }
    members
}

/// A new member with the instance id of a removed one should get its partitions (KIP-345).
fn inherit(
    known: &ConsumerMembers,
    gone: &[MemberId],
    members: &mut BTreeMap<MemberId, PlannedMember<'_>>,
) {
    for id in gone {
        let Some(former) = known.members.get(id) else {
            continue;
        };
        let Some(instance) = &former.profile.instance else {
            continue;
        };
        let successor = members.values_mut().find(|member| {
            let new = !known.members.contains_key(&member.change.member);
            new && member.profile.instance.as_ref() == Some(instance)
        });
        if let Some(member) = successor {
            member.preferred.extend(former.assigned());
        }
    }
}

/// The assignor that most members prefer; the first one on a tie.
fn assignor(members: &BTreeMap<MemberId, PlannedMember<'_>>) -> Assignor {
    let votes = |assignor: &Assignor| {
        members
            .values()
            .filter(|member| member.profile.assignor == *assignor)
            .count()
    };
    let mut most = Assignor::default();
    for assignor in Assignor::ALL {
        if votes(&assignor) > votes(&most) {
            most = assignor;
        }
    }
    most
}

fn topics_of(
    image: &MetadataImage,
    members: &BTreeMap<MemberId, PlannedMember<'_>>,
) -> BTreeMap<TopicId, u32> {
    let names = members.values().flat_map(|member| &member.profile.topics);
    let known = names.filter_map(|name| image.topic_by_name(name));
    known.map(|topic| (topic.id, topic.partitions)).collect()
}

fn subscribers(
    members: &BTreeMap<MemberId, PlannedMember<'_>>,
    image: &MetadataImage,
) -> BTreeMap<MemberId, Subscriber> {
    let subscriber = |(id, member): (&MemberId, &PlannedMember<'_>)| {
        let topics = member.profile.topics.iter();
        let known = topics.filter_map(|name| image.topic_by_name(name));
        let subscriber = Subscriber {
            instance: member.profile.instance.clone(),
            topics: known.map(|topic| topic.id).collect(),
            owned: member.owned.union(&member.preferred).copied().collect(),
            in_use: member.in_use.clone(),
        };
        (id.clone(), subscriber)
    };
    members.iter().map(subscriber).collect()
}
