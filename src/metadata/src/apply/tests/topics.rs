//! Changes of topics and of the ISRs of their partitions.

use quorate_types::{BrokerEpoch, ErrorCode, Offset, PartitionEpoch, TopicId};

use crate::test_cluster::{Cluster, P0, TOPIC, code, create, node, settings};
use crate::{AlterPartition, Command, Delta, Outcome};

#[test]
fn settings_change_together_or_not_at_all() {
    let mut cluster = Cluster::of_three();
    let set = [("segment.ms", "5000"), ("min.insync.replicas", "1")];
    assert_eq!(cluster.run(settings(&set, &[])), Outcome::Done);
    let before = cluster.image.clone();
    for wrong in [
        settings(&[("segment.ms", "6000"), ("min.insync.replicas", "0")], &[]),
        settings(&[("retention.days", "1")], &[]),
        settings(&[("segment.ms", "6000")], &["min.insync"]),
        settings(&[("segment.ms", "6000")], &["segment.ms"]),
    ] {
        let refused = cluster.run(wrong.clone());
        assert_eq!(code(refused), Some(ErrorCode::InvalidConfig), "{wrong:?}");
        assert_eq!(cluster.image.topics(), before.topics());
    }
    cluster.run(settings(&[], &["segment.ms"]));
    let topic = cluster.image.topic(TOPIC).unwrap();
    assert_eq!(topic.config.len(), 1);
    assert_eq!(topic.settings.min_insync_replicas, 1);
    assert_eq!(topic.settings.segment_ms, 7 * 24 * 3_600_000);
    let delta = Delta::between(&before, &cluster.image);
    assert_eq!(delta.partitions.len(), 3, "settings affect all partitions");
    assert_eq!(
        cluster.p0().partition_epoch,
        before.partition(&P0).unwrap().partition_epoch,
        "no registration has changed"
    );
}

#[test]
fn invalid_topics_are_refused() {
    let mut cluster = Cluster::of_three();
    let other = TopicId::from_bytes([1; 16]);
    let before = cluster.image.topics().clone();
    for (command, expected) in [
        (create("t", other, 1, 1), ErrorCode::TopicAlreadyExists),
        (create("u", other, 0, 1), ErrorCode::InvalidPartitions),
        (create("u", other, 10_001, 1), ErrorCode::InvalidPartitions),
        (
            create("u", other, 1, 4),
            ErrorCode::InvalidReplicationFactor,
        ),
        (
            create("u", other, 1, 0),
            ErrorCode::InvalidReplicationFactor,
        ),
    ] {
        assert_eq!(code(cluster.run(command)), Some(expected));
    }
    assert_eq!(cluster.image.topics(), &before);
    assert_eq!(
        cluster.run(Command::DeleteTopic { topic_id: TOPIC }),
        Outcome::Done
    );
    assert!(cluster.image.partitions().is_empty());
}

#[test]
fn an_isr_change_needs_current_epochs_and_active_members() {
    let mut cluster = Cluster::of_three();
    assert_eq!(cluster.alter(&[1, 2]), Outcome::Done);
    assert_eq!(cluster.p0().isr, [node(1), node(2)]);
    assert_eq!(
        code(cluster.alter(&[2, 3])),
        Some(ErrorCode::InvalidRequest)
    );
    assert_eq!(
        code(cluster.alter(&[1, 1])),
        Some(ErrorCode::InvalidRequest)
    );
    cluster.fence(3);
    assert_eq!(
        code(cluster.alter(&[1, 2, 3])),
        Some(ErrorCode::IneligibleReplica)
    );
    let now = cluster.p0();
    let stale = AlterPartition {
        partition: P0,
        leader: node(1),
        leader_broker_epoch: cluster.epoch(1),
        leader_epoch: now.leader_epoch,
        partition_epoch: PartitionEpoch::ZERO,
        isr: vec![(node(1), cluster.epoch(1))],
        fsync_established: false,
        tombstone_horizon: Offset::ZERO,
    };
    let refused = cluster.run(Command::AlterPartition(stale.clone()));
    assert_eq!(code(refused), Some(ErrorCode::InvalidUpdateVersion));
    let old_member = AlterPartition {
        partition_epoch: now.partition_epoch,
        isr: vec![(node(1), cluster.epoch(1)), (node(2), BrokerEpoch::new(1))],
        ..stale
    };
    let refused = cluster.run(Command::AlterPartition(old_member));
    assert_eq!(code(refused), Some(ErrorCode::IneligibleReplica));
}

#[test]
fn an_isr_change_proposed_before_a_change_of_durability_is_refused() {
    let mut cluster = Cluster::of_three();
    assert!(cluster.p0().fsync_established);
    cluster.run(settings(&[("durability", "page-cache")], &[]));
    assert!(!cluster.p0().fsync_established);
    cluster.run(settings(&[("durability", "fsync")], &[]));
    let mut proposed = AlterPartition {
        partition: P0,
        leader: node(1),
        leader_broker_epoch: cluster.epoch(1),
        leader_epoch: cluster.p0().leader_epoch,
        partition_epoch: cluster.p0().partition_epoch,
        isr: (1..=3).map(|id| (node(id), cluster.epoch(id))).collect(),
        fsync_established: true,
        tombstone_horizon: Offset::ZERO,
    };
    // The durability changes twice before the proposal is applied.
    cluster.run(settings(&[("durability", "page-cache")], &[]));
    cluster.run(settings(&[("durability", "fsync")], &[]));
    let late = cluster.run(Command::AlterPartition(proposed.clone()));
    assert_eq!(code(late), Some(ErrorCode::InvalidUpdateVersion));
    assert!(!cluster.p0().fsync_established);
    proposed.partition_epoch = cluster.p0().partition_epoch;
    assert_eq!(
        cluster.run(Command::AlterPartition(proposed)),
        Outcome::Done
    );
    assert!(cluster.p0().fsync_established);
}

#[test]
fn a_longer_tombstone_retention_voids_earlier_proposals() {
    let mut cluster = Cluster::of_three();
    let partition_epoch = cluster.p0().partition_epoch;

    let longer = settings(&[("delete.retention.ms", "999999999")], &[]);
    assert_eq!(cluster.run(longer), Outcome::Done);
    assert!(cluster.p0().partition_epoch > partition_epoch);
}
