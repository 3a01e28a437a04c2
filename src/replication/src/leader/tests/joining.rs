//! A follower that is slower than the members of the ISR joins it while producers keep writing (R2).

use std::time::Duration;

use quorate_types::{Acks, NodeId};

use crate::Event;
use crate::test_cluster::{Cluster, node};

type KeptAcks = Vec<(NodeId, Event)>;

/// A cluster in which node 3 has returned, and has not acknowledged anything yet.
fn cluster_with_returned_follower() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.kill(3);
    cluster.fence(3);
    cluster.produce(1, 0, Acks::All, None);
    cluster.kept_acks = Some(Vec::new());
    cluster.start(3, 2);
    cluster.run();
    cluster
}

/// Writes a record, and delivers the acks of node 2. Returns the request and the acks that node 3 has sent.
fn write(cluster: &mut Cluster) -> (u64, KeptAcks) {
    let request = cluster.produce(1, 0, Acks::All, None);
    let acks = cluster.kept_acks.replace(Vec::new()).unwrap();
    let (late, prompt) = acks
        .into_iter()
        .partition(|(_, ack)| matches!(ack, Event::FromFollower { from, .. } if *from == node(3)));
    deliver(cluster, prompt);
    (request, late)
}

fn deliver(cluster: &mut Cluster, acks: KeptAcks) {
    cluster.events.extend(acks);
    cluster.run();
}

/// Writes `rounds` records, `interval` apart. Each ack of node 3 arrives after the next write. Returns the requests that
/// were not answered at once.
fn write_ahead_of_follower(cluster: &mut Cluster, rounds: u32, interval: Duration) -> Vec<u64> {
    let mut delayed_requests = Vec::new();
    let (_, mut previous_acks) = write(cluster);
    for _ in 0..rounds {
        cluster.pass(interval);
        let (request, acks) = write(cluster);
        if !cluster.answers.contains_key(&request) {
            delayed_requests.push(request);
        }
        deliver(cluster, std::mem::replace(&mut previous_acks, acks));
    }
    delayed_requests
}

#[test]
fn a_follower_that_is_always_one_write_behind_joins() {
    let mut cluster = cluster_with_returned_follower();
    write_ahead_of_follower(&mut cluster, 3, Duration::ZERO);
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

#[test]
fn writes_do_not_wait_for_a_follower_that_is_seconds_behind() {
    let mut cluster = cluster_with_returned_follower();
    let delayed_requests = write_ahead_of_follower(&mut cluster, 4, Duration::from_secs(2));
    assert!(delayed_requests.is_empty(), "{delayed_requests:?}");
    assert_eq!(cluster.isr(), [1, 2]);
}

#[test]
fn writes_wait_at_most_half_a_second_for_a_follower_that_stops_acknowledging() {
    let mut cluster = cluster_with_returned_follower();
    write_ahead_of_follower(&mut cluster, 1, Duration::ZERO);

    let (request, _lost_acks) = write(&mut cluster);
    cluster.pass(Duration::from_millis(450));
    assert!(!cluster.answers.contains_key(&request));
    cluster.pass(Duration::from_millis(50));
    assert_eq!(cluster.offset(request), 3);
    assert_eq!(cluster.isr(), [1, 2]);
}
