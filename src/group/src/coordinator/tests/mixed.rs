//! Classic members in a group whose partitions the coordinator assigns, and the conversion of classic groups (G8, G9).

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{Assignment, Command};
use quorate_types::{ErrorCode, GroupEpoch, InstanceId, PartitionId, TopicId, TopicPartition};

use crate::classic::tests::rebalances::{self, caller};
use crate::test_world::{TOPIC, World, group, member};
use crate::{
    Action, ClassicAnswer, ClassicRequest, Context, Coordinator, GroupError, GroupTiming,
    Heartbeat, Join, Leave, ProposalResult, RequestId,
};

/// A list that contains only the topic `t`, or the start of such a list.
const TOPIC_LIST: [u8; 7] = [0, 0, 0, 1, 0, 1, b't'];

fn partition(number: u32) -> TopicPartition {
    TopicPartition::new(TOPIC, PartitionId::new(number))
}

fn encode_partitions(numbers: &[u32]) -> Vec<u8> {
    let count = [numbers.len() as u32];
    let numbers = count
        .iter()
        .chain(numbers)
        .flat_map(|number| number.to_be_bytes());
    TOPIC_LIST.into_iter().chain(numbers).collect()
}

fn assignment(name: &str, numbers: &[u32], user_data: &[u8]) -> Assignment {
    let length = (user_data.len() as u32).to_be_bytes();
    let bytes = [&[0, 0], &encode_partitions(numbers)[..], &length, user_data].concat();
    Assignment {
        member: member(name),
        assignment: bytes.into(),
    }
}

/// The JoinGroup request of a cooperative consumer that still reads `owned`.
fn join(name: &str, has_id: bool, owned: &[u32]) -> Join {
    let subscription = [
        &[0, 1],
        &TOPIC_LIST[..],
        &[0xff; 4],
        &encode_partitions(owned),
    ]
    .concat();
    Join {
        protocols: vec![("cooperative-sticky".to_owned(), subscription.into())],
        ..rebalances::join(name, has_id)
    }
}

impl World {
    fn response(&mut self, request: RequestId) -> Result<ClassicAnswer, GroupError> {
        self.classic_answers.remove(&request).expect("answered")
    }

    fn ask(&mut self, request: ClassicRequest) -> Result<ClassicAnswer, GroupError> {
        let request = self.request(request);
        self.response(request)
    }

    /// Joins a group with server-side assignment, and returns the generation and the assignment.
    fn join_and_sync(&mut self, join: Join) -> (u32, Vec<TopicPartition>) {
        let response = self.ask(ClassicRequest::Join(Box::new(join)));
        let Ok(ClassicAnswer::Joined(joined)) = response else {
            panic!("{response:?}")
        };
        assert_eq!(joined.leader, None);

        let generation = joined.generation.get();
        match self.ask(ClassicRequest::Sync {
            caller: caller(joined.member.as_str(), generation),
            assignments: Vec::new(),
        }) {
            Ok(ClassicAnswer::Assigned { partitions, .. }) => (generation, partitions),
            response => panic!("{response:?}"),
        }
    }

    fn classic_heartbeat(&mut self, name: &str, generation: u32) -> Option<GroupError> {
        self.ask(ClassicRequest::Heartbeat(caller(name, generation)))
            .err()
    }

    fn is_classic(&self) -> bool {
        self.image.consumer_members(&group()).is_none()
    }
}

/// A classic group of three partitions at generation 1, whose leader `a` has sent `assignments`.
fn classic_group(joins: Vec<Join>, assignments: Vec<Assignment>) -> World {
    let mut world = World::new(3, GroupTiming::default());
    for join in joins {
        world.joins(join);
    }
    world.pass(Duration::from_secs(1));
    let caller = caller("a", 1);
    world
        .ask(ClassicRequest::Sync {
            caller,
            assignments,
        })
        .unwrap();
    world
}

fn two_members() -> World {
    let joins = vec![join("a", false, &[]), join("b", false, &[])];
    classic_group(
        joins,
        vec![
            assignment("a", &[0, 1], b"state"),
            assignment("b", &[2], b""),
        ],
    )
}

#[test]
fn a_conversion_keeps_assignments_and_commits_valid_and_moves_only_what_must_move() {
    let mut world = two_members();
    assert_eq!(world.kafka_beat("new", None), Err(GroupError::Undecided));
    assert!(!world.is_classic());
    assert_eq!(world.classic_heartbeat("a", 1), None);

    let new = world.kafka_beat("new", None).unwrap();
    assert_eq!(new.assigned, []);
    assert_eq!(
        world.classic_heartbeat("a", 1),
        Some(GroupError::Rebalancing)
    );
    assert_eq!(world.classic_heartbeat("b", 1), None);
    assert_eq!(world.commit("a", GroupEpoch::new(1), partition(1)), None);

    // The first round tells the member what to revoke, and only the second releases it.
    let (generation, assigned) = world.join_and_sync(join("a", true, &[0, 1]));
    assert_eq!(assigned, [partition(0)]);
    assert_eq!(
        world.classic_heartbeat("a", generation),
        Some(GroupError::Rebalancing)
    );
    assert_eq!(world.kafka_beat("new", Some(&new)).unwrap().assigned, []);

    let (generation, _) = world.join_and_sync(join("a", true, &[0]));
    assert_eq!(world.classic_heartbeat("a", generation), None);
    assert_eq!(
        world.kafka_beat("new", Some(&new)).unwrap().assigned,
        [partition(1)]
    );
    let refusal = world.commit("a", GroupEpoch::new(1), partition(1));
    assert_eq!(refusal, Some(ErrorCode::IllegalGeneration));
}

