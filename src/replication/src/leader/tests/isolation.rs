//! A leader that its followers cannot reach, while all nodes reach the quorum (R6).

use std::time::Duration;

use quorate_types::Acks;

use crate::test_cluster::{Cluster, node};

/// A follower is out of sync after 10 s.
const OUT_OF_SYNC: Duration = Duration::from_secs(11);

/// A cluster with `min.insync.replicas` = 2.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.set_topic("min.insync.replicas", "2");
    cluster
}

#[test]
fn an_isolated_leader_resigns_and_writes_continue() {
    let mut cluster = cluster();
    cluster.produce(1, 0, Acks::All, None);
    cluster.cut_off.insert(node(1));
    cluster.pass(OUT_OF_SYNC);
    assert_eq!((cluster.leader(), cluster.isr()), (2, vec![2, 3]));
    let request = cluster.produce(2, 1, Acks::All, None);
    assert_eq!(cluster.offset(request), 1);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(5));
    assert_eq!((cluster.leader(), cluster.isr()), (2, vec![1, 2, 3]));
}

#[test]
fn an_isolated_leader_stays_if_too_few_others_are_alive() {
    let mut cluster = cluster();
    cluster.kill(3);
    cluster.fence(3);
    cluster.cut_off.insert(node(1));
    let before = cluster.leader_epoch();
    cluster.pass(3 * OUT_OF_SYNC);
    assert_eq!((cluster.leader(), cluster.leader_epoch()), (1, before));
}

#[test]
fn the_leadership_seldom_moves_if_all_replicas_are_isolated() {
    let mut cluster = cluster();
    cluster.cut_off.extend([1, 2, 3].map(node));
    let before = cluster.leader_epoch();
    cluster.pass(30 * OUT_OF_SYNC);
    let moves = cluster.leader_epoch() - before;
    assert!((3..15).contains(&moves), "{moves} in 330 s");
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.isr(), [1, 2, 3]);
}
