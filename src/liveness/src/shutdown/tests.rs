//! When a controlled shutdown is delayed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{
    AlterPartition, Command, CreateTopic, DiskReport, DiskState, MetadataImage, RegisterBroker,
    ReplicaChange, Tenant,
};
use quorate_types::{
    BrokerEpoch, DirectoryId, Endpoint, Incarnation, NodeId, Offset, RaftIndex, TopicId, TopicName,
};

use crate::tests::apply;
use crate::{Action, ConnectionId, Heartbeat, Liveness, LivenessTiming, ShutdownDelay};

const NODE_3: NodeId = NodeId::new(3);

/// The controller of three active brokers. Its proposals are never applied.
struct Controller {
    liveness: Liveness,
    image: MetadataImage,
    now: Duration,
    starts: u64,
}

fn directory(number: u32) -> DirectoryId {
    DirectoryId::from_bytes([number as u8; 16])
}

impl Controller {
    fn new() -> Self {
        let image = MetadataImage::new();
        let timing = LivenessTiming::new(Duration::from_secs(3));
        let mut controller = Self {
            liveness: Liveness::new(timing, Arc::new(image.clone()), Duration::ZERO),
            image,
            now: Duration::ZERO,
            starts: 0,
        };
        for id in 1..=3 {
            controller.start(id, directory(id));
            controller.unfence(id);
        }
        controller
    }

    /// With one partition, whose replica on node 3 is catching up after a restart.
    fn with_restarted_replica(min_isr: u32) -> Self {
        let mut controller = Self::new();
        controller.apply(Command::CreateTopic(CreateTopic {
            name: TopicName::new("t").unwrap(),
            topic_id: TopicId::from_bytes([7; 16]),
            partitions: 1,
            replication_factor: 3,
            seed: 0,
            config: BTreeMap::from([("min.insync.replicas".to_owned(), min_isr.to_string())]),
            assignment: Vec::new(),
            tenant: Tenant::Privileged,
        }));
        controller.start(3, directory(3));
        controller
    }

    /// With one partition that moves from nodes 1, 2 and 3 to nodes 3 and 4. All but node 3 are in sync.
    fn with_move() -> Self {
        let mut controller = Self::with_restarted_replica(1);
        controller.start(4, directory(4));
        controller.unfence(4);
        let (&partition, _) = controller.image.partitions().iter().next().unwrap();
        let target = vec![NODE_3, NodeId::new(4)];
        controller.apply(Command::AlterReplicas {
            changes: vec![ReplicaChange::asked(partition, Some(target))],
        });

        let registration = controller.image.partition(&partition).unwrap();
        let leader = registration.leader.unwrap();
        let isr = [1, 2, 4].map(|id| (NodeId::new(id), controller.epoch(id)));
        controller.apply(Command::AlterPartition(AlterPartition {
            partition,
            leader,
            leader_broker_epoch: controller.epoch(leader.get()),
            leader_epoch: registration.leader_epoch,
            partition_epoch: registration.partition_epoch,
            isr: isr.to_vec(),
            fsync_established: true,
            tombstone_horizon: Offset::ZERO,
        }));
        controller
    }

    fn with_voters() -> Self {
        let mut controller = Self::new();
        let voters = (1..=3).map(|id| (NodeId::new(id), directory(id)));
        controller.liveness.set_voters(voters.collect());
        controller
    }

    fn apply(&mut self, command: Command) {
        apply(&mut self.image, command);
        self.liveness
            .take_image(Arc::new(self.image.clone()), self.now);
    }

    fn epoch(&self, id: u32) -> BrokerEpoch {
        self.image.broker(NodeId::new(id)).unwrap().epoch
    }

    fn start(&mut self, id: u32, directory: DirectoryId) {
        self.starts += 1;
        let incarnation = Incarnation {
            start: self.starts,
            random: 1,
        };
        let endpoint = Endpoint {
            host: "h".into(),
            port: id as u16,
        };
        let broker = RegisterBroker::new(NodeId::new(id), directory, incarnation, endpoint);
        self.apply(Command::RegisterBroker(broker));
    }

    fn unfence(&mut self, id: u32) {
        self.apply(Command::UnfenceBroker {
            node: NodeId::new(id),
            epoch: self.epoch(id),
        });
    }

    fn fence(&mut self, id: u32) {
        self.apply(Command::FenceBroker {
            node: NodeId::new(id),
            epoch: self.epoch(id),
            cause: "test".to_owned(),
        });
    }

    fn stop_request(&self, id: u32) -> Heartbeat {
        let broker = self.image.broker(NodeId::new(id)).unwrap();
        Heartbeat {
            node: broker.node,
            incarnation: broker.incarnation,
            broker_epoch: Some(broker.epoch),
            applied: self.image.applied().index,
            wants_shutdown: true,
            insists: false,
            ready: true,
            stalled_for: Duration::ZERO,
            clock: None,
        }
    }

    /// Returns whether the controller proposes the shutdown, or why it delays it.
    fn send(&mut self, heartbeat: Heartbeat) -> Result<bool, ShutdownDelay> {
        let mut actions = Vec::new();
        let answer = self
            .liveness
            .heartbeat(ConnectionId(1), &heartbeat, self.now, &mut actions);
        let is_proposed = matches!(
            actions[..],
            [Action::Propose {
                command: Command::BeginControlledShutdown { .. },
                ..
            }]
        );
        match answer.shutdown_delay {
            Some(delay) => {
                assert!(!is_proposed && !answer.may_stop);
                Err(delay)
            }
            None => Ok(is_proposed),
        }
    }

