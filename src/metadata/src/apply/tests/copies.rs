//! A node starts with an older copy of its data directory, or without it (R9).

use std::sync::Arc;

use quorate_types::{ErrorCode, RaftIndex, TopicId, TopicPartition};

use crate::test_cluster::{Cluster, TOPIC, code, create, node, register, settings};
use crate::{Command, Outcome, RegisterBroker, Registration};

/// Restarts node 2. Its directory has noted that it has seen the log up to `seen`.
fn start(cluster: &mut Cluster, life: u64, seen: Option<u64>) -> Outcome {
    cluster.run(Command::RegisterBroker(RegisterBroker {
        seen_index: seen.map(RaftIndex::new),
        ..register(2, life, 2, 1)
    }))
}

#[test]
fn an_older_copy_of_a_directory_is_refused_until_it_has_a_new_id() {
    let mut cluster = Cluster::of_three();
    let first = cluster.epoch(2).get();
    start(&mut cluster, 2, Some(first));
    cluster.unfence(2);
    assert_eq!(cluster.alter(&[1, 2, 3]), Outcome::Done);
    // The copy was made before the second registration.
    let refused = start(&mut cluster, 3, Some(first));
    assert_eq!(code(refused), Some(ErrorCode::StaleBrokerEpoch));
    assert!(cluster.p0().isr.contains(&node(2)));
    cluster.fence(2);
    cluster.run(Command::RegisterBroker(register(2, 3, 12, 1)));
    let now = cluster.p0();
    assert!(!now.isr.contains(&node(2)) && !now.elr.contains(&node(2)));
}

#[test]
fn a_directory_that_has_not_noted_its_last_registration_is_no_older_copy() {
    let mut cluster = Cluster::of_three();
    let first = cluster.epoch(2).get();
    for life in 2..5 {
        // The process ends before it notes anything, so it is never unfenced.
        let registered = start(&mut cluster, life, Some(first));
        assert!(matches!(registered, Outcome::Registered { .. }), "{life}");
    }
}

#[test]
fn an_older_copy_from_the_same_registration_is_refused() {
    let mut cluster = Cluster::of_three();
    let epoch = cluster.epoch(2);
    let seen = RaftIndex::new(cluster.index);
    let noted = cluster.run(Command::ReportSeenIndex {
        node: node(2),
        epoch,
        seen_index: seen,
    });
    assert_eq!(noted, Outcome::Done);
    let refused = start(&mut cluster, 2, Some(epoch.get()));
    assert_eq!(code(refused), Some(ErrorCode::StaleBrokerEpoch));
    // The operator has chosen this copy.
    let chosen = start(&mut cluster, 2, None);
    assert!(matches!(chosen, Outcome::Registered { .. }));
}

#[test]
fn an_only_replica_leads_again_from_an_older_copy() {
    for was_older_copy in [false, true] {
        let mut cluster = Cluster::of_three();
        let other = TopicId::from_bytes([8; 16]);
        cluster.run(create("alone", other, 3, 1));
        let alone = |cluster: &Cluster| {
            let on_two = |(id, reg): (&TopicPartition, &Arc<Registration>)| {
                (id.topic_id == other && reg.has_replica(node(2))).then(|| (**reg).clone())
            };
            let found = cluster.image.partitions().iter().find_map(on_two);
            found.expect("each node has one")
        };
        cluster.fence(2);
        cluster.run(Command::RegisterBroker(RegisterBroker {
            was_older_copy,
            ..register(2, 2, 12, 1)
        }));
        cluster.unfence(2);
        let now = alone(&cluster);
        assert_eq!(now.leader, was_older_copy.then_some(node(2)));
        let unclean = now.unclean_epoch == Some(now.leader_epoch);
        assert_eq!(unclean, was_older_copy);
    }
}

/// A cluster in which node 1 had the only in-sync replica of a topic with these settings, and then started with an empty
/// directory.
fn started_without_volume(replicas: &[u32], config: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::default();
    for id in 1..=2 {
        cluster.run(Command::RegisterBroker(register(id, 1, id as u8, 1)));
        cluster.unfence(id);
    }
    let Command::CreateTopic(mut topic) = create("t", TOPIC, 1, replicas.len() as u32) else {
        unreachable!()
    };
    topic.assignment = vec![replicas.iter().copied().map(node).collect()];
    cluster.run(Command::CreateTopic(topic));
    cluster.run(settings(config, &[]));

    cluster.fence(2);
    restart_node_1(&mut cluster, register(1, 2, 11, 1));
    assert_eq!(cluster.p0().leader, None);
    cluster
}

fn restart_node_1(cluster: &mut Cluster, register: RegisterBroker) {
    cluster.fence(1);
    let outcome = cluster.run(Command::RegisterBroker(register));
    assert!(matches!(outcome, Outcome::Registered { .. }), "{outcome:?}");
    cluster.unfence(1);
}

#[test]
fn a_directory_that_was_absent_for_some_starts_leads_again_without_loss() {
    for replicas in [&[1][..], &[1, 2]] {
        let mut cluster = started_without_volume(replicas, &[]);
        restart_node_1(&mut cluster, register(1, 3, 12, 2));
        assert_eq!(cluster.p0().leader, None);

        restart_node_1(&mut cluster, register(1, 4, 1, 2));
        let partition = cluster.p0();
        assert_eq!(partition.leader, Some(node(1)));
        assert_eq!(partition.unclean_epoch, None);
        assert!(partition.incomplete.is_empty() && partition.absent.is_empty());
    }
}

#[test]
fn a_returning_directory_that_may_lack_records_is_elected_uncleanly() {
    let after_power_loss = register(1, 3, 1, 2);
    let older_copy = RegisterBroker {
        seen_index: Some(RaftIndex::ZERO),
        ..register(1, 3, 1, 1)
    };
    for register in [after_power_loss, older_copy] {
        let mut cluster = started_without_volume(&[1], &[("durability", "page-cache")]);
        restart_node_1(&mut cluster, register);

        let partition = cluster.p0();
        assert_eq!(partition.leader, Some(node(1)));
        assert_eq!(partition.unclean_epoch, Some(partition.leader_epoch));
    }
}

#[test]
fn an_absent_directory_is_forgotten_once_another_replica_has_led() {
    let mut cluster = started_without_volume(&[1, 2], &[]);
    cluster.unfence(2);
    assert_eq!(cluster.p0().leader, Some(node(2)));
    cluster.fence(2);

    restart_node_1(&mut cluster, register(1, 3, 1, 1));
    let partition = cluster.p0();
    assert_eq!(
        (partition.leader, partition.incomplete),
        (None, vec![node(1)])
    );
}
