//! How many leaderships return in each round (M20).

use quorate_metadata::{AlterPartition, CreateTopic, RegisterBroker, Tenant};
use quorate_types::{DirectoryId, Endpoint, NodeId, Offset, TopicId, TopicName};

use super::*;
use crate::tests::{LIFE, apply};

const NODES: [NodeId; 2] = [NodeId::new(1), NodeId::new(2)];

/// The controller of two brokers, each of which is the preferred leader of half of the partitions.
struct Controller {
    rebalance: Rebalance,
    image: MetadataImage,
    now: Duration,
}

impl Controller {
    fn new(partitions: u32) -> Self {
        let mut controller = Self {
            rebalance: Rebalance::new(Duration::ZERO),
            image: MetadataImage::new(),
            now: Duration::ZERO,
        };
        for node in NODES {
            let directory = DirectoryId::from_bytes([node.get() as u8; 16]);
            let endpoint = Endpoint {
                host: "h".into(),
                port: node.get() as u16,
            };
            let broker = RegisterBroker::new(node, directory, LIFE, endpoint);
            apply(&mut controller.image, Command::RegisterBroker(broker));
            let epoch = controller.epoch(node);
            apply(
                &mut controller.image,
                Command::UnfenceBroker { node, epoch },
            );
        }

        let topic = CreateTopic {
            name: TopicName::new("t").unwrap(),
            topic_id: TopicId::from_bytes([7; 16]),
            partitions,
            replication_factor: 2,
            seed: 0,
            config: BTreeMap::new(),
            assignment: Vec::new(),
            tenant: Tenant::Privileged,
        };
        apply(&mut controller.image, Command::CreateTopic(topic));
        controller
    }

    fn epoch(&self, node: NodeId) -> BrokerEpoch {
        self.image.broker(node).unwrap().epoch
    }

    /// The node loses its leaderships, and then returns to all ISRs.
    fn interrupt(&mut self, node: NodeId) {
        let epoch = self.epoch(node);
        let fence = Command::FenceBroker {
            node,
            epoch,
            cause: "a test".to_owned(),
        };
        apply(&mut self.image, fence);
        apply(&mut self.image, Command::UnfenceBroker { node, epoch });

        let changes = self.image.partitions().iter().map(|(id, registration)| {
            let leader = registration.leader.unwrap();
            AlterPartition {
                partition: *id,
                leader,
                leader_broker_epoch: self.epoch(leader),
                leader_epoch: registration.leader_epoch,
                partition_epoch: registration.partition_epoch,
                isr: NODES.map(|node| (node, self.epoch(node))).to_vec(),
                fsync_established: true,
                tombstone_horizon: Offset::ZERO,
            }
        });
        let changes = changes.collect();
        apply(&mut self.image, Command::AlterPartitions { changes });
    }

    /// Runs a round, and returns its size unless it is empty.
    fn round(&mut self) -> Option<usize> {
        let timing = LivenessTiming::new(Duration::from_secs(3));
        self.now += timing.rebalance_interval;
        let mut out = Vec::new();
        self.rebalance
            .tick(&self.image, &timing, self.now, &mut out);
        let Action::Propose { command, .. } = out.pop()? else {
            panic!("a round must be a proposal");
        };
        let Command::ElectPreferredLeaders { partitions } = &command else {
            panic!("a round must be an election");
        };

        let size = partitions.len();
        apply(&mut self.image, command);
        self.rebalance.on_proposal_done();
        Some(size)
    }

    /// Runs rounds until one is empty. Returns the sizes of the others.
    fn rounds(&mut self) -> Vec<usize> {
        std::iter::from_fn(|| self.round()).collect()
    }
}

#[test]
fn a_broker_gets_its_half_of_10_000_partitions_back_in_nine_rounds() {
    let mut controller = Controller::new(10_000);
    controller.interrupt(NODES[0]);

    let sizes = [16, 32, 64, 128, 256, 512, 1_024, 2_048, 920];
    assert_eq!(controller.rounds(), sizes);
}

#[test]
fn rounds_start_small_again_after_an_empty_one() {
    let mut controller = Controller::new(200);
    for node in NODES {
        controller.interrupt(node);
        assert_eq!(controller.rounds(), [16, 32, 52]);
    }
}

#[test]
fn rounds_stay_small_while_a_broker_loses_what_it_gets() {
    let mut controller = Controller::new(1_000);
    for _ in 0..4 {
        controller.interrupt(NODES[0]);
        assert_eq!(controller.round(), Some(16));
    }
    assert_eq!(controller.round(), Some(32));
}
