//! A group gets another coordinator, or its coordinator loses the controller or the quorum.

use std::time::Duration;

use quorate_metadata::{ClusterUptime, Command, RegisterBroker};
use quorate_types::{ErrorCode, NodeId};

use crate::test_world::{World, group};
use crate::{
    Action, Context, Coordinator, GroupError, GroupTiming, Heartbeat, Leave, ProposalResult,
};

#[test]
fn a_new_coordinator_gives_every_member_a_whole_session() {
    let mut world = World::new(4, GroupTiming::default());
    world.beat("a").unwrap();
    world.beat("b").unwrap();
    world.settle(&["a", "b"]);
    let waiting = Heartbeat {
        wait: Duration::from_secs(60),
        ..world.beat_of("a")
    };
    let request = world.send(waiting);
    world.pass(Duration::from_secs(3));
    let former = world.fence_coordinator();
    let result = world.answers.remove(&request).unwrap();
    assert!(
        matches!(result, Err(GroupError::NotCoordinator { .. })),
        "{result:?}"
    );
    let request = world.send_to(former, world.beat_of("a"));
    let elsewhere = world.answers.remove(&request).unwrap().unwrap_err();
    assert_eq!(elsewhere.code(), ErrorCode::NotCoordinator);
    world.pass(Duration::from_secs(9));
    assert_eq!(world.members(), 2);
    // No partition has moved.
    world.settle(&["a", "b"]);
    assert_eq!(world.owned(&["a", "b"]), [2, 2]);
    world.pass(Duration::from_secs(11));
    assert_eq!(world.members(), 0);
}

#[test]
fn a_new_coordinator_allows_for_answers_of_the_old_one() {
    let mut world = World::new(4, GroupTiming::default());
    world.beat("a").unwrap();
    world.settle(&["a"]);
    world.fence_coordinator();
    // The old coordinator has an old image and answers for 3 s after its last contact.
    world.pass(Duration::from_secs(12));
    assert_eq!(world.members(), 1);
    world.pass(Duration::from_secs(2));
    assert_eq!(world.members(), 0);
}

#[test]
fn an_old_coordinator_changes_nothing_and_a_cut_off_one_answers_nothing() {
    let mut world = World::new(4, GroupTiming::default());
    world.beat("a").unwrap();
    world.held_proposals = Some(Vec::new());
    let request = world.send(world.beat_of("b"));
    let held = world.held_proposals.take().unwrap();
    world.fence_coordinator();
    assert!(world.answers.remove(&request).unwrap().is_err());
    for (node, action) in held {
        world.carry_out(node, action);
    }
    assert_eq!(world.members(), 1);
    // The coordinator does not hear from the controller: it may have been replaced, and ends no
    // session.
    for _ in 0..300 {
        world.now += Duration::from_millis(50);
        for node in world.coordinators.keys().copied().collect::<Vec<_>>() {
            world.with(node, |coordinator, cx, out| coordinator.tick(cx, out));
        }
    }
    let request = world.send(world.beat_of("a"));
    let cut_off = world.answers.remove(&request).unwrap();
    assert_eq!(cut_off, Err(GroupError::CutOff));
    assert_eq!(world.members(), 1);
}

#[test]
fn a_started_node_answers_nothing_before_it_hears_from_the_controller() {
    let mut world = World::new(2, GroupTiming::default());
    world.beat("a").unwrap();
    let node = world.coordinator();
    let started = Duration::from_millis(1);
    let mut coordinator = Coordinator::new(node, GroupTiming::default(), started);
    let cx = |now, contact| Context {
        now: Duration::from_millis(now),
        controller_contact: Duration::from_millis(contact),
        image: &world.image,
    };
    let mut out = Vec::new();
    coordinator.take_image(&cx(1, 0), &mut out);
    assert_eq!(
        coordinator.ensure_is_coordinator(&cx(2, 0), &group()),
        Err(GroupError::CutOff)
    );
    assert!(
        coordinator
            .ensure_is_coordinator(&cx(3, 2), &group())
            .is_ok()
    );
}

#[test]
fn proposals_with_an_unknown_outcome_are_retried() {
    let mut world = World::new(2, GroupTiming::default());
    world.held_proposals = Some(Vec::new());
    let request = world.send(world.beat_of("a"));
    let held = world.held_proposals.take().unwrap();
    let &[(node, Action::Propose { id, .. })] = &held[..] else {
        panic!("{held:?}")
    };
    world.with(node, |coordinator, cx, out| {
        coordinator.on_proposal_result(cx, id, ProposalResult::Unknown, out);
    });
    world.pass(Duration::from_millis(500));
    assert!(world.answers.remove(&request).unwrap().is_ok());
    // The first proposal arrives late and is refused.
    for (node, action) in held {
        world.carry_out(node, action);
    }
    assert_eq!(world.members(), 1);
    // The quorum does not decide, and the joining member gets an error.
    world.held_proposals = Some(Vec::new());
    let request = world.send(world.beat_of("b"));
    world.pass(Duration::from_secs(6));
    let undecided = world.answers.remove(&request).unwrap();
    assert_eq!(undecided, Err(GroupError::Undecided));
}

#[test]
fn a_leaving_member_gets_an_error_if_the_quorum_does_not_decide() {
    let mut world = World::new(2, GroupTiming::default());
    world.beat("a").unwrap();
    world.held_proposals = Some(Vec::new());
    let leave = Heartbeat {
        leave: Leave::Permanent,
        ..world.beat_of("a")
    };
    let request = world.send(leave);
    world.pass(Duration::from_secs(4));
    assert!(!world.answers.contains_key(&request));
    world.pass(Duration::from_secs(2));
    let undecided = world.answers.remove(&request);
    assert_eq!(undecided, Some(Err(GroupError::Undecided)));
}

#[test]
fn an_empty_group_is_deleted_after_its_retention_in_uptime() {
    let timing = GroupTiming {
        offsets_retention: ClusterUptime::STEP,
        ..GroupTiming::default()
    };
    let mut world = World::new(2, timing);
    world.beat("a").unwrap();
    // A group with a member is kept however long it exists.
    for _ in 0..4 {
        world.apply(Command::AdvanceUptime);
    }
    world.pass(Duration::from_secs(11));
    assert_eq!(world.members(), 0);
    // The group may have become empty at the end of this step.
    world.apply(Command::AdvanceUptime);
    assert!(world.image.group(&group()).is_some());
    // Another coordinator continues the same count.
    world.fence_coordinator();
    world.apply(Command::AdvanceUptime);
    assert!(world.image.group(&group()).is_none());
}

#[test]
fn one_node_with_a_short_retention_deletes_no_group() {
    let timing = GroupTiming {
        offsets_retention: ClusterUptime::STEP,
        ..GroupTiming::default()
    };
    let mut world = World::new(2, timing);
    let broker = world.image.brokers().values().next().unwrap().clone();
    world.apply(Command::RegisterBroker(RegisterBroker {
        shared_settings: [("offsets-retention".to_owned(), "30m".to_owned())].into(),
        ..RegisterBroker::new(
            NodeId::new(9),
            broker.directory,
            broker.incarnation,
            broker.client,
        )
    }));
    world.beat("a").unwrap();
    world.pass(Duration::from_secs(11));

    for _ in 0..4 {
        assert!(world.image.group(&group()).is_some());
        world.apply(Command::AdvanceUptime);
    }
    assert!(world.image.group(&group()).is_none());
}
