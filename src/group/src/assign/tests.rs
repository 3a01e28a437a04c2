//! Assignors assign every partition, evenly, and move no more partitions than needed.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorate_types::{Assignor, InstanceId, MemberId, PartitionId, TopicId, TopicPartition};

use crate::{Assignment, Subscriber, assign};

fn topic(id: u8) -> TopicId {
    TopicId::from_bytes([id; 16])
}

fn member(id: usize) -> MemberId {
    MemberId::new(&format!("m{id}")).unwrap()
}

fn at(number: u8, partition: u32) -> TopicPartition {
    TopicPartition::new(topic(number), PartitionId::new(partition))
}

fn reading(topics: &[u8]) -> Subscriber {
    Subscriber {
        topics: topics.iter().map(|id| topic(*id)).collect(),
        ..Subscriber::default()
    }
}

fn group(topics: &[&[u8]]) -> BTreeMap<MemberId, Subscriber> {
    let numbered = topics.iter().enumerate();
    numbered
        .map(|(id, topics)| (member(id), reading(topics)))
        .collect()
}

/// The same group after every member owns its target assignment.
fn settled(
    before: &BTreeMap<MemberId, Subscriber>,
    assignment: &Assignment,
) -> BTreeMap<MemberId, Subscriber> {
    let mut members = before.clone();
    for (id, member) in &mut members {
        member.owned = assignment[id].clone();
    }
    members
}

fn sizes(assignment: &Assignment) -> Vec<usize> {
    assignment.values().map(BTreeSet::len).collect()
}

fn moved(before: &Assignment, after: &Assignment) -> usize {
    let kept = before
        .iter()
        .map(|(id, had)| after.get(id).map_or(0, |has| had.intersection(has).count()));
    before.values().map(BTreeSet::len).sum::<usize>() - kept.sum::<usize>()
}

#[test]
fn a_joining_member_gets_its_share_and_nothing_else_moves() {
    let topics = BTreeMap::from([(topic(1), 6)]);
    let two = group(&[&[1], &[1]]);
    let before = assign(Assignor::Uniform, &two, &topics);
    assert_eq!(sizes(&before), [3, 3]);
    let mut three = settled(&two, &before);
    three.insert(member(2), reading(&[1]));
    let after = assign(Assignor::Uniform, &three, &topics);
    assert_eq!(sizes(&after), [2, 2, 2]);
    assert_eq!(moved(&before, &after), 2);
    let mut left = settled(&three, &after);
    left.remove(&member(0));
    let rest = assign(Assignor::Uniform, &left, &topics);
    assert_eq!(sizes(&rest), [3, 3]);
    for (id, has) in &rest {
        assert!(has.is_superset(&after[id]), "{id} keeps what it has");
    }
}

/// How many partitions of a topic each member has.
fn spread(assignment: &Assignment, topic: TopicId) -> Vec<usize> {
    let of_topic =
        |has: &BTreeSet<TopicPartition>| has.iter().filter(|id| id.topic_id == topic).count();
    assignment.values().map(of_topic).collect()
}

#[test]
fn a_joining_member_gets_its_share_of_each_topic() {
    let topics = BTreeMap::from([(topic(1), 6), (topic(2), 6)]);
    let one = group(&[&[1, 2]]);
    let before = assign(Assignor::Uniform, &one, &topics);
    let mut two = settled(&one, &before);
    two.insert(member(1), reading(&[1, 2]));

    let after = assign(Assignor::Uniform, &two, &topics);
    assert_eq!(spread(&after, topic(1)), [3, 3]);
    assert_eq!(spread(&after, topic(2)), [3, 3]);
    assert_eq!(moved(&before, &after), 6);
}

#[test]
fn members_exchange_partitions_to_spread_their_topics() {
    let topics = BTreeMap::from([(topic(1), 2), (topic(2), 2), (topic(3), 2)]);
    let mut members = group(&[&[1, 2], &[1, 2], &[1, 3]]);
    for (number, member) in (1..).zip(members.values_mut()) {
        member.owned = [at(number, 0), at(number, 1)].into();
    }

    // The third member is fully loaded with a topic that only it reads.
    let assignment = assign(Assignor::Uniform, &members, &topics);
    assert_eq!(spread(&assignment, topic(1)), [1, 1, 0]);
    assert_eq!(spread(&assignment, topic(2)), [1, 1, 0]);
}

