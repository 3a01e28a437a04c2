//! Moves, copies and marks (OPS-5 to OPS-8, OPS-12, OPS-43).

use quorate_auth::Tenant;
use quorate_types::{ErrorCode, NodeId};

use crate::test_cluster::{Cluster, P0, TOPIC, code, create, node, register, settings};
use crate::{AddPartitions, BrokerMark, Command, Outcome, ReplicaChange};

pub(crate) fn nodes(ids: &[u32]) -> Vec<NodeId> {
    ids.iter().copied().map(node).collect()
}

pub(crate) fn mark(id: u32, mark: BrokerMark) -> Command {
    Command::MarkBroker {
        node: node(id),
        mark,
    }
}

pub(crate) fn set(key: &str, value: &str) -> Command {
    Command::AlterCluster {
        set: [(key.to_owned(), value.to_owned())].into(),
        unset: Vec::new(),
    }
}

impl Cluster {
    fn join(&mut self, id: u32, life: u64, disk: u8) -> Outcome {
        let outcome = self.run(Command::RegisterBroker(register(id, life, disk, 1)));
        self.unfence(id);
        outcome
    }

    /// Six brokers, and one partition on the first `factor`.
    fn of_six(factor: u32) -> Self {
        let mut cluster = Self::default();
        for id in 1..=6 {
            cluster.join(id, 1, id as u8);
            if id == factor {
                cluster.run(create("t", TOPIC, 1, factor));
            }
        }
        cluster
    }

    fn move_to(&mut self, target: Option<&[u32]>) {
        let changes = vec![ReplicaChange::asked(P0, target.map(nodes))];
        let refused = Vec::new();
        assert_eq!(
            self.run(Command::AlterReplicas { changes }),
            Outcome::ItemResults { refused }
        );
    }

    #[track_caller]
    fn expect(&self, replicas: &[u32], isr: &[u32], leader: u32, is_moving: bool) {
        let now = self.p0();
        assert_eq!(
            (now.nodes().collect(), now.isr),
            (nodes(replicas), nodes(isr))
        );
        assert_eq!(now.leader, Some(node(leader)));
        assert_eq!(self.image.moves().contains(&P0), is_moving);
    }
}

#[test]
fn a_new_target_keeps_in_sync_replicas_and_a_cancelled_move_ends_at_once() {
    let mut cluster = Cluster::of_six(3);
    cluster.move_to(Some(&[4, 5, 3]));
    cluster.expect(&[4, 5, 3, 1, 2], &[3, 1, 2], 1, true);
    assert_eq!(cluster.p0().out_of_sync().count(), 0);
    cluster.alter(&[1, 2, 3, 4]);
    let epoch = cluster.p0().leader_epoch;
    cluster.move_to(Some(&[6, 3, 1]));
    cluster.expect(&[6, 3, 1, 4, 2], &[3, 1, 4, 2], 1, true);
    assert_eq!(cluster.p0().leader_epoch, epoch.next(), "5 has left");
    let before = cluster.p0();
    cluster.move_to(Some(&[6, 3, 1]));
    assert_eq!(cluster.p0(), before);
    cluster.move_to(None);
    cluster.expect(&[1, 2, 3], &[1, 2, 3], 1, false);
    assert_eq!(cluster.p0().leader_epoch, epoch.next().next());
}

#[test]
fn a_move_ends_with_one_election_even_if_a_replica_that_stays_is_down() {
    let mut cluster = Cluster::of_six(3);
    cluster.fence(3);
    let epoch = cluster.p0().leader_epoch;
    cluster.move_to(Some(&[4, 2, 3]));
    cluster.alter(&[1, 2, 4]);
    cluster.expect(&[4, 2, 3], &[4, 2], 4, false);
    assert_eq!(cluster.p0().leader_epoch, epoch.next());
}

#[test]
fn a_cancelled_move_waits_while_only_added_replicas_are_in_sync() {
    let mut cluster = Cluster::of_six(2);
    cluster.move_to(Some(&[3, 4, 5]));
    cluster.alter(&[1, 2, 3, 4]);
    cluster.fence(1);
    cluster.fence(2);
    cluster.move_to(None);
    cluster.expect(&[1, 2, 3, 4], &[3, 4], 3, true);
    cluster.unfence(2);
    cluster.alter(&[2, 3, 4]);
    cluster.run(settings(&[("min.insync.replicas", "1")], &[]));
    cluster.expect(&[1, 2], &[2], 2, false);
}

#[test]
fn copies_count_neither_for_the_minimum_nor_for_new_partitions() {
    let mut cluster = Cluster::of_six(1);
    cluster.move_to(Some(&[2]));
    let topic = cluster.image.topic(TOPIC).unwrap();
    assert_eq!(cluster.p0().effective_min_isr(&topic.settings), 1);
    cluster.run(Command::AddPartitions(AddPartitions {
        topic_id: TOPIC,
        partitions: 2,
        seed: 0,
        assignment: Vec::new(),
        tenant: Tenant::Privileged,
    }));
    let added = cluster.image.partitions().get_max().unwrap();
    assert_eq!(added.1.replicas.len(), 1);
    cluster.run(Command::DeleteTopic { topic_id: TOPIC });
    assert!(cluster.image.moves().is_empty());
}

