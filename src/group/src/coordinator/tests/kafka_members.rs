//! Members that use Kafka's consumer protocol (G3, G5, G6).

use std::time::Duration;

use quorate_metadata::{
    Command, CommittedPosition, Committer, MemberProfile, MemberProtocol, OffsetCommit,
    OffsetToCommit, Outcome,
};
use quorate_types::{ErrorCode, GroupEpoch, InstanceId, MemberId, TopicName, TopicPartition};

use crate::coordinator::heartbeats::DECISION_TIMEOUT;
use crate::test_world::{SESSION, World, group, member, profile};
use crate::{Answer, GroupError, GroupTiming, Heartbeat, Leave};

impl World {
    /// The heartbeat of a Kafka client that owns what `last` has assigned to it, or that joins.
    pub(super) fn kafka_heartbeat(&self, name: &str, last: Option<&Answer>) -> Heartbeat {
        Heartbeat {
            epoch: last.map_or(GroupEpoch::ZERO, |answer| answer.epoch),
            owned: last
                .iter()
                .flat_map(|answer| answer.assigned.clone())
                .collect(),
            profile: Some(MemberProfile {
                protocol: MemberProtocol::Consumer,
                ..profile()
            }),
            ..self.beat_of(name)
        }
    }

    /// Like [`Self::kafka_heartbeat`], for a member with the instance ID `i`.
    pub(super) fn static_heartbeat(&self, name: &str, last: Option<&Answer>) -> Heartbeat {
        let mut heartbeat = self.kafka_heartbeat(name, last);
        heartbeat.profile.as_mut().unwrap().instance = Some(InstanceId::new("i").unwrap());
        heartbeat
    }

    pub(super) fn exchange(&mut self, heartbeat: Heartbeat) -> Result<Answer, GroupError> {
        let request = self.send(heartbeat);
        self.answers.remove(&request).expect("answered at once")
    }

    pub(super) fn kafka_beat(
        &mut self,
        name: &str,
        last: Option<&Answer>,
    ) -> Result<Answer, GroupError> {
        self.exchange(self.kafka_heartbeat(name, last))
    }

    /// Commits an offset as a Kafka client does, and returns the reason if it is refused.
    pub(super) fn commit(
        &mut self,
        name: &str,
        epoch: GroupEpoch,
        partition: TopicPartition,
    ) -> Option<ErrorCode> {
        let commit = OffsetCommit {
            group: group(),
            coordinator_epoch: self.image.coordinator(&group()).epoch,
            committer: Some(Committer {
                member: member(name),
                epoch,
                sequence: None,
            }),
            offsets: vec![OffsetToCommit {
                partition,
                offset: Some(CommittedPosition::Earliest),
                leader_epoch: None,
                metadata: String::new(),
            }],
            arrival_order: None,
            claim: None,
        };
        match self.apply(Command::CommitOffsets {
            commits: vec![commit],
        }) {
            Outcome::ItemResults { refused } => refused.first().map(|item| item.code),
            outcome => panic!("{outcome:?}"),
        }
    }
}

#[test]
fn members_send_heartbeats_more_often_while_a_partition_moves() {
    let mut world = World::new(2, GroupTiming::default());
    let a = world.kafka_beat("a", None).unwrap();
    let b = world.kafka_beat("b", None).unwrap();
    let b = world.kafka_beat("b", Some(&b)).unwrap();
    assert_eq!(b.heartbeat_interval, Duration::from_millis(500));

    let a = world.kafka_beat("a", Some(&a)).unwrap();
    world.kafka_beat("a", Some(&a)).unwrap();
    let b = world.kafka_beat("b", Some(&b)).unwrap();
    assert_eq!(b.assigned.len(), 1);
    assert_eq!(b.heartbeat_interval, Duration::from_secs(5));
}

#[test]
fn a_heartbeat_without_a_profile_releases_nothing() {
    let mut world = World::new(2, GroupTiming::default());
    let a = world.kafka_beat("a", None).unwrap();
    let b = world.kafka_beat("b", None).unwrap();
    let a = world.kafka_beat("a", Some(&a)).unwrap();

    let keep_alive = Heartbeat {
        profile: None,
        ..world.kafka_heartbeat("a", Some(&a))
    };
    world.exchange(keep_alive).unwrap();
    assert_eq!(world.kafka_beat("b", Some(&b)).unwrap().assigned, []);
}

#[test]
fn a_member_that_overstays_its_rebalance_timeout_can_rejoin_at_once() {
    let mut world = World::new(2, GroupTiming::default());
    let first = world.kafka_beat("a", None).unwrap();
    let b = world.kafka_beat("b", None).unwrap();
    while world.kafka_beat("a", Some(&first)).is_ok() {
        world.kafka_beat("b", Some(&b)).unwrap();
        world.pass(Duration::from_secs(1));
    }

    assert_eq!(
        world.kafka_beat("a", Some(&first)),
        Err(GroupError::Expelled)
    );
    assert_eq!(world.kafka_beat("a", None), Err(GroupError::Undecided));
    assert_eq!(world.members(), 1);
    world.kafka_beat("a", None).unwrap();
}

#[test]
fn a_new_coordinator_knows_that_a_static_member_has_stopped() {
    let mut world = World::new(2, GroupTiming::default());
    let old = world.exchange(world.static_heartbeat("old", None)).unwrap();
    let duplicate = world.exchange(world.static_heartbeat("new", None));
    assert_eq!(duplicate, Err(GroupError::UnreleasedInstance));

    let leave = Heartbeat {
        leave: Leave::Temporary,
        profile: None,
        ..world.static_heartbeat("old", Some(&old))
    };
    world.exchange(leave).unwrap();
    world.fence_coordinator();

    let new = world.exchange(world.static_heartbeat("new", None)).unwrap();
    assert_eq!((new.assigned, world.members()), (old.assigned, 1));
}

