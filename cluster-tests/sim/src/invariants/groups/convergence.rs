//! Once faults stop, groups converge within the time limit of I9.
//!
//! The members of a group are then exactly its running clients. Each partition of a subscribed topic has one owner,
//! which subscribes to the topic and knows of the assignment. No revocation is pending, and the assignment is as
//! balanced as the assignor can make it. In a classic group, all clients know their assignments in the current
//! generation.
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
    (0..groups.ids.len()).find_map(|number| why_group_not_converged(world, groups, number))
}

fn why_group_not_converged(world: &World, groups: &Groups, number: usize) -> Option<String> {
    let image = world.quorum.latest();
    let slots: Vec<&MemberSlot> = groups.running_slots(number).collect();
    if slots.is_empty() {
        return None;
    }
    if let Some(slot) = slots.iter().find(|slot| !slot.is_running || slot.is_busy()) {
        return Some(format!(
            "a member is down or busy: {:?} {:?}",
            slot.core, slot.kafka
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
    let clients: BTreeSet<&MemberId> = slots.iter().map(|slot| slot.id()).collect();
    if members != clients {
        return Some(format!("members {members:?}, but clients {clients:?}"));
    }
    let Some(group) = stored.members.consumer() else {
        if groups.plan.groups[number].kafka.is_some()
            && let Some(partition) = unread_partitions(world, number).first()
        {
            return Some(format!("nobody reads {partition}"));
        }

        let mut slots = slots.iter();
        let unassigned = slots.find(|slot| !slot.is_assigned_in(stored.epoch));
        return unassigned.map(|slot| {
            format!(
                "{} has no assignment in generation {}",
                slot.id(),
                stored.epoch
            )
        });
    };

    for slot in &slots {
        let registered: BTreeSet<TopicPartition> = group
            .members
            .get(slot.id())
            .map(|member| member.assigned().collect())
            .unwrap_or_default();
        let owned: BTreeSet<TopicPartition> = slot.owned_partitions(world.now).collect();
        if owned != registered {
            let name = slot.id();
            return Some(format!("{name} owns {owned:?}, registered {registered:?}"));
        }
    }
    why_unbalanced(image, &slots, group)
}

fn why_unbalanced(
    image: &MetadataImage,
    slots: &[&MemberSlot],
    group: &ConsumerMembers,
) -> Option<String> {
    let mut readers: BTreeMap<TopicId, (u32, Vec<&MemberId>)> = BTreeMap::new();
    for slot in slots {
        let topics = slot.topics().iter();
        for topic in topics.filter_map(|name| image.topic_by_name(name)) {
            let (_, members) = readers
                .entry(topic.id)
                .or_insert((topic.partitions, Vec::new()));
            members.push(slot.id());
        }
    }

    let total: u32 = readers.values().map(|(partitions, _)| partitions).sum();
    if group.owners.len() != total as usize {
        return Some(format!(
            "there are {total} partitions, but the owners are {:?}",
            group.owners
        ));
    }

    let mut load: BTreeMap<&MemberId, usize> = BTreeMap::new();
    let mut load_by_topic: BTreeMap<(TopicId, &MemberId), usize> = BTreeMap::new();
    for (partition, owner) in &group.owners {
        *load.entry(owner).or_default() += 1;
        *load_by_topic
            .entry((partition.topic_id, owner))
            .or_default() += 1;
    }

    let uses_range_assignor = slots.iter().all(|slot| slot.assignor() == Assignor::Range);
    for (partition, owner) in &group.owners {
        let topic = partition.topic_id;
        let Some((_, members)) = readers
            .get(&topic)
            .filter(|(_, members)| members.contains(&owner))
        else {
            return Some(format!("{owner} does not read {partition}"));
        };

        let share = |member: &MemberId| {
            let share = if uses_range_assignor {
                load_by_topic.get(&(topic, member))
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
