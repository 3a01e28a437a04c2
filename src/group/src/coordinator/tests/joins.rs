//! Members join and leave, and what of their profiles is fixed when they join.

use quorate_types::{ErrorCode, GroupEpoch, GroupId, InstanceId};

use crate::test_world::{World, group, member};
use crate::{GroupError, GroupTiming, Heartbeat, Leave, RequestId};

#[test]
fn instance_id_host_and_session_timeout_are_fixed_at_the_join() {
    let mut world = World::new(2, GroupTiming::default());
    world.beat("a").unwrap();
    let before = world.image.group(&group()).unwrap().clone();
    let mut other = world.beat_of("a");
    let said = other.profile.as_mut().unwrap();
    said.client_host = "127.0.0.2".to_owned();
    said.instance = Some(InstanceId::new("i").unwrap());
    // If an answer promised the longer timeout, the member would keep reading after its session
    // expired here.
    said.session_timeout_ms *= 10;
    world.send(other);
    assert_eq!(world.image.group(&group()), Some(&before));
}

#[test]
fn the_first_of_two_joins_sets_the_fixed_fields() {
    let mut world = World::new(2, GroupTiming::default());
    world.held_proposals = Some(Vec::new());
    world.send(world.beat_of("a"));
    let first = world.beat_of("a").profile.unwrap();
    let mut other = world.beat_of("a");
    other.profile.as_mut().unwrap().session_timeout_ms *= 10;
    world.send(other);
    world.release_proposals();
    world.settle(&["a"]);
    let joined = &world.image.consumer_members(&group()).unwrap().members[&member("a")];
    assert_eq!(joined.profile, first);
}

#[test]
fn only_one_of_two_joins_with_the_same_instance_id_succeeds() {
    let mut world = World::new(2, GroupTiming::default());
    let join = |world: &mut World, name| {
        let mut beat = world.beat_of(name);
        beat.profile.as_mut().unwrap().instance = Some(InstanceId::new("i").unwrap());
        world.send(beat)
    };
    // The quorum has not decided on the first member yet.
    world.held_proposals = Some(Vec::new());
    join(&mut world, "a");
    let second = join(&mut world, "b");
    let refused = world.answers.remove(&second);
    assert_eq!(refused, Some(Err(GroupError::UnreleasedInstance)));
    // The first member may repeat its request.
    join(&mut world, "a");
    world.release_proposals();
    assert_eq!(world.members(), 1);
}

#[test]
fn a_leaving_member_is_answered_when_its_partitions_are_free() {
    let mut world = World::new(2, GroupTiming::default());
    world.beat("a").unwrap();
    world.beat("b").unwrap();
    world.settle(&["a", "b"]);
    world.held_proposals = Some(Vec::new());
    let leave = Heartbeat {
        leave: Leave::Permanent,
        ..world.beat_of("a")
    };
    let request = world.send(leave);
    assert!(!world.answers.contains_key(&request), "not applied yet");
    world.clients.remove(&member("a"));
    world.release_proposals();
    assert!(world.answers.remove(&request).unwrap().is_ok());
    world.settle(&["b"]);
    assert_eq!(world.owned(&["b"]), [2]);
    assert_eq!(world.members(), 1);
}

#[test]
fn a_static_member_returns_to_its_partitions() {
    let mut world = World::new(4, GroupTiming::default());
    let named = |world: &World, name: &str, instance: &str| {
        let mut beat = world.beat_of(name);
        beat.profile.as_mut().unwrap().instance = Some(InstanceId::new(instance).unwrap());
        beat
    };
    let request = world.send(named(&world, "a", "one"));
    let had = world.answers.remove(&request).unwrap().unwrap();
    let twin = world.send(named(&world, "x", "one"));
    let refused = world.answers.remove(&twin).unwrap();
    assert_eq!(refused, Err(GroupError::UnreleasedInstance));
    let request = world.send(named(&world, "b", "two"));
    assert!(world.answers.remove(&request).unwrap().is_ok());
    let leave = Heartbeat {
        leave: Leave::Temporary,
        epoch: had.epoch,
        ..named(&world, "a", "one")
    };
    world.send(leave);
    assert_eq!(world.members(), 2, "it keeps its place");
    let kept: Vec<_> = {
        let group = world.image.consumer_members(&group()).unwrap();
        group.members[&member("a")].assigned().collect()
    };
    let request = world.send(named(&world, "a2", "one"));
    let back = world.answers.remove(&request).unwrap().unwrap();
    assert_eq!(back.assigned, kept);
    assert_eq!(world.members(), 2);
}

#[test]
fn limits_and_invalid_heartbeats_have_their_own_errors() {
    let timing = GroupTiming {
        max_members: 2,
        max_groups: 1,
        ..GroupTiming::default()
    };
    let mut world = World::new(2, timing);
    world.beat("a").unwrap();
    world.beat("b").unwrap();
    assert_eq!(world.beat("c"), Err(GroupError::GroupFull(2)));
    let stranger = Heartbeat {
        epoch: GroupEpoch::new(3),
        ..world.beat_of("x")
    };
    let request = world.send(stranger);
    let unknown = GroupError::UnknownMember(member("x"));
    assert_eq!(world.answers.remove(&request), Some(Err(unknown)));
    let ahead = Heartbeat {
        epoch: GroupEpoch::new(99),
        ..world.beat_of("a")
    };
    let request = world.send(ahead);
    let fenced = world.answers.remove(&request).unwrap().unwrap_err();
    assert_eq!(fenced.code(), ErrorCode::FencedMemberEpoch);
    let silent = Heartbeat {
        profile: None,
        ..world.beat_of("y")
    };
    let request = world.send(silent);
    let invalid = world.answers.remove(&request).unwrap().unwrap_err();
    assert_eq!(invalid.code(), ErrorCode::InvalidRequest);
    let second = GroupId::new("h").unwrap();
    let node = world.image.coordinator(&second).coordinator.unwrap();
    let beat = Heartbeat {
        group: second.clone(),
        ..world.beat_of("z")
    };
    let request = world.send_to(node, beat);
    let full = world.answers.remove(&request);
    assert_eq!(full, Some(Err(GroupError::TooManyGroups(1))));
    world.requests += 1;
    let request = RequestId(world.requests);
    let node = world.coordinator();
    world.with(node, |coordinator, cx, out| {
        coordinator.delete(cx, request, &group(), out);
    });
    let occupied = world.answers.remove(&request);
    assert_eq!(occupied, Some(Err(GroupError::NonEmpty)));
}

#[test]
fn a_group_has_either_workers_or_consumers() {
    let join = |world: &mut World, name, is_worker| {
        let mut beat = world.beat_of(name);
        beat.profile.as_mut().unwrap().is_worker = is_worker;
        let request = world.send(beat);
        world.answers.remove(&request).unwrap()
    };

    let mut world = World::new(2, GroupTiming::default());
    assert_eq!(join(&mut world, "worker", true).unwrap().assigned, []);
    assert!(world.image.group(&group()).unwrap().is_queue);
    assert_eq!(
        join(&mut world, "consumer", false),
        Err(GroupError::IsQueue)
    );
    assert_eq!(join(&mut world, "worker", false), Err(GroupError::IsQueue));

    let mut world = World::new(2, GroupTiming::default());
    assert_eq!(
        join(&mut world, "consumer", false).unwrap().assigned.len(),
        2
    );
    assert_eq!(
        join(&mut world, "worker", true),
        Err(GroupError::IsNotQueue)
    );
}