#[test]
fn a_new_coordinator_lets_a_static_member_retry_until_it_knows_the_holder() {
    let mut world = World::new(2, GroupTiming::default());
    let old = world.exchange(world.static_heartbeat("old", None)).unwrap();
    world.fence_coordinator();
    let join = world.static_heartbeat("new", None);
    assert_eq!(world.exchange(join.clone()), Err(GroupError::Undecided));

    world
        .exchange(world.static_heartbeat("old", Some(&old)))
        .unwrap();
    assert_eq!(
        world.exchange(join.clone()),
        Err(GroupError::UnreleasedInstance)
    );
    world.pass(2 * SESSION);
    world.exchange(join).unwrap();
}

#[test]
fn a_static_member_that_is_replaced_before_its_absence_is_stored_does_not_return() {
    let mut world = World::new(2, GroupTiming::default());
    let old = world.exchange(world.static_heartbeat("old", None)).unwrap();

    // Another proposal is in flight, so the absence and the successor wait for the same change.
    world.held_proposals = Some(Vec::new());
    world.send(world.kafka_heartbeat("other", None));
    world.send(Heartbeat {
        leave: Leave::Temporary,
        profile: None,
        ..world.static_heartbeat("old", Some(&old))
    });
    world.send(world.static_heartbeat("new", None));
    world.release_proposals();

    assert_eq!(member_names(&world), ["new", "other"]);
}

#[test]
fn a_member_that_leaves_before_its_new_subscription_is_stored_does_not_return() {
    let mut world = World::new(2, GroupTiming::default());
    let first = world.kafka_beat("a", None).unwrap();

    world.held_proposals = Some(Vec::new());
    world.send(world.kafka_heartbeat("other", None));
    let mut subscribe = world.kafka_heartbeat("a", Some(&first));
    let topics = &mut subscribe.profile.as_mut().unwrap().topics;
    topics.insert(TopicName::new("another").unwrap());
    world.send(subscribe);
    world.send(Heartbeat {
        leave: Leave::Permanent,
        ..world.kafka_heartbeat("a", Some(&first))
    });
    world.release_proposals();

    assert_eq!(member_names(&world), ["other"]);
}

#[test]
fn a_join_that_is_stored_after_its_timeout_does_not_duplicate_an_instance_id() {
    let mut world = World::new(2, GroupTiming::default());
    world.held_proposals = Some(Vec::new());
    world.send(world.static_heartbeat("old", None));
    world.pass(DECISION_TIMEOUT);
    let join = world.send(world.static_heartbeat("new", None));
    world.release_proposals();

    assert_eq!(member_names(&world), ["old"]);
    assert_eq!(world.answers[&join], Err(GroupError::Undecided));
    world.pass(2 * SESSION);
    world.exchange(world.static_heartbeat("new", None)).unwrap();
}

#[test]
fn a_member_that_leaves_before_its_join_is_proposed_is_not_added() {
    let mut world = World::new(2, GroupTiming::default());
    world.held_proposals = Some(Vec::new());
    world.send(world.kafka_heartbeat("other", None));
    let join = world.send(world.static_heartbeat("old", None));
    world.send(Heartbeat {
        leave: Leave::Temporary,
        ..world.static_heartbeat("old", None)
    });
    world.release_proposals();

    assert_eq!(member_names(&world), ["other"]);
    assert_eq!(world.answers[&join], Err(GroupError::Undecided));
    world.exchange(world.static_heartbeat("new", None)).unwrap();
}

#[test]
fn a_static_member_may_retry_if_its_predecessor_left_while_joining() {
    let mut world = World::new(2, GroupTiming::default());
    world.held_proposals = Some(Vec::new());
    world.send(world.static_heartbeat("old", None));
    world.send(Heartbeat {
        leave: Leave::Temporary,
        ..world.static_heartbeat("old", None)
    });
    world.release_proposals();

    let join = world.static_heartbeat("new", None);
    assert_eq!(world.exchange(join.clone()), Err(GroupError::Undecided));
    world.pass(2 * SESSION);
    world.exchange(join).unwrap();
}

fn member_names(world: &World) -> Vec<&str> {
    let members = &world.image.consumer_members(&group()).unwrap().members;
    members.keys().map(MemberId::as_str).collect()
}

#[test]
fn a_commit_counts_for_a_revoked_partition_unless_it_predates_the_revocation() {
    let mut world = World::new(2, GroupTiming::default());
    let first = world.kafka_beat("a", None).unwrap();
    world.kafka_beat("b", None).unwrap();
    let second = world.kafka_beat("a", Some(&first)).unwrap();
    world.kafka_beat("a", Some(&second)).unwrap();
    let [kept, revoked] = first.assigned[..] else {
        panic!("{first:?}")
    };
    assert_eq!(second.assigned, [kept]);

    // The release has raised the member's epoch, but the client does not know that yet.
    assert_eq!(world.commit("a", second.epoch, revoked), None);
    assert_eq!(world.commit("a", first.epoch, kept), None);
    let refusal = world.commit("a", first.epoch, revoked);
    assert_eq!(refusal, Some(ErrorCode::PartitionNotOwned));
}