#[test]
fn ten_thousand_partitions_of_many_topics_stay_spread_as_members_join_and_leave() {
    let numbers = Vec::from_iter(0..100);
    let topics = numbers.iter().map(|number| (topic(*number), 100)).collect();
    let mut members = BTreeMap::new();
    for count in [1, 30, 31, 29] {
        members.retain(|id, _| (0..count).any(|number| *id == member(number)));
        for number in members.len()..count {
            members.insert(member(number), reading(&numbers));
        }

        let assignment = assign(Assignor::Uniform, &members, &topics);
        assert!(is_even(&sizes(&assignment)));
        assert!(
            topics
                .keys()
                .all(|topic| is_even(&spread(&assignment, *topic)))
        );
        members = settled(&members, &assignment);
    }
}

fn is_even(counts: &[usize]) -> bool {
    counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1
}

#[test]
fn a_surplus_member_gets_nothing_until_another_leaves() {
    let topics = BTreeMap::from([(topic(1), 2)]);
    for assignor in Assignor::ALL {
        let members = group(&[&[1], &[1], &[1]]);
        let assignment = assign(assignor, &members, &topics);
        assert_eq!(sizes(&assignment), [1, 1, 0], "{assignor}");
        let mut left = settled(&members, &assignment);
        left.remove(&member(0));
        assert_eq!(sizes(&assign(assignor, &left, &topics)), [1, 1]);
    }
}

#[test]
fn range_gives_a_member_the_same_partition_numbers_of_each_topic() {
    let topics = BTreeMap::from([(topic(1), 4), (topic(2), 4)]);
    let assignment = assign(
        Assignor::Range,
        &group(&[&[1, 2], &[1, 2], &[1, 2]]),
        &topics,
    );
    let numbers = |number: u8| -> Vec<Vec<u32>> {
        let of_topic = |has: &BTreeSet<TopicPartition>| {
            let its = has.iter().filter(|id| id.topic_id == topic(number));
            its.map(|id| id.partition.get()).collect()
        };
        assignment.values().map(of_topic).collect()
    };
    assert_eq!(numbers(1), [vec![0, 1], vec![2], vec![3]]);
    assert_eq!(numbers(1), numbers(2));
}

#[test]
fn a_static_member_keeps_its_place_under_another_member_id() {
    let topics = BTreeMap::from([(topic(1), 4)]);
    let named = |name: &str| Subscriber {
        instance: Some(InstanceId::new(name).unwrap()),
        ..reading(&[1])
    };
    let share = |assignment: Assignment, id| assignment[&member(id)].clone();
    let before = BTreeMap::from([(member(1), named("a")), (member(2), named("b"))]);
    let after = BTreeMap::from([(member(9), named("a")), (member(2), named("b"))]);
    let kept = share(assign(Assignor::Range, &before, &topics), 1);
    assert_eq!(share(assign(Assignor::Range, &after, &topics), 9), kept);
}

#[test]
fn deleted_and_unsubscribed_partitions_have_no_owner() {
    let topics = BTreeMap::from([(topic(1), 2)]);
    let mut members = group(&[&[1], &[2]]);
    members.get_mut(&member(0)).unwrap().owned = [at(1, 0), at(1, 7), at(2, 0)].into();
    members.get_mut(&member(1)).unwrap().owned = [at(1, 1)].into();
    let assignment = assign(Assignor::Uniform, &members, &topics);
    assert_eq!(assignment[&member(0)], [at(1, 0), at(1, 1)].into());
    assert!(assignment[&member(1)].is_empty());
}

