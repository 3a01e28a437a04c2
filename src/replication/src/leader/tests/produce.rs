//! When the leader appends a batch, and when it answers (R3).

use std::time::Duration;

use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Acks, Offset, Timestamp};

use crate::test_cluster::{Cluster, WALL, node};
use crate::{Action, ProduceError, Timing};

#[test]
fn an_acknowledged_record_is_on_the_disk_of_every_replica() {
    let mut cluster = Cluster::new();
    for mark in 0..5 {
        let request = cluster.produce(1, mark, Acks::All, None);
        assert_eq!(cluster.offset(request), mark);
        let produced = cluster.answers[&request].clone().unwrap();
        assert_eq!((produced.replicas, produced.fsynced), (3, 3));
    }
    cluster.pass(Duration::from_millis(200));
    for id in 1..=3 {
        assert_eq!(cluster.values(id), ["0", "1", "2", "3", "4"]);
        assert_eq!(cluster.replica(id).log().high_watermark(), Offset::new(5));
        assert_eq!(cluster.replica(id).log().flushed_end(), Offset::new(5));
    }
}

#[test]
fn nothing_is_acknowledged_before_every_in_sync_replica_has_flushed() {
    let timing = Timing::default();
    let mut cluster = Cluster::with(Timing {
        slow_flush: timing.replica_lag_time_max,
        ..timing
    });
    cluster.node_mut(3).flushes = false;
    let request = cluster.produce(1, 0, Acks::All, None);
    assert!(!cluster.answers.contains_key(&request));
    assert_eq!(cluster.replica(3).log().log_end(), Offset::new(1));
    cluster.pass(Duration::from_millis(1_100));
    assert_eq!(cluster.answers[&request], Err(ProduceError::TimedOut));
    // The flush hangs for longer than the allowed lag. The follower leaves the ISR, and the others
    // continue.
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.isr(), [1, 2]);
    let request = cluster.produce(1, 1, Acks::All, None);
    assert_eq!(cluster.offset(request), 1);
}

#[test]
fn too_few_in_sync_replicas_refuse_before_anything_is_appended() {
    let mut cluster = Cluster::new();
    for id in [2, 3] {
        cluster.kill(id);
        cluster.fence(id);
    }
    let request = cluster.produce(1, 0, Acks::All, None);
    let refused = ProduceError::NotEnoughReplicas {
        isr: 1,
        required: 2,
    };
    assert_eq!(cluster.answers[&request], Err(refused));
    assert_eq!(cluster.replica(1).log().log_end(), Offset::ZERO);
    // An acks=1 batch is appended but not visible: the high watermark waits for the minimum ISR.
    let request = cluster.produce(1, 1, Acks::Leader, None);
    assert_eq!(cluster.offset(request), 0);
    assert_eq!(cluster.replica(1).log().high_watermark(), Offset::ZERO);
    cluster.start(2, 2);
    cluster.run();
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.isr(), [1, 2]);
    assert_eq!(cluster.replica(1).log().high_watermark(), Offset::new(1));
}

#[test]
fn the_only_in_sync_replica_answers_acks_1_when_the_record_is_readable() {
    let mut cluster = Cluster::new();
    cluster.set_topic("min.insync.replicas", "1");
    for id in [2, 3] {
        cluster.kill(id);
        cluster.fence(id);
    }
    let flushed = cluster.produce(1, 0, Acks::Leader, None);
    assert_eq!(cluster.answers[&flushed].clone().unwrap().fsynced, 1);
    assert_eq!(cluster.replica(1).log().high_watermark(), Offset::new(1));

    cluster.node_mut(1).flushes = false;
    let unflushed = cluster.produce(1, 1, Acks::Leader, None);
    assert!(!cluster.answers.contains_key(&unflushed));
    assert_eq!(cluster.replica(1).log().high_watermark(), Offset::new(1));
    cluster.pass(Duration::from_millis(1_100));
    assert_eq!(cluster.answers[&unflushed], Err(ProduceError::TimedOut));

    let abandoned = cluster.produce(1, 2, Acks::Leader, None);
    cluster.fence(1);
    assert_eq!(
        cluster.answers[&abandoned],
        Err(ProduceError::LeadershipLost)
    );
}

#[test]
fn without_controller_contact_only_acks_all_is_accepted() {
    let mut cluster = Cluster::new();
    cluster.controller_silent = true;
    cluster.pass(Duration::from_secs(4));
    for acks in [Acks::Leader, Acks::None] {
        let request = cluster.produce(1, 0, acks, None);
        assert_eq!(
            cluster.answers[&request],
            Err(ProduceError::ControllerSilent)
        );
    }
    let request = cluster.produce(1, 1, Acks::All, None);
    assert_eq!(cluster.offset(request), 0);
}

