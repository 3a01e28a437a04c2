//! The assignors, which compute the target assignment of a group. They depend only on the members, their subscriptions and
//! the partitions that they currently own, so every node computes the same result.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Assignor, InstanceId, MemberId, PartitionId, TopicId, TopicPartition};

/// A group member as the assignor sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Subscriber {
    /// The instance ID of a static member, which lets a restarted member take its predecessor's place.
    pub instance: Option<InstanceId>,
    /// The subscribed topics that exist.
    pub topics: BTreeSet<TopicId>,
    /// The partitions that the member owns and is not revoking.
    pub owned: BTreeSet<TopicPartition>,
    /// The owned partitions that the member is still processing, and therefore could not release soon.
    pub in_use: BTreeSet<TopicPartition>,
}

/// The target assignment: the partitions of each member.
pub type Assignment = BTreeMap<MemberId, BTreeSet<TopicPartition>>;

/// Computes the target assignment of `topics`, given with their partition counts. Every partition
/// of a subscribed topic gets an owner. When there are more members than partitions, the surplus
/// members get none.
pub fn assign(
    assignor: Assignor,
    members: &BTreeMap<MemberId, Subscriber>,
    topics: &BTreeMap<TopicId, u32>,
) -> Assignment {
    match assignor {
        Assignor::Uniform => uniform(members, topics),
        Assignor::Range => range(members, topics),
    }
}

fn partitions(topic: TopicId, count: u32) -> impl Iterator<Item = TopicPartition> {
    (0..count).map(move |number| TopicPartition::new(topic, PartitionId::new(number)))
}

/// Returns the subscribers of each topic, as indexes into `members`. They are ordered by instance ID, or by member ID if
/// they have none.
fn subscribers(
    members: &BTreeMap<MemberId, Subscriber>,
    topics: &BTreeMap<TopicId, u32>,
) -> BTreeMap<TopicId, Vec<usize>> {
    let mut sorted_members: Vec<(&str, usize, &Subscriber)> = members
        .iter()
        .enumerate()
        .map(|(index, (id, member))| {
            let sort_key = member
                .instance
                .as_ref()
                .map_or(id.as_str(), InstanceId::as_str);
            (sort_key, index, member)
        })
        .collect();
    sorted_members.sort_unstable_by_key(|(sort_key, index, _)| (*sort_key, *index));

    let subscribers_of = |topic: &TopicId| {
        let subscribers = sorted_members
            .iter()
            .filter(|(_, _, subscriber)| subscriber.topics.contains(topic));
        subscribers.map(|(_, index, _)| *index).collect()
    };
    topics
        .keys()
        .map(|topic| (*topic, subscribers_of(topic)))
        .collect()
}

/// Gives each subscriber a consecutive range of each topic's partitions. If the division leaves a
/// remainder, the first members get one partition more.
fn range(members: &BTreeMap<MemberId, Subscriber>, topics: &BTreeMap<TopicId, u32>) -> Assignment {
    let mut shares = vec![BTreeSet::new(); members.len()];
    for (topic, subscribers) in subscribers(members, topics) {
        if subscribers.is_empty() {
            continue;
        }

        let count = topics[&topic] as usize;
        let min_share = count / subscribers.len();
        let remainder = count % subscribers.len();
        let mut unassigned = partitions(topic, topics[&topic]);
        for (position, member) in subscribers.into_iter().enumerate() {
            let share = min_share + usize::from(position < remainder);
            shares[member].extend(unassigned.by_ref().take(share));
        }
    }
    by_member_id(members, shares)
}

/// Maps the member indexes back to member IDs.
fn by_member_id(
    members: &BTreeMap<MemberId, Subscriber>,
    shares: Vec<BTreeSet<TopicPartition>>,
) -> Assignment {
    members.keys().cloned().zip(shares).collect()
}

/// The target assignment while it is being built. The outer vectors are indexed by member.
struct TargetBuilder {
    movable: Vec<BTreeSet<TopicPartition>>,
    /// Owned partitions that are in use. They move last.
    in_use: Vec<BTreeSet<TopicPartition>>,
    subscribers: BTreeMap<TopicId, Vec<usize>>,
}

