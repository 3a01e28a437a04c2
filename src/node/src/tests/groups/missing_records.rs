//! Groups whose next record is not in the log any more.

use std::collections::BTreeSet;

use quorate_client::{
    Client, ClientOptions, GroupEvent, GroupOptions, OffsetToCommit, StartPosition,
};
use quorate_proto::v1;
use quorate_types::{Endpoint, Offset, PartitionId};
use tokio::time::timeout;

use crate::tests::groups::subscribe::{Subscribed, join};
use crate::tests::groups::{describe, short_timeouts};
use crate::tests::{DEADLINE, create_of, eventually, plan, produce, start_with, stop};

/// The group has read one record of partition 0, whose first three are deleted then. In partition 1, it has committed
/// an offset above the end.
async fn leave_for_long(at: &Endpoint, client: &Client) {
    eventually("a topic", || create_of(at, 2, 1)).await;
    for partition in [0, 0, 0, 0, 0, 1, 1] {
        eventually("a record", || produce(at, partition, "a")).await;
    }
    let [first, second] = [0, 1].map(PartitionId::new);
    let commit = |partition, offset| OffsetToCommit::new("t", partition, Offset::new(offset));
    let committed = [commit(first, 1), commit(second, 99)];
    client.alter_offsets("g", &committed).await.unwrap();
    let deleted = client.delete_records("t", first, Some(Offset::new(3)));
    assert_eq!(deleted.await.unwrap(), 3);
    let described = describe(at).await.unwrap();
    let each = described
        .offsets
        .iter()
        .map(|offset| (offset.committed, offset.lag));
    let lags: Vec<_> = each.collect();
    assert_eq!(lags, [(Some(1), Some(2)), (Some(99), Some(0))]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_goes_on_at_the_first_record_that_is_left() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    let client = Client::new(vec![at.clone()], ClientOptions::default()).unwrap();
    leave_for_long(at, &client).await;
    // Over gRPC, even if the member begins at the end of other logs.
    let mut member = Subscribed::join(
        at,
        v1::subscribe_request::Join {
            start: v1::Position::Latest.into(),
            ..join(false)
        },
    )
    .await;
    while member.records.len() < 2 || member.interrupted.len() < 2 {
        member.next(false).await.unwrap();
    }
    let next: BTreeSet<_> = member.interrupted.iter().map(|(_, next)| *next).collect();
    assert_eq!(next, [Some(2), Some(3)].into());
    assert!(member.records.keys().copied().eq([(0, 3), (0, 4)]));
    drop(member);

    let mut member = client
        .group(GroupOptions {
            start: StartPosition::Earliest,
            auto_commit: None,
            ..GroupOptions::new("g", ["t"])
        })
        .unwrap();
    let (mut moved, mut read) = (BTreeSet::new(), BTreeSet::new());
    while read.len() < 4 {
        match timeout(DEADLINE, member.poll()).await.unwrap().unwrap() {
            GroupEvent::Moved {
                partition,
                from,
                next,
            } => {
                moved.insert((partition.partition.get(), from.get(), next.get()));
            }
            GroupEvent::Records(batch) => {
                let offsets = batch.records.iter().map(|record| record.offset.get());
                read.extend(offsets.map(|offset| (batch.partition.get(), offset)));
            }
            _ => {}
        }
    }
    // Nothing is known about the offset above the end, so the member's options decide.
    assert_eq!(moved, [(0, 1, 3), (1, 99, 0)].into());
    assert_eq!(read, [(0, 3), (0, 4), (1, 0), (1, 1)].into());
    member.commit().await.unwrap();
    member.close().await.unwrap();
    stop(running).await;
}
