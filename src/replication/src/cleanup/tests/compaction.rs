//! What replicas of a compacted topic lack after an unclean election, and how they come to the same values again (R20).

use std::time::Duration;

use quorate_log::LogOptions;
use quorate_metadata::Command;
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Acks, Offset, Timestamp};

use crate::Timing;
use crate::test_cluster::{Cluster, ID, node};

/// Three replicas of a compacted topic. Each record gets a segment of its own.
pub(crate) fn compacted(timing: Timing) -> Cluster {
    let mut cluster = Cluster::with(timing);
    for (name, value) in [
        ("unclean.leader.election.enable", "true"),
        ("min.insync.replicas", "1"),
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0"),
        ("delete.retention.ms", "0"),
    ] {
        cluster.set_topic(name, value);
    }
    for id in 1..=3 {
        split_segments(&mut cluster, id);
    }
    cluster
}

fn split_segments(cluster: &mut Cluster, id: u32) {
    let replica = cluster.node_mut(id).replica.as_mut().unwrap();
    replica.set_log_options(LogOptions {
        segment_bytes: 1,
        ..LogOptions::default()
    });
}

/// Writes a value, or a tombstone.
pub(crate) fn write(cluster: &mut Cluster, key: &str, value: Option<&str>) {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(
        Timestamp::from_millis(1),
        Some(key.as_bytes()),
        value.map(str::as_bytes),
        &[],
    );
    let leader = cluster.leader();
    cluster.produce_batch(leader, builder.build(), Acks::All);
}

pub(crate) fn end(cluster: &mut Cluster, id: u32) {
    cluster.kill(id);
    cluster.fence(id);
}

pub(crate) fn restart(cluster: &mut Cluster, id: u32) {
    cluster.start(id, 2);
    split_segments(cluster, id);
    cluster.pass(Duration::from_secs(2));
}

#[test]
fn a_log_that_has_lost_replacements_starts_over() {
    let mut cluster = compacted(Timing::default());
    write(&mut cluster, "key", Some("old"));
    end(&mut cluster, 3);
    write(&mut cluster, "key", Some("new"));
    write(&mut cluster, "key", Some("last"));
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.values(1), ["new", "last"], "it is compacted");
    end(&mut cluster, 2);
    end(&mut cluster, 1);
    for id in [3, 1, 2] {
        restart(&mut cluster, id);
    }
    for id in 1..=3 {
        assert_eq!(cluster.values(id), ["old"], "node {id}");
    }
}

/// The third replica was elected while it copied a compacted log, and lacks the key whose last value it did not get.
pub(crate) fn half_copied() -> Cluster {
    let mut cluster = compacted(Timing {
        window_bytes: 1,
        push_bytes: 1,
        ..Timing::default()
    });
    end(&mut cluster, 3);
    write(&mut cluster, "key", Some("old"));
    write(&mut cluster, "other", Some("1"));
    end(&mut cluster, 2);
    for value in ["new", "newer", "last"] {
        write(&mut cluster, "key", Some(value));
    }
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.values(1), ["1", "newer", "last"]);
    // The leader sends one batch at a time, and gets no ack.
    cluster.kept_acks = Some(Vec::new());
    cluster.start(3, 2);
    cluster.run();
    assert!(cluster.replica(3).log().log_end() < Offset::new(3));
    cluster.kept_acks = None;
    end(&mut cluster, 1);
    assert_eq!(cluster.leader(), 3);
    cluster
}

#[test]
fn a_leader_that_had_copied_half_a_compacted_log_lets_others_start_over() {
    let mut cluster = half_copied();
    restart(&mut cluster, 2);
    assert_eq!(cluster.values(2), cluster.values(3));
    assert_eq!(cluster.isr(), [2, 3]);
}

#[test]
fn a_replica_that_missed_a_removed_tombstone_starts_over() {
    let mut cluster = compacted(Timing::default());
    write(&mut cluster, "key", Some("deleted"));
    end(&mut cluster, 3);
    write(&mut cluster, "key", None);
    for value in ["1", "2", "3"] {
        write(&mut cluster, "other", Some(value));
    }
    cluster.pass(Duration::from_secs(2));
    let has_horizon = |cluster: &Cluster| cluster.partition().tombstone_horizon > Offset::new(1);
    assert!(has_horizon(&cluster));
    // So that no leader finds that horizon by waiting.
    cluster.set_topic("delete.retention.ms", "86400000");
    end(&mut cluster, 1);
    end(&mut cluster, 2);
    restart(&mut cluster, 1);
    assert!(cluster.unclean_epoch().is_some());
    assert!(has_horizon(&cluster));
    restart(&mut cluster, 3);
    assert_eq!(cluster.values(3), cluster.values(1));
    assert_eq!(cluster.isr(), [1, 3]);
}

#[test]
fn the_horizon_does_not_apply_to_a_follower_with_another_history() {
    let mut cluster = compacted(Timing::default());
    cluster.set_topic("cleanup.policy", "delete");
    cluster.set_topic("retention.ms", "-1");
    end(&mut cluster, 1);
    end(&mut cluster, 2);
    for value in ["a", "b", "c"] {
        write(&mut cluster, "key", Some(value));
    }
    cluster.pass(Duration::from_secs(2));
    end(&mut cluster, 3);

    restart(&mut cluster, 1);
    cluster.set_topic("cleanup.policy", "compact");
    write(&mut cluster, "key", None);
    for value in ["1", "2", "3"] {
        write(&mut cluster, "other", Some(value));
    }
    cluster.pass(Duration::from_secs(2));
    assert!(cluster.partition().tombstone_horizon >= Offset::new(2));
    cluster.set_topic("cleanup.policy", "delete");

    cluster.cut_off.insert(node(3));
    restart(&mut cluster, 3);
    assert_eq!(cluster.values(3), ["a", "b", "c"]);
}

#[test]
fn in_sync_replicas_stay_so_when_the_leader_changes_after_an_unclean_election() {
    let mut cluster = half_copied();
    for id in [1, 2] {
        restart(&mut cluster, id);
    }
    assert_eq!(cluster.isr(), [1, 2, 3]);
    let partitions = vec![ID];
    cluster.apply(Command::ElectPreferredLeaders { partitions });
    cluster.pass(Duration::from_secs(30));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    write(&mut cluster, "key", Some("first"));
    assert_eq!(cluster.values(2).last().unwrap(), "first");
}