impl TargetBuilder {
    fn load(&self, member: usize) -> usize {
        self.movable[member].len() + self.in_use[member].len()
    }

    /// The partition of a topic that a member would give up first.
    fn next_to_move(&self, member: usize, topic: TopicId) -> Option<TopicPartition> {
        let first = TopicPartition::new(topic, PartitionId::ZERO);
        let last = TopicPartition::new(topic, PartitionId::new(u32::MAX));
        let last_in = |share: &BTreeSet<_>| share.range(first..=last).next_back().copied();
        last_in(&self.movable[member]).or_else(|| last_in(&self.in_use[member]))
    }

    fn remove(&mut self, member: usize, partition: TopicPartition) {
        if !self.movable[member].remove(&partition) {
            self.in_use[member].remove(&partition);
        }
    }

    /// The subscriber of a topic with the fewest partitions; the first one on a tie.
    fn least_loaded(&self, topic: TopicId) -> Option<usize> {
        let subscribers = self.subscribers.get(&topic)?;
        subscribers
            .iter()
            .copied()
            .min_by_key(|member| self.load(*member))
    }

    fn add(&mut self, member: usize, partition: TopicPartition) {
        self.movable[member].insert(partition);
    }
}

/// The uniform sticky assignor. In its result, no single move to another subscriber would make the assignment more even.
/// A member keeps the partitions that it owns unless the balance requires a move.
fn uniform(
    members: &BTreeMap<MemberId, Subscriber>,
    topics: &BTreeMap<TopicId, u32>,
) -> Assignment {
    let mut target = TargetBuilder {
        movable: vec![BTreeSet::new(); members.len()],
        in_use: vec![BTreeSet::new(); members.len()],
        subscribers: subscribers(members, topics),
    };

    // Members keep the partitions that still exist and that they still subscribe to.
    let mut assigned = BTreeSet::new();
    for (index, member) in members.values().enumerate() {
        for partition in &member.owned {
            let topic = partition.topic_id;
            let partition_count = topics.get(&topic);
            let exists = partition_count.is_some_and(|count| partition.partition.get() < *count);
            if exists && member.topics.contains(&topic) && assigned.insert(*partition) {
                if member.in_use.contains(partition) {
                    target.in_use[index].insert(*partition);
                } else {
                    target.add(index, *partition);
                }
            }
        }
    }

    // Assign the remaining partitions, starting with the topics that have the fewest subscribers.
    let mut order: Vec<(usize, TopicId)> = target
        .subscribers
        .iter()
        .map(|(topic, subscribers)| (subscribers.len(), *topic))
        .collect();
    order.sort_unstable();
    for (_, topic) in &order {
        for partition in partitions(*topic, topics[topic]) {
            if !assigned.contains(&partition)
                && let Some(least_loaded) = target.least_loaded(*topic)
            {
                target.add(least_loaded, partition);
            }
        }
    }

    balance(&mut target, &order);
    for (share, in_use) in target.movable.iter_mut().zip(target.in_use) {
        share.extend(in_use);
    }
    by_member_id(members, target.movable)
}

/// Moves partitions one by one until no move makes the assignment more even. Each move lowers the
/// sum of the squared loads, so the loop ends.
fn balance(target: &mut TargetBuilder, order: &[(usize, TopicId)]) {
    loop {
        let mut has_moved = false;
        for (_, topic) in order {
            let Some(subscribers) = target.subscribers.get(topic).cloned() else {
                continue;
            };
            // Take the last partition of the member with the most partitions.
            while let Some(least_loaded) = target.least_loaded(*topic) {
                let owners = subscribers
                    .iter()
                    .copied()
                    .filter(|member| target.next_to_move(*member, *topic).is_some());
                let Some(most_loaded) = owners.max_by_key(|member| target.load(*member)) else {
                    break;
                };
                if target.load(least_loaded) + 1 >= target.load(most_loaded) {
                    break;
                }
                let Some(partition) = target.next_to_move(most_loaded, *topic) else {
                    break;
                };
                target.remove(most_loaded, partition);
                target.add(least_loaded, partition);
                has_moved = true;
            }
        }
        if !has_moved {
            return;
        }
    }
}