#[test]
fn a_partition_between_two_cooperative_rounds_stays_with_its_reader() {
    let joins = vec![join("a", false, &[0, 1, 2])];
    let mut world = classic_group(joins, vec![assignment("a", &[0], b"")]);
    world.kafka_beat("new", None).unwrap_err();
    assert_eq!(world.kafka_beat("new", None).unwrap().assigned, []);
}

#[test]
fn a_group_is_not_converted_while_two_members_may_read_a_moving_partition() {
    let joins = vec![join("a", false, &[0, 1]), join("b", false, &[1, 2])];
    let assignments = vec![assignment("a", &[0], b""), assignment("b", &[2], b"")];
    let mut world = classic_group(joins, assignments);
    assert_eq!(world.kafka_beat("new", None), Err(GroupError::Undecided));
    assert!(world.is_classic());
}

#[test]
fn a_group_is_not_converted_while_it_rebalances() {
    let mut world = two_members();
    world.joins(join("c", false, &[]));
    assert_eq!(world.kafka_beat("new", None), Err(GroupError::Undecided));
    assert!(world.is_classic());
}

#[test]
fn requests_during_a_conversion_are_not_lost() {
    let mut world = two_members();
    world.held_proposals = Some(Vec::new());
    world.kafka_beat("new", None).unwrap_err();
    let waiting = world.joins(join("c", false, &[]));
    let leave = ClassicRequest::Leave {
        group: group(),
        member: Some(member("b")),
        instance: None,
    };
    world.ask(leave).unwrap();

    for (node, proposal) in world.held_proposals.take().unwrap() {
        world.carry_out(node, proposal);
    }
    assert_eq!(world.response(waiting), Err(GroupError::Rebalancing));
    assert_eq!((world.is_classic(), world.members()), (false, 1));
}

#[test]
fn a_conversion_is_planned_again_if_a_topic_was_recreated() {
    let mut world = two_members();
    world.held_proposals = Some(Vec::new());
    world.kafka_beat("new", None).unwrap_err();
    let topic_id = TopicId::from_bytes([2; 16]);
    world.apply(Command::DeleteTopic { topic_id: TOPIC });
    world.create("t", topic_id, 3);
    for (node, proposal) in world.held_proposals.take().unwrap() {
        world.carry_out(node, proposal);
    }
    assert!(world.is_classic());

    world.pass(Duration::from_millis(100));
    world.kafka_beat("new", None).unwrap_err();
    let members = world.image.consumer_members(&group()).unwrap();
    let partition = TopicPartition::new(topic_id, PartitionId::new(2));
    assert_eq!(members.owners.get(&partition), Some(&member("b")));
}

#[test]
fn groups_that_only_their_members_can_assign_are_left_alone() {
    let with_assignor = |name: &str| {
        let mut join = join("a", false, &[]);
        join.protocols[0].0 = name.to_owned();
        join
    };
    let connect = Join {
        protocol_type: "connect".to_owned(),
        ..join("a", false, &[])
    };
    let garbage = rebalances::join("a", false);
    let one_member = [
        connect,
        garbage,
        with_assignor("stream"),
        with_assignor("custom"),
    ]
    .map(|join| classic_group(vec![join], vec![assignment("a", &[0], b"tasks")]));
    let two_owners = classic_group(
        vec![join("a", false, &[]), join("b", false, &[])],
        vec![assignment("a", &[0], b""), assignment("b", &[0], b"")],
    );

    for mut world in one_member.into_iter().chain([two_owners]) {
        let image = Arc::clone(&world.image);
        let error = world.kafka_beat("new", None).unwrap_err();
        assert_eq!(error.code(), ErrorCode::GroupIdNotFound, "{error}");
        assert!(Arc::ptr_eq(&image, &world.image));
        assert_eq!(world.classic_heartbeat("a", 1), None);
    }
}

#[test]
fn a_join_does_not_succeed_before_its_subscription_is_stored() {
    let mut world = World::new(3, GroupTiming::default());
    world.kafka_beat("new", None).unwrap();
    world.join_and_sync(join("a", false, &[]));
    let mut resubscribe = join("a", true, &[]);
    let other_topic = [0, 0, 0, 0, 0, 1, 0, 1, b'u', 0xff, 0xff, 0xff, 0xff];
    resubscribe.protocols[0].1 = other_topic.into();

    world.held_proposals = Some(Vec::new());
    let replaced = world.joins(resubscribe.clone());
    let timed_out = world.joins(resubscribe.clone());
    assert_eq!(world.response(replaced), Err(GroupError::Rebalancing));
    world.pass(Duration::from_secs(6));
    assert_eq!(world.response(timed_out), Err(GroupError::Rebalancing));

    let stored = world.joins(resubscribe);
    for (node, proposal) in world.held_proposals.take().unwrap() {
        world.carry_out(node, proposal);
    }
    let response = world.response(stored);
    assert!(
        matches!(response, Ok(ClassicAnswer::Joined(_))),
        "{response:?}"
    );
}

