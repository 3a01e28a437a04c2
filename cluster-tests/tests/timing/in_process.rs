//! How long the pure crates compute for a large cluster. No node runs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster_tests::{MachineLock, record_duration};
use quorate_balance::{BalanceTiming, BrokerLoad, DiskUse, Planner, ReplicaLoad};
use quorate_metadata::{
    BrokerMark, Command, CreateTopic, Envelope, LogId, MetadataImage, Origin, Outcome,
    RegisterBroker, Tenant,
};
use quorate_types::{
    DirectoryId, Endpoint, Incarnation, NodeId, RaftIndex, Term, Timestamp, TopicId, TopicName,
};

const GB: u64 = 1_000_000_000;
const REPLICA_BYTES: u64 = GB / 30;
const INCARNATION: Incarnation = Incarnation {
    start: 1,
    random: 1,
};

fn apply(image: &mut MetadataImage, command: Command) {
    let index = image.applied().index.get() + 1;
    let envelope = Envelope {
        origin: Origin {
            node: NodeId::new(1),
            directory: DirectoryId::from_bytes([9; 16]),
            incarnation: INCARNATION,
        },
        sequence: index,
        required_term: None,
        time: Timestamp::from_millis(0),
        commands: vec![command],
    };
    let log_id = LogId {
        term: Term::new(1),
        index: RaftIndex::new(index),
    };

    let outcome = image.apply(&envelope, log_id).outcomes.remove(0);
    assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
}

/// An image with active brokers in four racks.
fn image_with_brokers(count: u32) -> MetadataImage {
    let mut image = MetadataImage::new();
    for id in 1..=count {
        let node = NodeId::new(id);
        let directory = DirectoryId::from_bytes(u128::from(id).to_be_bytes());
        let endpoint = Endpoint {
            host: "127.0.0.1".to_owned(),
            port: 1,
        };
        let registration = RegisterBroker {
            rack: Some(format!("rack-{}", id % 4)),
            ..RegisterBroker::new(node, directory, INCARNATION, endpoint)
        };
        apply(&mut image, Command::RegisterBroker(registration));

        let epoch = image.broker(node).unwrap().epoch;
        apply(&mut image, Command::UnfenceBroker { node, epoch });
    }
    image
}

/// Creates a topic with three replicas per partition, on the first `brokers` brokers.
fn create_topic(image: &mut MetadataImage, number: u8, partitions: u32, brokers: u32) {
    let replicas = |partition: u32| {
        let ids = (0..3).map(|replica| (partition + replica) % brokers + 1);
        ids.map(NodeId::new).collect()
    };
    let topic = CreateTopic {
        name: TopicName::new(&format!("t{number}")).unwrap(),
        topic_id: TopicId::from_bytes([number; 16]),
        partitions,
        replication_factor: 3,
        seed: 0,
        config: BTreeMap::new(),
        assignment: (0..partitions).map(replicas).collect(),
        tenant: Tenant::Privileged,
    };
    apply(image, Command::CreateTopic(topic));
}

/// Gives the planner a report of each broker. All replicas have the same size and no traffic.
fn report_loads(planner: &mut Planner, image: &MetadataImage) {
    let nodes = image.brokers().keys();
    let mut loads: BTreeMap<_, _> = nodes.map(|node| (*node, BrokerLoad::default())).collect();
    for (id, registration) in image.partitions() {
        for node in &registration.isr {
            let replica = ReplicaLoad {
                bytes: REPLICA_BYTES,
                ..ReplicaLoad::default()
            };
            loads.get_mut(node).unwrap().replicas.insert(*id, replica);
        }
    }

    for (node, mut load) in loads {
        load.disk = Some(DiskUse {
            size: 100 * GB,
            free: 100 * GB - REPLICA_BYTES * load.replicas.len() as u64,
            reserve: GB,
        });
        planner.loads.add(node, load, Duration::ZERO);
    }
}

#[test]
fn a_planner_run_for_a_thousand_brokers() {
    let _machine = MachineLock::exclusive();
    let mut image = image_with_brokers(1_000);
    for number in 1..=10 {
        create_topic(&mut image, number, 10_000, 900);
    }
    let mut planner = Planner::new(BalanceTiming::default());
    for _ in 0..2 {
        report_loads(&mut planner, &image);
    }

    for draining in [0, 10] {
        for node in (1..=draining).map(NodeId::new) {
            let mark = BrokerMark::Draining;
            apply(&mut image, Command::MarkBroker { node, mark });
        }

        let began = Instant::now();
        let plan = planner.plan(&image, Duration::ZERO, Timestamp::from_millis(0));
        record_duration(&format!("{draining} brokers drain"), began.elapsed());
        assert!(!plan.changes.is_empty());
    }
}

#[test]
fn applying_the_loss_of_a_broker() {
    const RUNS: usize = 9;
    let _machine = MachineLock::exclusive();
    for partitions in [3_000, 10_000] {
        let mut original = image_with_brokers(3);
        create_topic(&mut original, 1, partitions, 3);
        let node = NodeId::new(2);
        let fence = Command::FenceBroker {
            node,
            epoch: original.broker(node).unwrap().epoch,
            cause: "by the test".to_owned(),
        };

        let mut times = Vec::new();
        for _ in 0..RUNS {
            // As in a node, the image shares its data with a copy that readers hold.
            let mut image = original.clone();
            let began = Instant::now();
            apply(&mut image, fence.clone());
            times.push(began.elapsed());
        }
        times.sort();
        record_duration(&format!("{partitions} partitions, median"), times[RUNS / 2]);
    }
}
