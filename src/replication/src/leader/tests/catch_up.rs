//! A follower that returns while producers keep writing (S9).

use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Acks, Timestamp};

use crate::test_cluster::Cluster;

/// More than one message holds, so that each read returns one batch.
const VALUE_BYTES: usize = 300_000;
/// The number of batches that the follower has missed. Most of them are no longer in the leader's cache.
const MISSED: u64 = 40;

fn write(cluster: &mut Cluster, batches: u64) {
    for _ in 0..batches {
        let mut builder = BatchBuilder::new(Compression::None);
        let value = vec![7; VALUE_BYTES];
        builder.push(Timestamp::from_millis(1), None, Some(&value), &[]);
        cluster.produce_batch(1, builder.build(), Acks::All);
    }
}

/// A cluster in which node 3 has subscribed again, and waits for its first throttled read.
fn cluster_with_lagging_follower() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.kill(3);
    cluster.fence(3);
    write(&mut cluster, MISSED);
    cluster.kept_reads = Some(Vec::new());
    cluster.start(3, 2);
    cluster.run();
    assert_eq!(lag(&cluster), MISSED);
    cluster
}

fn finish_throttled_read(cluster: &mut Cluster) {
    let kept = cluster.kept_reads.replace(Vec::new()).unwrap();
    assert_eq!(kept.len(), 1);
    cluster.events.extend(kept);
    cluster.run();
}

/// The number of batches that node 3 lacks.
fn lag(cluster: &Cluster) -> u64 {
    let end = |id| cluster.replica(id).log().log_end().get();
    end(1) - end(3)
}

#[test]
fn each_throttled_read_reduces_the_lag_however_much_producers_write() {
    let mut cluster = cluster_with_lagging_follower();
    for (reads, batches) in (1..).zip([3, 0, 1, 10, 0]) {
        write(&mut cluster, batches);
        finish_throttled_read(&mut cluster);
        assert_eq!(lag(&cluster), MISSED - reads, "after {batches} batches");
    }
}

#[test]
fn only_the_end_of_a_long_stall_is_made_up_for_without_the_throttle() {
    let mut cluster = cluster_with_lagging_follower();
    let written = 130;
    write(&mut cluster, written);
    finish_throttled_read(&mut cluster);

    // The whole batches in 32 MiB.
    let kept_up = 111;
    assert_eq!(lag(&cluster), MISSED + written - kept_up - 1);
}
