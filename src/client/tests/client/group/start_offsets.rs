//! Where a member starts to read its partitions.

use quorate_types::Offset;

use super::*;
use crate::fake::EPOCH;

#[tokio::test]
async fn members_start_at_the_committed_offsets() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0, 1, 2]);
    cluster.group.change(|state| {
        state.offsets.insert(1, (4, 0));
    });
    cluster.log.append(1, 9);
    let options = GroupOptions {
        start: StartPosition::Latest,
        ..cluster.options()
    };
    let mut consumer = cluster.join(options);
    assert_eq!(assigned(&mut consumer).await, [(0, 0), (1, 4), (2, 0)]);
    let read = records(&mut consumer).await;
    assert_eq!((read.partition.get(), read.next.get()), (1, 9));
    consumer.commit().await.unwrap();
    let calls = cluster.group.calls();
    let Some(Call::Commit { offsets, .. }) = calls.last() else {
        panic!("{calls:?}");
    };
    // The start offset is committed, too, so that the next member does not start later.
    assert_eq!(
        offsets[..],
        [(0, 0, None), (1, 9, Some(EPOCH)), (2, 0, None)]
    );
}

#[tokio::test]
async fn committed_offsets_come_in_pages() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0, 1, 2]);
    cluster.group.change(|state| {
        state.offsets = [(0, (1, 0)), (1, (4, 0)), (2, (7, 0))].into();
    });
    let mut consumer = cluster.join(cluster.options());
    assert_eq!(assigned(&mut consumer).await, [(0, 1), (1, 4), (2, 7)]);
    let answer = client_of(cluster.ports[0]).committed_offsets("g").await;
    let all = answer.unwrap().into_iter();
    assert_eq!(all.map(|at| at.offset).collect::<Vec<_>>(), [1, 4, 7]);
}

#[tokio::test]
async fn a_start_offset_outside_the_log_moves_to_its_nearer_end() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0, 1]);
    cluster.log.append(0, 2);
    cluster.log.append(1, 30);
    let mut consumer = cluster.join(GroupOptions {
        start: StartPosition::Offset(Offset::new(9)),
        ..cluster.options()
    });
    assert_eq!(assigned(&mut consumer).await, [(0, 2), (1, 9)]);
}

#[tokio::test]
async fn a_partition_whose_leader_is_silent_does_not_delay_the_others() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0, 1]);
    cluster.log.append(0, 2);
    cluster.log.append(1, 3);
    cluster.log.set_silent(Some(1));
    let mut consumer = cluster.join(cluster.options());
    assert_eq!(assigned(&mut consumer).await, [(0, 0)]);
    assert_eq!(records(&mut consumer).await.next.get(), 2);
    cluster.log.set_silent(None);
    assert_eq!(assigned(&mut consumer).await, [(1, 0)]);
    let read = records(&mut consumer).await;
    assert_eq!((read.partition.get(), read.next.get()), (1, 3));
}

#[tokio::test]
async fn starting_at_the_end_still_reads_all_of_a_topic_that_is_newer_than_the_subscription() {
    for (is_new_topic, start) in [(true, 0), (false, 5)] {
        let cluster = cluster(1, LONG, LONG * 10).await;
        cluster
            .group
            .change(|state| state.is_new_topic = is_new_topic);
        cluster.group.assign([0]);
        cluster.log.append(0, 5);
        let mut consumer = cluster.join(GroupOptions {
            start: StartPosition::Latest,
            ..cluster.options()
        });
        assert_eq!(assigned(&mut consumer).await, [(0, start)]);
    }
}