#[test]
fn a_classic_member_that_joins_while_the_group_is_empty_for_a_moment_stays() {
    let mut world = World::new(3, GroupTiming::default());
    let last = world.kafka_beat("last", None).unwrap();
    world.held_proposals = Some(Vec::new());
    world.send(Heartbeat {
        epoch: last.epoch,
        leave: Leave::Permanent,
        ..world.beat_of("last")
    });
    world.joins(join("a", false, &[]));
    let (node, removal) = world.held_proposals.as_mut().unwrap().remove(0);
    let Action::Propose { id, change } = removal else {
        panic!("{removal:?}")
    };
    let changes = vec![change];
    world.apply(Command::AlterGroups { changes });
    world.with(node, |coordinator, cx, out| {
        coordinator.on_proposal_result(cx, id, ProposalResult::Applied, out);
    });
    assert_eq!(world.members(), 0);

    // This member finds an empty group, and starts a classic one.
    world.joins(join("b", false, &[]));
    for (node, proposal) in world.held_proposals.take().unwrap() {
        world.carry_out(node, proposal);
    }
    assert!(
        world
            .image
            .group(&group())
            .unwrap()
            .members
            .contains(&member("a"))
    );
}

#[test]
fn a_member_that_loses_the_race_for_an_empty_group_retries_at_once() {
    let mut world = World::new(3, GroupTiming::default());
    world.held_proposals = Some(Vec::new());
    world.joins(join("a", false, &[]));
    world.pass(Duration::from_secs(1));
    let request = world.send(world.beat_of("late"));

    for (node, proposal) in world.held_proposals.take().unwrap() {
        world.carry_out(node, proposal);
    }
    assert!(world.is_classic());
    assert_eq!(
        world.answers.remove(&request),
        Some(Err(GroupError::Undecided))
    );
}

#[test]
fn a_restarted_coordinator_that_replays_a_conversion_removes_nobody() {
    let mut world = classic_group(vec![join("a", false, &[])], Vec::new());
    let first_generation = Arc::clone(&world.image);
    world.joins(join("b", false, &[]));
    world.joins(join("a", true, &[]));
    let sync = ClassicRequest::Sync {
        caller: caller("a", 2),
        assignments: Vec::new(),
    };
    world.ask(sync).unwrap();
    let second_generation = Arc::clone(&world.image);
    world.kafka_beat("new", None).unwrap_err();
    assert_eq!((world.is_classic(), world.members()), (false, 2));

    let mut restarted = Coordinator::new(world.coordinator(), GroupTiming::default(), world.now);
    let mut actions = Vec::new();
    for image in [&first_generation, &second_generation, &world.image] {
        let cx = Context {
            now: world.now,
            controller_contact: Duration::ZERO,
            image,
        };
        restarted.take_image(&cx, &mut actions);
    }
    let removes = |action: &Action| matches!(action, Action::Propose { change, .. } if !change.removed_members.is_empty());
    assert!(!actions.iter().any(removes), "{actions:?}");
}

#[test]
fn a_grpc_member_converts_nothing() {
    let mut world = two_members();
    assert_eq!(world.beat("grpc"), Err(GroupError::OtherProtocol));
    assert!(world.is_classic());
}

#[test]
fn an_instance_id_passes_between_the_protocols_and_fences_its_old_holder() {
    let mut world = World::new(3, GroupTiming::default());
    let old = world.exchange(world.static_heartbeat("old", None)).unwrap();

    let instance = Some(InstanceId::new("i").unwrap());
    let mut classic = join("classic", false, &[]);
    classic.profile.instance.clone_from(&instance);
    let (generation, assigned) = world.join_and_sync(classic);
    assert_eq!(assigned, old.assigned);
    let fenced = world.exchange(world.static_heartbeat("old", Some(&old)));
    assert_eq!(fenced, Err(GroupError::FencedInstance));

    let new = world.exchange(world.static_heartbeat("new", None)).unwrap();
    assert_eq!(new.assigned, old.assigned);
    let mut caller = caller("classic", generation);
    caller.instance = instance;
    let fenced = world.ask(ClassicRequest::Heartbeat(caller));
    assert_eq!(fenced, Err(GroupError::FencedInstance));
}

#[test]
fn a_removed_member_that_still_reads_learns_that_it_has_lost_its_partitions() {
    let mut world = World::new(3, GroupTiming::default());
    world.kafka_beat("new", None).unwrap();
    let request = world.joins(join("expired", true, &[0]));
    let error = GroupError::UnknownMember(member("expired"));
    assert_eq!(world.response(request), Err(error));
}