#[test]
fn a_leader_without_controller_and_followers_refuses_writes_at_once() {
    let mut cluster = Cluster::new();
    cluster.kill(2);
    cluster.kill(3);
    let request = cluster.produce(1, 0, Acks::All, None);
    assert!(!cluster.answers.contains_key(&request), "it waits");
    cluster.controller_silent = true;
    cluster.pass(Duration::from_secs(4));
    let request = cluster.produce(1, 1, Acks::All, None);
    let refused = ProduceError::CutOff { member: node(2) };
    assert_eq!(cluster.answers[&request], Err(refused));
    assert_eq!(cluster.replica(1).log().log_end(), Offset::new(1));
}

#[test]
fn a_waiting_produce_never_succeeds_when_the_leadership_ends() {
    let mut cluster = Cluster::new();
    for id in [2, 3] {
        cluster.node_mut(id).paused = true;
    }
    let request = cluster.produce(1, 0, Acks::All, None);
    cluster.fence(1);
    assert_eq!(cluster.answers[&request], Err(ProduceError::LeadershipLost));
    let late = cluster.produce(1, 1, Acks::All, None);
    assert_eq!(cluster.answers[&late], Err(ProduceError::NotLeader));
}

#[test]
fn waiting_requests_are_answered_when_the_replica_is_removed() {
    let mut cluster = Cluster::new();
    for id in [2, 3] {
        cluster.node_mut(id).paused = true;
    }
    let request = cluster.produce(1, 0, Acks::All, None);
    let mut out = Vec::new();
    let replica = cluster.node_mut(1).replica.as_mut();
    replica.unwrap().abandon(&mut out);
    assert!(out.iter().any(|action| matches!(
        action,
        Action::Answer { id, result: Err(ProduceError::LeadershipLost) } if id.0 == request
    )));
}

#[test]
fn a_record_from_the_far_future_is_refused_unless_the_leader_sets_the_time() {
    const HOUR: i64 = 3_600_000;
    let mut cluster = Cluster::new();
    let produce = |cluster: &mut Cluster, times: &[i64]| {
        let mut builder = BatchBuilder::new(Compression::None);
        for time in times {
            builder.push(Timestamp::from_millis(*time), None, Some(b"v"), &[]);
        }
        let request = cluster.produce_batch(1, builder.build(), Acks::All);
        cluster.answers[&request].clone().map(drop)
    };
    let now = WALL.millis();
    assert_eq!(produce(&mut cluster, &[now + HOUR]), Ok(()));
    for times in [&[now + HOUR + 1][..], &[i64::MAX], &[1, now + 2 * HOUR, 2]] {
        let refused = produce(&mut cluster, times);
        assert!(
            matches!(refused, Err(ProduceError::InvalidTimestamp { .. })),
            "{times:?}: {refused:?}"
        );
    }
    // The leader's clock may be behind those of the others.
    cluster.wall = Timestamp::from_millis(now - 240 * HOUR);
    assert_eq!(produce(&mut cluster, &[now + HOUR]), Ok(()));
    assert!(produce(&mut cluster, &[now + HOUR + 1]).is_err());
    let mut set = |key: &str, value: &str| {
        cluster.set_topic(key, value);
        produce(&mut cluster, &[now + 2 * HOUR])
    };
    assert_eq!(set("message.timestamp.after.max.ms", "7200000"), Ok(()));
    assert!(set("message.timestamp.after.max.ms", "0").is_err());
    assert_eq!(set("message.timestamp.type", "LogAppendTime"), Ok(()));
}

/// What a single write leaves to do is done without another one.
#[test]
fn a_page_cache_topic_is_flushed_soon_after_its_last_write() {
    let mut cluster = Cluster::new();
    cluster.set_topic("durability", "page-cache");
    cluster.pass(Duration::from_millis(100));
    for mark in 0..3 {
        let request = cluster.produce(1, mark, Acks::All, None);
        assert_eq!(cluster.offset(request), mark);
    }
    let flushed = |cluster: &Cluster, id| cluster.replica(id).log().flushed_end().get();
    assert!((1..=3).all(|id| flushed(&cluster, id) < 3));
    cluster.pass(Duration::from_millis(100));
    for id in 1..=3 {
        assert_eq!(flushed(&cluster, id), 3);
        assert_eq!(cluster.replica(id).log().high_watermark(), Offset::new(3));
    }
}
