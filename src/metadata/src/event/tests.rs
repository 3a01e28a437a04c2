//! The image keeps the latest events of each partition, topic and broker, with their causes.

use quorate_types::{DirectoryId, NodeId};

use crate::event::history::MAX_EVENTS;
use crate::test_cluster::{Cluster, P0, TOPIC, create, node, register, settings};
use crate::{Command, DamagedReplica, MetadataImage, Outcome};

fn history(image: &MetadataImage) -> Vec<String> {
    let events = image.partition_history(&P0);
    let texts = events
        .iter()
        .map(|event| format!("{event} ({})", event.cause));
    texts.collect()
}

fn fence(cluster: &mut Cluster, id: u32, why: &str) {
    let (node, epoch) = (node(id), cluster.epoch(id));
    let cause = why.to_owned();
    let fenced = cluster.run(Command::FenceBroker { node, epoch, cause });
    assert_eq!(fenced, Outcome::Done);
}

fn last(cluster: &Cluster) -> String {
    history(&cluster.image).pop().unwrap()
}

#[test]
fn events_name_their_causes() {
    let mut cluster = Cluster::of_three();
    fence(&mut cluster, 1, "no heartbeat for 3012 ms");
    assert_eq!(
        history(&cluster.image),
        [
            "topic t created with 3 partitions (on request)",
            "t-0: node 1 leads at epoch 0, in sync: 1,2,3 (the topic was created)",
            "t-0: node 2 leads at epoch 1, in sync: 2,3 (node 1 was fenced: no heartbeat for 3012 ms)",
        ]
    );
    // Node 2 restarts after a clean shutdown, node 3 without one.
    let mut again = register(2, 2, 2, 1);
    again.clean_epoch = Some(cluster.epoch(2));
    cluster.run(Command::RegisterBroker(again));
    assert_eq!(
        last(&cluster),
        "t-0: node 3 leads at epoch 2, in sync: 3 (node 2 restarted after a clean shutdown)"
    );
    cluster.run(Command::RegisterBroker(register(3, 2, 3, 8)));
    assert_eq!(
        last(&cluster),
        "t-0: no leader at epoch 3, in sync: 3 (node 3 restarted without a clean shutdown, following a reboot)"
    );
    cluster.unfence(3);
    assert_eq!(
        last(&cluster),
        "t-0: node 3 leads at epoch 4, in sync: 3 (node 3 is back with all acknowledged records)"
    );
    cluster.unfence(2);
    cluster.alter(&[2, 3]);
    assert_eq!(last(&cluster), "t-0: in sync: 2,3 (node 2 caught up)");
    cluster.run(Command::ElectPreferredLeaders {
        partitions: vec![P0],
    });
    cluster.alter(&[3]);
    assert_eq!(last(&cluster), "t-0: in sync: 3 (node 2 fell behind)");
    let events = cluster.image.broker_history(node(3));
    let brokers: Vec<_> = events.iter().map(|event| event.cause.as_str()).collect();
    assert_eq!(
        brokers,
        [
            "the node started for the first time",
            "ready and reachable",
            "node 3 restarted without a clean shutdown, following a reboot",
            "ready and reachable"
        ]
    );
}