#[test]
fn ten_thousand_partitions_are_balanced_over_a_thousand_members() {
    let topics = BTreeMap::from([(topic(1), 10_000)]);
    let members: BTreeMap<_, _> = (0..1_000).map(|id| (member(id), reading(&[1]))).collect();
    let assignment = assign(Assignor::Uniform, &members, &topics);
    assert!(sizes(&assignment).iter().all(|size| *size == 10));
}

fn any_group() -> impl Strategy<Value = (BTreeMap<MemberId, Subscriber>, BTreeMap<TopicId, u32>)> {
    let any_subscriptions = prop::collection::vec(prop::collection::btree_set(0..4_u8, 0..4), 1..8);
    let any_partitions = prop::collection::vec(0..12_u32, 4);
    let any_owned = prop::collection::vec((0..8_usize, 0..4_u8, 0..12_u32), 0..20);
    (any_subscriptions, any_partitions, any_owned).prop_map(|(subscriptions, partitions, had)| {
        let read = |topics: BTreeSet<u8>| reading(&topics.into_iter().collect::<Vec<_>>());
        let numbered = subscriptions.into_iter().enumerate();
        let mut members: BTreeMap<_, _> = numbered
            .map(|(id, topics)| (member(id), read(topics)))
            .collect();
        let mut taken = BTreeSet::new();
        for (id, number, partition) in had {
            if let Some(member) = members.get_mut(&member(id))
                && taken.insert(at(number, partition))
            {
                member.owned.insert(at(number, partition));
            }
        }
        let topics = (0..4).zip(partitions).map(|(id, count)| (topic(id), count));
        (members, topics.collect())
    })
}

proptest! {
    #[test]
    fn every_subscribed_partition_has_exactly_one_subscribed_owner(
        (members, topics) in any_group()
    ) {
        for assignor in Assignor::ALL {
            let assignment = assign(assignor, &members, &topics);
            let mut owned = BTreeSet::new();
            for (id, has) in &assignment {
                for partition in has {
                    prop_assert!(owned.insert(*partition), "{partition} twice");
                    prop_assert!(members[id].topics.contains(&partition.topic_id));
                    prop_assert!(partition.partition.get() < topics[&partition.topic_id]);
                }
            }
            let read = topics.iter().filter(|(topic, _)| {
                members.values().any(|member| member.topics.contains(*topic))
            });
            let all: usize = read.map(|(_, count)| *count as usize).sum();
            prop_assert_eq!(owned.len(), all);
        }
    }

    #[test]
    fn a_uniform_assignment_is_balanced_and_stable(
        (members, topics) in any_group()
    ) {
        let assignment = assign(Assignor::Uniform, &members, &topics);
        for has in assignment.values() {
            for partition in has {
                for (id, other) in &assignment {
                    let reads = members[id].topics.contains(&partition.topic_id);
                    prop_assert!(!reads || other.len() + 1 >= has.len());
                }
            }
        }
        let again = assign(Assignor::Uniform, &settled(&members, &assignment), &topics);
        prop_assert_eq!(again, assignment);
    }

    #[test]
    fn members_with_the_same_subscription_get_equal_shares_of_each_topic(
        (mut members, topics) in any_group()
    ) {
        for member in members.values_mut() {
            member.topics = topics.keys().copied().collect();
        }
        let assignment = assign(Assignor::Uniform, &members, &topics);
        prop_assert!(is_even(&sizes(&assignment)));
        for topic in topics.keys() {
            prop_assert!(is_even(&spread(&assignment, *topic)), "{assignment:?}");
        }
    }

    /// Otherwise, a rebalance could go on forever.
    #[test]
    fn partitions_on_their_way_to_a_new_owner_cause_no_further_revocation(
        (members, topics) in any_group(),
        has_arrived in prop::collection::vec(any::<bool>(), 48),
    ) {
        let mut members = settled(&members, &assign(Assignor::Uniform, &members, &topics));
        let mut has_arrived = has_arrived.into_iter();
        for member in members.values_mut() {
            member.owned.retain(|_| has_arrived.next().unwrap());
        }
        for (id, target) in assign(Assignor::Uniform, &members, &topics) {
            prop_assert!(target.is_superset(&members[&id].owned));
        }
    }
}
