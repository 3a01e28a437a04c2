//! Members whose sessions time out are removed, and no others, even if this node was paused.

use std::time::Duration;

use quorate_types::{GroupEpoch, TopicId};

use crate::test_world::{SESSION, World, member};
use crate::{GroupError, GroupTiming, Heartbeat};

#[test]
fn others_take_over_when_a_session_times_out() {
    let mut world = World::new(4, GroupTiming::default());
    world.beat("a").unwrap();
    world.beat("b").unwrap();
    world.settle(&["a", "b"]);
    for _ in 0..9 {
        world.pass(Duration::from_secs(1));
        world.beat("b").unwrap();
    }
    assert_eq!(world.owned(&["b"]), [2]);
    // The client has noticed by its own clock that its session timed out.
    world.clients.remove(&member("a"));
    world.pass(Duration::from_secs(2));
    world.settle(&["b"]);
    assert_eq!(world.owned(&["b"]), [4]);
    let beat = Heartbeat {
        epoch: GroupEpoch::new(1),
        ..world.beat_of("a")
    };
    let request = world.send(beat);
    assert_eq!(
        world.answers.remove(&request),
        Some(Err(GroupError::UnknownMember(member("a"))))
    );
}

#[test]
fn a_member_whose_own_clock_ended_its_session_gets_its_partitions_back() {
    let mut world = World::new(4, GroupTiming::default());
    let before = world.beat("a").unwrap();
    // It owns nothing now, and does not know whether it is still a member.
    world.clients.get_mut(&member("a")).unwrap().owned.clear();
    assert_eq!(world.beat("a"), Ok(before));
}

#[test]
fn a_member_that_joins_and_stays_silent_times_out_after_one_session() {
    let mut world = World::new(2, GroupTiming::default());
    let mut beat = world.beat_of("a");
    beat.profile.as_mut().unwrap().session_timeout_ms = 1_000;
    world.send(beat);
    assert_eq!(world.members(), 1);
    world.pass(Duration::from_millis(1_200));
    assert_eq!(world.members(), 0);
}

#[test]
fn a_member_whose_removal_is_proposed_gets_no_assignment() {
    let mut world = World::new(2, GroupTiming::default());
    world.beat("a").unwrap();
    world.beat("b").unwrap();
    world.settle(&["a", "b"]);
    let late = world.beat_of("a");
    for _ in 0..9 {
        world.pass(Duration::from_secs(1));
        world.beat("b").unwrap();
    }
    world.held_proposals = Some(Vec::new());
    world.pass(Duration::from_secs(2));
    assert_eq!(world.held_proposals.as_ref().map(Vec::len), Some(1));
    let request = world.send(late);
    let result = world.answers.remove(&request);
    assert_eq!(result, Some(Err(GroupError::UnknownMember(member("a")))));
}

#[test]
fn a_paused_node_expires_no_session_whatever_event_comes_first() {
    let mut world = World::new(2, GroupTiming::default());
    world.beat("a").unwrap();
    world.now += SESSION * 2;
    world.contact = world.now;
    // A new image arrives before the first tick.
    world.create("u", TopicId::from_bytes([2; 16]), 1);
    world.pass(Duration::from_millis(100));
    world.beat("a").unwrap();
    assert_eq!(world.members(), 1);
}

#[test]
fn after_a_pause_of_all_nodes_members_get_one_more_session() {
    let mut world = World::new(2, GroupTiming::default());
    world.beat("a").unwrap();
    // All nodes are paused, and none has heard from the controller since.
    world.now += Duration::from_secs(3_600);
    for node in world.coordinators.keys().copied().collect::<Vec<_>>() {
        world.with(node, |coordinator, cx, out| coordinator.tick(cx, out));
    }
    world.pass(Duration::from_millis(50));
    world.clients.remove(&member("a"));
    world.beat("again").unwrap();
    for _ in 0..=SESSION.as_secs() {
        world.pass(Duration::from_secs(1));
        world.beat("again").unwrap();
    }
    assert_eq!(world.owned(&["again"]), [2]);
}