#[test]
fn damage_events_say_what_was_found() {
    let mut cluster = Cluster::of_three();
    let broker_epoch = cluster.epoch(1);
    cluster.run(Command::ReportReplicaDamaged {
        partition: P0,
        node: node(1),
        broker_epoch,
        description: "a checksum does not fit".to_owned(),
        previous_end: None,
    });
    let history = history(&cluster.image);
    assert_eq!(
        history[history.len() - 2..],
        [
            "t-0: the replica on node 1 is damaged (a checksum does not fit)",
            "t-0: node 2 leads at epoch 1, in sync: 2,3 (the replica on node 1 is damaged: a \
             checksum does not fit)",
        ]
    );
    // Recovery reports damage, too, even though the replica has left the ISR.
    let mut again = register(1, 2, 1, 1);
    let damaged = |found: &str| DamagedReplica {
        partition: P0,
        previous_end: None,
        is_missing: false,
        description: found.to_owned(),
    };
    again.damaged = vec![damaged("it ended before its checkpoint")];
    cluster.run(Command::RegisterBroker(again.clone()));
    assert!(last(&cluster).ends_with("damaged (it ended before its checkpoint)"));
    // The proposer does not say what it found.
    again.incarnation.start += 1;
    again.damaged = vec![damaged("")];
    cluster.run(Command::RegisterBroker(again.clone()));
    assert!(last(&cluster).ends_with("damaged (its disk failed or lost data)"));
    again.incarnation.start += 1;
    again.damaged.clear();
    again.directory = DirectoryId::from_bytes([9; 16]);
    // Another directory is refused until the old session has ended.
    cluster.fence(1);
    cluster.run(Command::RegisterBroker(again));
    let broker = cluster.image.broker_history(NodeId::new(1));
    assert!(
        broker
            .last()
            .unwrap()
            .cause
            .contains("a different data directory")
    );
}

#[test]
fn a_history_is_bounded_and_survives_a_snapshot() {
    let mut cluster = Cluster::of_three();
    for round in 0..2 * MAX_EVENTS {
        let value = format!("{}", 60_000 + round);
        cluster.run(settings(&[("segment.ms", &value)], &[]));
        cluster.alter(&[1]);
        cluster.alter(&[1, 2, 3]);
    }
    for _ in 0..MAX_EVENTS {
        fence(&mut cluster, 3, &"ä".repeat(1_000));
        cluster.unfence(3);
    }
    let events = cluster.image.partition_history(&P0);
    assert_eq!(
        events.len(),
        2 * MAX_EVENTS,
        "its own and those of its topic"
    );
    assert!(events.is_sorted_by_key(|event| event.index));
    assert_eq!(cluster.image.broker_history(node(3)).len(), MAX_EVENTS);
    let longest = cluster.image.broker_history(node(3));
    assert!(longest.iter().all(|event| event.cause.len() <= 240));
    let again = MetadataImage::decode(&cluster.image.encode()).unwrap();
    assert_eq!(again, cluster.image);
    assert_eq!(again.partition_history(&P0), events);
    assert_eq!(again.encode(), cluster.image.encode());
}

#[test]
fn a_deleted_topic_has_no_history() {
    let mut cluster = Cluster::of_three();
    cluster.run(Command::DeleteTopic { topic_id: TOPIC });
    assert!(cluster.image.partition_history(&P0).is_empty());
    let other = quorate_types::TopicId::from_bytes([8; 16]);
    cluster.run(create("t", other, 1, 3));
    assert!(cluster.image.partition_history(&P0).is_empty());
    let id = quorate_types::TopicPartition::new(other, quorate_types::PartitionId::ZERO);
    assert_eq!(cluster.image.partition_history(&id).len(), 2);
    let stored: serde_json::Value = serde_json::from_slice(&cluster.image.encode()[1..]).unwrap();
    let history = &stored["image"]["history"];
    for kind in ["topics", "partitions"] {
        assert_eq!(history[kind].as_array().unwrap().len(), 1, "{kind}");
    }
}

#[test]
fn a_broker_that_was_stopped_in_order_is_known_until_it_serves_again() {
    let mut cluster = Cluster::of_three();
    fence(&mut cluster, 1, "no heartbeat for 3012 ms");
    let (node, epoch) = (node(2), cluster.epoch(2));
    cluster.run(Command::BeginControlledShutdown { node, epoch });
    fence(&mut cluster, 2, "no heartbeat for 3012 ms");
    let stopped =
        |cluster: &Cluster| [1, 2, 3].map(|id| cluster.image.stopped_at(NodeId::new(id)).is_some());
    assert_eq!(stopped(&cluster), [false, true, false]);
    cluster.run(Command::RegisterBroker(register(2, 2, 2, 1)));
    assert_eq!(stopped(&cluster), [false, true, false]);
    cluster.unfence(2);
    assert_eq!(stopped(&cluster), [false; 3]);
}
