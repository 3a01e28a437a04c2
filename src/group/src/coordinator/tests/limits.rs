//! New groups at the limit of `max-groups`, and members at the limit of a coordinator's memory.

use std::time::Duration;

use quorate_metadata::{Command, CommittedPosition, OffsetCommit, OffsetToCommit, Tenant};
use quorate_types::{ErrorCode, GroupId, Offset, PartitionId, TopicPartition};

use crate::test_world::{TOPIC, World, member};
use crate::{Answer, GroupError, GroupTiming, Heartbeat, Leave};

fn world(max_groups: usize) -> World {
    let timing = GroupTiming {
        max_groups,
        ..GroupTiming::default()
    };
    World::new(2, timing)
}

impl World {
    fn beat_in(&mut self, name: &str, leave: Leave) -> Result<Answer, GroupError> {
        let group = GroupId::new(name).unwrap();
        let stored_member = self
            .image
            .consumer_members(&group)
            .and_then(|consumer| consumer.members.get(&member("m")));
        let beat = Heartbeat {
            group: group.clone(),
            epoch: stored_member.map(|member| member.epoch).unwrap_or_default(),
            leave,
            ..self.beat_of("m")
        };
        let node = self.image.coordinator(&group).coordinator.unwrap();
        let request = self.send_to(node, beat);
        self.answers.remove(&request).expect("answered at once")
    }

    /// A program reads once with a group.
    fn use_once(&mut self, group: &str) {
        self.beat_in(group, Leave::None).unwrap();
        self.beat_in(group, Leave::Permanent).unwrap();
    }

    /// A program that is no member commits an offset.
    fn commit_in(&mut self, group: &str) -> Result<(), GroupError> {
        let id = GroupId::new(group).unwrap();
        let node = self.image.coordinator(&id).coordinator.unwrap();
        let mut checked = Err(GroupError::CutOff);
        self.with(node, |coordinator, cx, _out| {
            checked = coordinator.commit(cx, &id, None, &Tenant::Privileged);
        });
        let (coordinator_epoch, claim) = checked?;
        let commit = OffsetCommit {
            coordinator_epoch,
            group: id,
            committer: None,
            offsets: vec![OffsetToCommit {
                partition: TopicPartition::new(TOPIC, PartitionId::ZERO),
                offset: Some(CommittedPosition::Offset(Offset::ZERO)),
                leader_epoch: None,
                metadata: String::new(),
            }],
            arrival_order: None,
            claim,
        };
        let commits = vec![commit];
        self.apply(Command::CommitOffsets { commits });
        Ok(())
    }

    fn shares_coordinator(&self, name: &str) -> bool {
        let shard = self.image.coordinator(&GroupId::new(name).unwrap());
        shard.coordinator == Some(self.coordinator())
    }

    fn groups(&self) -> Vec<&str> {
        self.image.groups().keys().map(GroupId::as_str).collect()
    }
}

#[test]
fn the_group_that_was_idle_for_longest_makes_room() {
    let mut world = world(3);
    world.beat_in("reads", Leave::None).unwrap();
    world.use_once("z-first");
    world.use_once("second");
    world.use_once("third");
    assert_eq!(world.groups(), ["reads", "second", "third"]);
    // A commit counts as use, and creates a group, too.
    world.commit_in("second").unwrap();
    world.commit_in("fourth").unwrap();
    assert_eq!(world.groups(), ["fourth", "reads", "second"]);
    // The cluster's uptime counts more than what one node has seen.
    world.apply(Command::AdvanceUptime);
    world.commit_in("fourth").unwrap();
    world.use_once("fifth");
    assert_eq!(world.groups(), ["fifth", "fourth", "reads"]);
}

#[test]
fn a_group_with_members_never_makes_room() {
    let mut world = world(2);
    world.beat_in("a", Leave::None).unwrap();
    world.beat_in("b", Leave::None).unwrap();
    let refused = world.beat_in("c", Leave::None).unwrap_err();
    assert_eq!(refused, GroupError::TooManyGroups(2));
    assert_eq!(refused.code(), ErrorCode::PolicyViolation);
    assert_eq!(world.commit_in("c"), Err(GroupError::TooManyGroups(2)));
    world.beat_in("b", Leave::Permanent).unwrap();
    world.beat_in("c", Leave::None).unwrap();
    assert_eq!(world.groups(), ["a", "c"]);
}

#[test]
fn an_idle_group_that_is_used_meanwhile_stays() {
    let mut world = world(3);
    world.use_once("old");
    world.beat_in("a", Leave::None).unwrap();
    world.use_once("b");
    world.held_proposals = Some(Vec::new());
    let group = GroupId::new("new").unwrap();
    let node = world.image.coordinator(&group).coordinator.unwrap();
    let beat = Heartbeat {
        group,
        ..world.beat_of("m")
    };
    world.send_to(node, beat);
    let held = world.held_proposals.take().unwrap();
    world.commit_in("old").unwrap();
    for (node, action) in held {
        world.carry_out(node, action);
    }
    assert_eq!(world.groups(), ["a", "new", "old"]);
}

#[test]
fn members_are_told_if_another_group_has_taken_the_last_place() {
    let mut world = world(1);
    world.held_proposals = Some(Vec::new());
    let request = world.send(world.beat_of("m"));
    let held = world.held_proposals.take().unwrap();
    world.beat_in("other", Leave::None).unwrap();

    for (node, action) in held {
        world.carry_out(node, action);
    }

    let answer = world.answers.remove(&request);
    assert_eq!(answer, Some(Err(GroupError::TooManyGroups(1))));
    assert_eq!(
        world.coordinators[&world.coordinator()].active_groups(),
        usize::from(world.shares_coordinator("other"))
    );
}

#[test]
fn classic_members_are_told_if_another_group_has_taken_the_last_place() {
    let mut world = world(1);
    let request = world.joins(crate::classic::tests::rebalances::join("a", false));
    world.beat_in("other", Leave::None).unwrap();

    world.pass(Duration::from_secs(2));

    let answer = world.classic_answers.remove(&request);
    assert_eq!(answer, Some(Err(GroupError::TooManyGroups(1))));
    assert_eq!(
        world.coordinators[&world.coordinator()].active_groups(),
        usize::from(world.shares_coordinator("other"))
    );
}

#[test]
fn a_coordinator_keeps_a_limited_number_of_bytes_for_joining_members() {
    let timing = GroupTiming {
        max_memory: 100_000,
        ..GroupTiming::default()
    };
    let mut world = World::new(2, timing);
    let large_join = |name| {
        let mut join = crate::classic::tests::rebalances::join(name, false);
        join.protocols
            .push(("unused".to_owned(), vec![0; 60_000].into()));
        join
    };

    world.joins(large_join("a"));
    let refused = world.joins(large_join("b"));
    let answer = world.classic_answers.remove(&refused);
    assert_eq!(answer, Some(Err(GroupError::Overloaded)));

    world.pass(Duration::from_millis(500));
    let waiting = world.joins(large_join("b"));
    assert_eq!(world.classic_answers.remove(&waiting), None);
}

#[test]
fn a_classic_group_without_offsets_makes_room_before_an_older_group_with_offsets() {
    let mut world = world(2);
    world.commit_in("old").unwrap();
    world.joins(crate::classic::tests::rebalances::join("a", false));
    world.pass(Duration::from_millis(500));
    world.leave("a");
    assert_eq!(world.groups().len(), 2);

    world.commit_in("new").unwrap();
    assert_eq!(world.groups(), ["new", "old"]);
}