#[test]
fn wrong_targets_are_refused_with_the_broker() {
    let mut cluster = Cluster::of_six(3);
    cluster.fence(4);
    cluster.run(mark(5, BrokerMark::Draining));
    let refusal = |target: Option<&[u32]>| {
        let change = ReplicaChange {
            keeps_factor: true,
            ..ReplicaChange::asked(P0, target.map(nodes))
        };
        cluster.image.check_change(&change).unwrap_err()
    };
    for (target, why) in [
        (&[1, 2, 9][..], "node 9 does not exist"),
        (&[1, 2, 5], "node 5 is draining"),
        (&[1, 2, 2], "node 2 is listed twice"),
        (&[], "at least one"),
    ] {
        assert_eq!(
            refusal(Some(target)).code,
            ErrorCode::InvalidReplicaAssignment
        );
        assert!(refusal(Some(target)).message.contains(why));
    }
    assert_eq!(refusal(None).code, ErrorCode::NoReassignmentInProgress);
    assert_eq!(
        refusal(Some(&[6])).code,
        ErrorCode::InvalidReplicationFactor
    );
}

#[test]
fn an_unclean_election_takes_a_copy_only_if_a_person_chooses_it() {
    let mut cluster = Cluster::of_six(3);
    cluster.run(settings(&[("unclean.leader.election.enable", "true")], &[]));
    cluster.fence(3);
    cluster.join(3, 2, 33);
    cluster.fence(2);
    let choose = Command::ElectUncleanLeader {
        partition: P0,
        node: node(3),
    };
    let refusal = cluster.image.preview_image(&choose).err().unwrap();
    assert_eq!(refusal.code, ErrorCode::ElectionNotNeeded);
    cluster.fence(1);
    assert_eq!(cluster.p0().leader, None);
    assert_eq!(cluster.run(choose), Outcome::Done);
    cluster.expect(&[1, 2, 3], &[3], 3, false);
    assert!(cluster.p0().unclean_epoch.is_some() && cluster.p0().incomplete.is_empty());
}

#[test]
fn a_marked_broker_gives_up_its_roles_and_is_forgotten_when_it_is_empty() {
    let mut cluster = Cluster::of_six(3);
    cluster.run(mark(1, BrokerMark::Leaving));
    cluster.expect(&[1, 2, 3], &[1, 2, 3], 2, false);
    cluster.join(1, 2, 1);
    cluster.alter(&[1, 2, 3]);
    cluster.run(Command::ElectPreferredLeaders {
        partitions: vec![P0],
    });
    assert_eq!(cluster.p0().leader, Some(node(2)));
    let mut shards = cluster.image.shards().values();
    assert!(shards.all(|shard| shard.coordinator != Some(node(1))));
    let six = cluster.run(create(
        "u",
        quorate_types::TopicId::from_bytes([2; 16]),
        1,
        6,
    ));
    assert_eq!(code(six), Some(ErrorCode::InvalidReplicationFactor));
    let forget = Command::UnregisterBroker {
        node: node(1),
        epoch: cluster.epoch(1),
    };
    assert_eq!(
        code(cluster.run(forget.clone())),
        Some(ErrorCode::InvalidRequest)
    );
    cluster.move_to(Some(&[2, 3]));
    assert_eq!(cluster.run(forget), Outcome::Done);
    assert_eq!(
        code(cluster.join(1, 3, 1)),
        Some(ErrorCode::BrokerIdNotRegistered)
    );
    assert_eq!(code(cluster.join(1, 1, 11)), None);
    assert!(cluster.image.broker(node(1)).unwrap().takes_replicas());
}

#[test]
fn only_a_person_may_choose_a_broker_that_is_down() {
    let mut cluster = Cluster::of_six(3);
    cluster.fence(4);
    let mut change = ReplicaChange::asked(P0, Some(nodes(&[1, 2, 4])));
    assert_eq!(cluster.image.check_change(&change), Ok(nodes(&[1, 2, 4])));

    change.reason = crate::MoveReason::Balance;
    let refusal = cluster.image.check_change(&change).unwrap_err();
    assert_eq!(refusal.message, "node 4 is down");
}

#[test]
fn a_throttle_reaches_moving_partitions_and_goes_with_its_broker() {
    let set_rate = |broker: u32| {
        let key = format!("broker.{broker}.follower.replication.throttled.rate");
        Command::AlterCluster {
            set: [(key, "1000".to_owned())].into(),
            unset: Vec::new(),
        }
    };
    let mut cluster = Cluster::of_six(3);
    let changes = vec![ReplicaChange::asked(P0, Some(nodes(&[1, 2, 4])))];
    cluster.run(Command::AlterReplicas { changes });

    let before = cluster.image.clone();
    cluster.run(set_rate(9));
    assert!(cluster.image.config().is_empty(), "there is no broker 9");
    cluster.run(set_rate(6));
    assert_eq!(
        crate::Delta::between(&before, &cluster.image).partitions,
        [P0]
    );

    cluster.run(mark(6, BrokerMark::Leaving));
    let broker = cluster.image.broker(nodes(&[6])[0]).unwrap();
    cluster.run(Command::UnregisterBroker {
        node: broker.node,
        epoch: broker.epoch,
    });
    assert!(cluster.image.config().is_empty());
}
