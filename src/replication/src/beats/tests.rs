//! The beats of two nodes, without replicas (R5).

use std::time::Duration;

use quorate_types::{Lanes, NodeId, PartitionId, SubscriptionId, TopicId, TopicPartition};

use crate::beats::Beats;
use crate::{LeaderLink, Peer, StreamId};

const INTERVAL: Duration = Duration::from_millis(500);
const STREAM: StreamId = StreamId(7);
const TO_FOLLOWER: Peer = Peer::Follower(STREAM);
const LEADER: LeaderLink = LeaderLink {
    leader: NodeId::new(1),
    lanes: Lanes::ALL,
};
const TO_LEADER: Peer = Peer::Leader(LEADER);

fn partition(number: u32) -> TopicPartition {
    TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::new(number))
}

/// Subscribes both ends with these ids.
fn subscribe(ends: [&mut Beats; 2], number: u32, ids: [u64; 2]) {
    for ((beats, peer), id) in ends.into_iter().zip([TO_FOLLOWER, TO_LEADER]).zip(ids) {
        beats.set(partition(number), &[(peer, SubscriptionId::new(id))]);
    }
}

/// Lets the leader's node send what is due at this time. Returns the partitions that need heartbeats of their own.
fn exchange(leader: &mut Beats, follower: &mut Beats, now: Duration) -> Vec<TopicPartition> {
    let mut others = Vec::new();
    for (stream, beat) in leader.due(now).beats {
        let answer = follower.on_beat(LEADER, &beat, now + INTERVAL / 10);
        others.extend(leader.on_answer(stream, &answer));
    }
    others
}

fn opened() -> (Beats, Beats) {
    let (mut leader, mut follower) = (Beats::new(INTERVAL), Beats::new(INTERVAL));
    leader.on_opened(TO_FOLLOWER);
    follower.on_opened(TO_LEADER);
    (leader, follower)
}

#[test]
fn one_beat_confirms_all_subscriptions_of_a_stream() {
    let (mut leader, mut follower) = opened();
    assert!(leader.due(INTERVAL).beats.is_empty(), "there are none");
    for number in 0..3 {
        let id = u64::from(number) + 5;
        subscribe([&mut leader, &mut follower], number, [id, id]);
    }
    let now = INTERVAL * 2;
    assert_eq!(exchange(&mut leader, &mut follower, now), []);
    assert_eq!(leader.confirmed_at(TO_FOLLOWER), Some(now));
    assert_eq!(follower.confirmed_at(TO_LEADER), Some(now + INTERVAL / 10));
    assert!(leader.due(now).beats.is_empty(), "one an interval");
}

#[test]
fn a_stream_with_other_subscriptions_at_its_ends_is_not_confirmed() {
    let (mut leader, mut follower) = opened();
    subscribe([&mut leader, &mut follower], 0, [1, 1]);
    subscribe([&mut leader, &mut follower], 1, [2, 3]);
    let both = [partition(0), partition(1)];
    assert_eq!(exchange(&mut leader, &mut follower, INTERVAL), both);
    assert_eq!(leader.confirmed_at(TO_FOLLOWER), None);
    // The follower has stopped one of them.
    subscribe([&mut leader, &mut follower], 1, [3, 3]);
    follower.remove(&partition(1));
    assert_eq!(exchange(&mut leader, &mut follower, INTERVAL * 2), both);
    leader.remove(&partition(1));
    assert_eq!(exchange(&mut leader, &mut follower, INTERVAL * 3), []);
    assert_eq!(leader.confirmed_at(TO_FOLLOWER), Some(INTERVAL * 3));
}

#[test]
fn the_replicas_of_a_stream_are_named_when_it_falls_silent_and_when_it_is_back() {
    let (mut leader, mut follower) = opened();
    subscribe([&mut leader, &mut follower], 0, [1, 1]);
    exchange(&mut leader, &mut follower, INTERVAL);
    let mut silent = Vec::new();
    for number in 2..12 {
        silent.extend(leader.due(INTERVAL * number).silent);
    }
    assert_eq!(silent, [partition(0)]);
    // It works again, and falls silent again.
    exchange(&mut leader, &mut follower, INTERVAL * 12);
    assert_eq!(leader.due(INTERVAL * 13).silent, [partition(0)]);
    assert_eq!(leader.due(INTERVAL * 20).silent, [partition(0)]);
}
