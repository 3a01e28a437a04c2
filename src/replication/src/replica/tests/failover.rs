//! Leaders that fail or restart, and followers that fall silent (R1, R4, R5).

use std::time::Duration;

use quorate_types::{Acks, Offset};

use crate::Timing;
use crate::test_cluster::{Cluster, node, stream};
use crate::{Event, ProduceError, Status};

#[test]
fn a_failover_keeps_acknowledged_records_and_truncates_the_others() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 0, Acks::All, None);
    // Only the leader receives this batch.
    for id in [2, 3] {
        cluster.node_mut(id).paused = true;
    }
    let lost = cluster.produce(1, 100, Acks::All, None);
    cluster.kill(1);
    for id in [2, 3] {
        cluster.node_mut(id).paused = false;
    }
    cluster
        .events
        .retain(|(_, event)| !matches!(event, Event::FromLeader { .. }));
    cluster.fence(1);
    assert_eq!(cluster.leader(), 2);
    let kept = cluster.produce(2, 1, Acks::All, None);
    assert_eq!(cluster.offset(kept), 1);
    assert!(!cluster.answers.contains_key(&lost));
    cluster.start(1, 2);
    cluster.run();
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    for id in 1..=3 {
        assert_eq!(cluster.values(id), ["0", "1"]);
    }
}

#[test]
fn a_restarted_leader_leads_only_at_a_new_epoch() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 0, Acks::All, None);
    for id in [2, 3] {
        cluster.kill(id);
        cluster.fence(id);
    }
    let before = cluster.leader_epoch();
    cluster.kill(1);
    cluster.start(1, 2);
    cluster.run();
    match cluster.replica(1).status() {
        Status::Leader { epoch, .. } => assert!(epoch.get() > before),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_silent_follower_leaves_the_isr_and_returns() {
    let mut cluster = Cluster::new();
    cluster.node_mut(3).paused = true;
    let request = cluster.produce(1, 0, Acks::All, None);
    cluster.pass(Duration::from_secs(11));
    assert_eq!(cluster.isr(), [1, 2]);
    assert_eq!(cluster.answers[&request], Err(ProduceError::TimedOut));
    cluster.node_mut(3).paused = false;
    cluster.run();
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    assert_eq!(cluster.values(3), ["0"]);
}

#[test]
fn a_leader_watches_for_the_return_of_a_follower_only_while_its_silence_is_short() {
    let timing = Timing {
        replica_lag_time_max: Duration::from_millis(1_200),
        ..Timing::default()
    };
    let has_early_deadline = |cluster: &Cluster| {
        let deadline = cluster.replica(1).next_deadline();
        deadline.is_some_and(|at| at <= cluster.now + timing.heartbeat_interval)
    };
    let mut cluster = Cluster::with(timing);
    cluster.pass(Duration::from_secs(1));

    cluster.node_mut(3).paused = true;
    cluster.pass(Duration::from_millis(1_400));
    assert_eq!(cluster.isr(), [1, 2]);
    assert!(has_early_deadline(&cluster));

    cluster.pass(Duration::from_secs(2));
    assert!(!has_early_deadline(&cluster));
}

#[test]
fn an_ack_of_an_old_subscription_is_ignored() {
    let mut cluster = Cluster::new();
    cluster.kept_acks = Some(Vec::new());
    cluster.produce(1, 0, Acks::Leader, None);
    let old = cluster.kept_acks.take().unwrap();
    assert!(!old.is_empty());
    // Both followers lose their subscriptions. The earlier acks must not advance the high watermark.
    for id in [2, 3] {
        let stream = stream(node(id), node(1));
        cluster.step(node(1), Event::FollowerStreamClosed { stream });
    }
    for (to, event) in old {
        cluster.step(to, event);
    }
    assert_eq!(cluster.replica(1).log().high_watermark(), Offset::ZERO);
}
