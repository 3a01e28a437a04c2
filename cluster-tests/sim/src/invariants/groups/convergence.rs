//! Convergence of groups within the bound of I9: once faults stop, the members of a group are exactly its
//! running programs. Each partition of a subscribed topic has one owner, which subscribes to the topic
//! and knows of the assignment. No revocation is pending, and shares are as even as the assignor makes
//! them. In a classic group, all programs know what they got in the current generation.
//!
//! Not verified: the number of reassignments, and whether members kept the partitions that they could.

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{ConsumerMembers, GroupMembers, MetadataImage};
use quorate_types::{Assignor, MemberId, TopicId, TopicPartition};

use super::i48_running_members::unread_partitions;
use crate::groups::{Groups, MemberSlot};
use crate::world::World;

pub(crate) const NAME: &str = "groups converge";

/// The first reason why the groups have not converged yet.
pub(crate) fn why_not_converged(world: &World) -> Option<String> {
    let groups = world.groups.as_deref()?;
    (0..groups.ids.len()).find_map(|number| group_unsettled(world, groups, number))
}

fn group_unsettled(world: &World, groups: &Groups, number: usize) -> Option<String> {
    let image = world.quorum.latest();
    let live: Vec<&MemberSlot> = groups.running_seats(number).collect();
    if live.is_empty() {
        return None;
    }
    if let Some(seat) = live.iter().find(|seat| !seat.up || seat.is_busy()) {
        return Some(format!(
            "a member is not done: {:?} {:?}",
            seat.core, seat.kafka
        ));
    }
    let id = &groups.ids[number];
    let Some(stored) = image.group(id) else {
        return Some(format!("there is no group {id}"));
    };
    let members: BTreeSet<&MemberId> = match &stored.members {
        GroupMembers::Classic(classic) => classic.members.keys().collect(),
        GroupMembers::Consumer(consumer) => consumer.members.keys().collect(),
    };
    let programs: BTreeSet<&MemberId> = live.iter().map(|seat| seat.id()).collect();
    if members != programs {
        return Some(format!("members {members:?}, programs {programs:?}"));
    }
    let Some(group) = stored.members.consumer() else {
        if groups.plan.groups[number].kafka.is_some()
            && let Some(partition) = unread_partitions(world, number).first()
        {
            return Some(format!("nobody reads {partition}"));
        }
        let mut seats = live.iter();
        let late = seats.find(|seat| !seat.is_assigned_in(stored.epoch));
        return late.map(|seat| format!("{} has no part in {}", seat.id(), stored.epoch));
    };
    for seat in &live {
        let registered: BTreeSet<TopicPartition> = group
            .members
            .get(seat.id())
            .map(|member| member.assigned().collect())
            .unwrap_or_default();
        let owned: BTreeSet<TopicPartition> = seat.owned_partitions(world.now).collect();
        if owned != registered {
            let name = seat.id();
            return Some(format!("{name} owns {owned:?}, registered {registered:?}"));
        }
    }
    unbalanced(image, &live, group)
}

fn unbalanced(
    image: &MetadataImage,
    live: &[&MemberSlot],
    group: &ConsumerMembers,
) -> Option<String> {
    let mut readers: BTreeMap<TopicId, (u32, Vec<&MemberId>)> = BTreeMap::new();
    for seat in live {
        let topics = seat.topics().iter();
        for topic in topics.filter_map(|name| image.topic_by_name(name)) {
            let entry = readers.entry(topic.id);
            entry
                .or_insert((topic.partitions, Vec::new()))
                .1
                .push(seat.id());
        }
    }
    let total: u32 = readers.values().map(|(partitions, _)| partitions).sum();
    if group.owners.len() != total as usize {
        return Some(format!("of {total} partitions owned: {:?}", group.owners));
    }
    let mut load: BTreeMap<&MemberId, usize> = BTreeMap::new();
    let mut of_topic: BTreeMap<(TopicId, &MemberId), usize> = BTreeMap::new();
    for (partition, owner) in &group.owners {
        *load.entry(owner).or_default() += 1;
        *of_topic.entry((partition.topic_id, owner)).or_default() += 1;
    }
    let ranges = live.iter().all(|seat| seat.assignor() == Assignor::Range);
    for (partition, owner) in &group.owners {
        let topic = partition.topic_id;
        let Some((_, members)) = readers
            .get(&topic)
            .filter(|(_, members)| members.contains(&owner))
        else {
            return Some(format!("{owner} does not read {partition}"));
        };
        let share = |member: &MemberId| {
            let share = if ranges {
                of_topic.get(&(topic, member))
            } else {
                load.get(member)
            };
            share.copied().unwrap_or_default()
        };
        if let Some(other) = members
            .iter()
            .find(|reader| share(reader) + 1 < share(owner))
        {
            return Some(format!("{owner} has more than {other}: {:?}", group.owners));
        }
    }
    None
}
