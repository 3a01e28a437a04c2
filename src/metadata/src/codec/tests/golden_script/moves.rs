//! Moves, copies, marks, and the settings of the cluster.

use quorate_auth::Tenant;
use quorate_types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};

use super::Life;
use crate::apply::tests::moves::{mark, nodes, set};
use crate::test_cluster::{node, register};
use crate::{AlterPartition, BrokerMark, Command, CreateTopic, MoveReason, ReplicaChange};

const MOVED: TopicId = TopicId::from_bytes([7; 16]);
const ID: TopicPartition = TopicPartition::new(MOVED, PartitionId::new(0));

fn change_isr(life: &mut Life, isr: &[u32]) {
    let now = life.image.partition(&ID).expect("it exists");
    let leader = now.leader.expect("it has a leader");
    let command = Command::AlterPartition(AlterPartition {
        partition: ID,
        leader,
        leader_broker_epoch: life.epoch(leader.get()),
        leader_epoch: now.leader_epoch,
        partition_epoch: now.partition_epoch,
        isr: isr.iter().map(|id| (node(*id), life.epoch(*id))).collect(),
        fsync_established: false,
        tombstone_horizon: Offset::ZERO,
    });
    life.run(command);
}

pub(super) fn moves_and_marks(life: &mut Life) {
    // Refused, because there is no such broker.
    life.run(mark(9, BrokerMark::Draining));
    life.restart_all(16);
    super::reports::election_by_report(life);
    life.start(register(4, 16, 4, 1));
    life.run(set("move-bytes", "1MiB"));
    life.run(set("balance", "never"));
    life.run(Command::CreateTopic(CreateTopic {
        name: TopicName::new("moved").expect("a good name"),
        topic_id: MOVED,
        partitions: 1,
        replication_factor: 2,
        seed: 0,
        config: [("unclean.leader.election.enable".into(), "true".into())].into(),
        assignment: vec![nodes(&[4, 1])],
        tenant: Tenant::Privileged,
    }));
    moves(life);
    copies(life);
    life.run(mark(4, BrokerMark::Leaving));
    for id in [1, 4] {
        let node = node(id);
        let epoch = life.epoch(id);
        life.run(Command::UnregisterBroker { node, epoch });
    }
    life.run(mark(3, BrokerMark::Draining));
}

fn moves(life: &mut Life) {
    let to = |target: &[u32], reason| Command::AlterReplicas {
        changes: vec![ReplicaChange {
            reason,
            ..ReplicaChange::asked(ID, Some(nodes(target)))
        }],
    };
    let cancel = Command::AlterReplicas {
        changes: vec![ReplicaChange::asked(ID, None)],
    };
    life.run(to(&[2, 3], MoveReason::Requested));
    life.run(cancel.clone());
    life.run(cancel);
    life.run(mark(4, BrokerMark::Draining));
    life.run(to(&[2, 1], MoveReason::Drain(node(4))));
    change_isr(life, &[1, 2, 4]);
    life.run(to(&[2, 3], MoveReason::Balance));
}

fn copies(life: &mut Life) {
    change_isr(life, &[2]);
    for id in [1, 3] {
        let now = life.image.partition(&ID).expect("it exists");
        life.run(Command::BeginCopy {
            partition: ID,
            node: node(id),
            broker_epoch: life.epoch(id),
            leader_epoch: now.leader_epoch,
        });
    }
    for id in [1, 2] {
        let epoch = life.epoch(id);
        let cause = "test".into();
        let partition = ID;
        let chosen = node(3);
        life.run(Command::FenceBroker {
            node: node(id),
            epoch,
            cause,
        });
        life.run(Command::ElectUncleanLeader {
            partition,
            node: chosen,
        });
    }
}
