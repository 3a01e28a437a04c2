//! The assignors, which compute the target assignment of a group. They depend only on the members, their subscriptions and
//! the partitions that they currently own, so every node computes the same result.

mod shares;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Assignor, InstanceId, MemberId, PartitionId, TopicId, TopicPartition};

use crate::assign::shares::{Share, TopicShares, distribute};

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

/// The uniform sticky assignor. It makes the members' numbers of partitions as equal as their subscriptions allow, then
/// spreads each topic as evenly as those numbers allow, and moves no more partitions than that takes.
fn uniform(
    members: &BTreeMap<MemberId, Subscriber>,
    topics: &BTreeMap<TopicId, u32>,
) -> Assignment {
    // Topics with few subscribers have few choices, so they go first.
    let mut subscribers = Vec::from_iter(subscribers(members, topics));
    subscribers.retain(|(_, subscribers)| !subscribers.is_empty());
    subscribers.sort_by_key(|(_, subscribers)| subscribers.len());

    let mut owned = owned_partitions(members, topics);
    let topic_shares = subscribers.iter().map(|(topic, subscribers)| {
        let owners = owned.entry(*topic).or_default();
        let share_of = |member: &usize| Share::new(*member, owners.get(member).map_or(0, Vec::len));
        TopicShares {
            shares: subscribers.iter().map(share_of).collect(),
            free: topics[topic] as usize - owners.values().map(Vec::len).sum::<usize>(),
        }
    });
    let mut topic_shares: Vec<TopicShares> = topic_shares.collect();
    distribute(&mut topic_shares, members.len());

    let mut targets = vec![BTreeSet::new(); members.len()];
    for ((topic, _), topic_shares) in subscribers.iter().zip(topic_shares) {
        let mut unassigned: BTreeSet<_> = partitions(*topic, topics[topic]).collect();
        // Each missing partition with its turn, so that the members take turns at the unassigned ones.
        let mut vacancies = Vec::new();
        for share in topic_shares.shares {
            let owned = owned[topic]
                .get(&share.member)
                .map_or(&[][..], Vec::as_slice);
            for partition in owned.iter().take(share.target) {
                unassigned.remove(partition);
                targets[share.member].insert(*partition);
            }
            vacancies.extend((owned.len()..share.target).map(|turn| (turn, share.member)));
        }

        vacancies.sort_by_key(|(turn, _)| *turn);
        for ((_, member), partition) in vacancies.into_iter().zip(unassigned) {
            targets[member].insert(partition);
        }
    }
    by_member_id(members, targets)
}

/// Returns the partitions that members can keep, by topic and member index: those that still exist and that their owner still
/// subscribes to. Partitions that are in use come first, because the last ones move.
fn owned_partitions(
    members: &BTreeMap<MemberId, Subscriber>,
    topics: &BTreeMap<TopicId, u32>,
) -> BTreeMap<TopicId, BTreeMap<usize, Vec<TopicPartition>>> {
    let mut owned: BTreeMap<TopicId, BTreeMap<usize, Vec<TopicPartition>>> = BTreeMap::new();
    let mut assigned = BTreeSet::new();
    for (index, member) in members.values().enumerate() {
        let in_use = member.owned.intersection(&member.in_use);
        for partition in in_use.chain(member.owned.difference(&member.in_use)) {
            let topic = partition.topic_id;
            let partition_count = topics.get(&topic);
            let exists = partition_count.is_some_and(|count| partition.partition.get() < *count);
            if exists && member.topics.contains(&topic) && assigned.insert(*partition) {
                let owners = owned.entry(topic).or_default();
                owners.entry(index).or_default().push(*partition);
            }
        }
    }
    owned
}