    fn stop(&mut self, id: u32) -> Result<bool, ShutdownDelay> {
        self.send(self.stop_request(id))
    }
}

#[test]
fn a_shutdown_waits_for_a_replica_that_is_needed_until_the_broker_insists() {
    let mut controller = Controller::with_restarted_replica(2);
    assert_eq!(controller.stop(1), Err(ShutdownDelay::Replica(NODE_3)));
    controller.unfence(3);
    assert_eq!(controller.stop(1), Err(ShutdownDelay::Replica(NODE_3)));

    let insisting = Heartbeat {
        insists: true,
        ..controller.stop_request(1)
    };
    assert_eq!(controller.send(insisting), Ok(true));
}

#[test]
fn the_last_in_sync_replica_waits_even_while_it_does_not_lead() {
    let mut controller = Controller::with_restarted_replica(1);
    controller.fence(2);
    let (&partition, _) = controller.image.partitions().iter().next().unwrap();
    controller.apply(Command::ReportReplicaDamaged {
        partition,
        node: NodeId::new(1),
        broker_epoch: controller.epoch(1),
        description: "test".to_owned(),
        previous_end: None,
    });
    assert_eq!(controller.image.partition(&partition).unwrap().leader, None);

    assert_eq!(controller.stop(1), Err(ShutdownDelay::Replica(NODE_3)));
}

#[test]
fn a_shutdown_does_not_wait_for_a_broker_that_is_down_or_has_a_full_disk() {
    let mut controller = Controller::with_restarted_replica(2);
    controller.fence(3);
    assert_eq!(controller.stop(1), Ok(true));

    let mut controller = Controller::with_restarted_replica(2);
    controller.apply(Command::ReportDisk {
        node: NODE_3,
        epoch: controller.epoch(3),
        report: DiskReport::State(DiskState::Full),
        details: "test".to_owned(),
    });
    assert_eq!(controller.stop(1), Ok(true));
}

#[test]
fn brokers_that_all_stop_do_not_wait_for_each_other() {
    let mut controller = Controller::with_restarted_replica(2);
    controller.unfence(3);
    for id in [3, 1, 2] {
        assert_eq!(controller.stop(id), Ok(true));
    }
}

#[test]
fn a_proposed_shutdown_counts_against_the_next_even_after_its_timeout() {
    let mut controller = Controller::with_restarted_replica(1);
    assert_eq!(controller.stop(1), Ok(true));
    assert_eq!(controller.stop(2), Err(ShutdownDelay::Replica(NODE_3)));
    controller.liveness.on_proposal_done(Some(NodeId::new(1)));
    assert_eq!(controller.stop(2), Err(ShutdownDelay::Replica(NODE_3)));
}

#[test]
fn a_shutdown_does_not_count_on_replicas_that_a_proposed_shutdown_may_remove() {
    assert_eq!(Controller::with_move().stop(4), Ok(true));

    // Node 4 is in the move's target, so it remains in any case.
    let mut controller = Controller::with_move();
    assert_eq!(controller.stop(1), Ok(true));
    assert_eq!(controller.stop(2), Ok(true));

    let mut controller = Controller::with_move();
    assert_eq!(controller.stop(1), Ok(true));
    assert_eq!(controller.stop(4), Err(ShutdownDelay::Replica(NODE_3)));

    // The first shutdown completes the move, which removes node 2.
    controller.apply(Command::BeginControlledShutdown {
        node: NodeId::new(1),
        epoch: controller.epoch(1),
    });
    let (_, registration) = controller.image.partitions().iter().next().unwrap();
    assert_eq!(registration.isr, [NodeId::new(4)]);
}

#[test]
fn a_voter_waits_for_a_voter_that_is_starting() {
    let mut controller = Controller::with_voters();
    controller.start(3, directory(3));
    assert_eq!(controller.stop(1), Err(ShutdownDelay::Voter(NODE_3)));
    controller.unfence(3);
    assert_eq!(controller.stop(1), Ok(true));
}

#[test]
fn a_voter_waits_until_a_replaced_disk_has_its_vote() {
    let mut controller = Controller::with_voters();
    controller.fence(3);
    controller.start(3, directory(9));
    controller.unfence(3);
    assert_eq!(controller.stop(1), Err(ShutdownDelay::Voter(NODE_3)));

    let voters = [(1, 1), (2, 2), (3, 9)].map(|(id, disk)| (NodeId::new(id), directory(disk)));
    controller.liveness.set_voters(voters.to_vec());
    assert_eq!(controller.stop(1), Ok(true));
}

#[test]
fn a_voter_waits_for_one_that_lags_but_not_for_one_that_is_down() {
    let mut controller = Controller::with_voters();
    let lagging = Heartbeat {
        wants_shutdown: false,
        applied: RaftIndex::ZERO,
        ..controller.stop_request(3)
    };
    for _ in 0..2 {
        controller.now += Duration::from_millis(500);
        assert_eq!(controller.send(lagging), Ok(false));
    }
    assert_eq!(controller.stop(1), Err(ShutdownDelay::Voter(NODE_3)));

    controller.fence(3);
    assert_eq!(controller.stop(1), Ok(true));
}
