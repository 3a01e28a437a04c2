//! What happens to the partitions of a program that does not poll.

use quorate_client::{Client, ClientOptions};
use quorate_proto::v1;
use quorate_types::{Endpoint, PartitionId};

use super::*;

fn is_in_use(call: &Call, partition: i32) -> bool {
    matches!(call, Call::Heartbeat { in_use, .. } if *in_use == [partition])
}

#[tokio::test]
async fn a_program_that_does_not_poll_keeps_only_partitions_with_records_in_hand() {
    let check = async |auto_commit| {
        let cluster = cluster(1, Duration::from_millis(50), LONG).await;
        cluster.group.assign([0, 1, 2]);
        cluster.log.append(1, 5);
        let mut consumer = cluster.join(GroupOptions {
            auto_commit,
            ..cluster.options()
        });
        assert_eq!(assigned(&mut consumer).await.len(), 3);
        assert_eq!(records(&mut consumer).await.partition, PartitionId::new(1));
        // It processes these records while the assignment changes.
        cluster.group.assign([0]);
        let is_released = |state: &GroupState| {
            let mut calls = state.calls.iter();
            calls.any(|call| is_heartbeat_without(call, 2) && is_in_use(call, 1))
        };
        cluster
            .group
            .wait_until("partition 2 to be released", is_released)
            .await;
        let calls = cluster.group.calls();
        let has_all =
            |call: &Call| matches!(call, Call::Heartbeat { owned, .. } if owned.len() == 3);
        let since = calls.iter().skip_while(|call| !has_all(call));
        assert!(!since.clone().any(|call| is_heartbeat_without(call, 1)));
        match next(&mut consumer).await {
            GroupEvent::Lost(lost) => assert_eq!(lost[0].partition, PartitionId::new(2)),
            other => panic!("{other:?}"),
        }
        match next(&mut consumer).await {
            GroupEvent::Revoked(revoked) => assert_eq!(revoked[0].partition, PartitionId::new(1)),
            other => panic!("{other:?}"),
        }
    };
    tokio::join!(check(None), check(Some(LONG)));
}

#[tokio::test]
async fn a_member_whose_program_does_not_poll_leaves_until_the_next_poll() {
    let cluster = cluster(1, Duration::from_millis(50), LONG).await;
    cluster.group.assign([0]);
    cluster.log.append(0, 20);
    let mut consumer = cluster.join(GroupOptions {
        auto_commit: Some(LONG),
        rebalance_timeout: Duration::from_secs(2),
        ..cluster.options()
    });
    assigned(&mut consumer).await;
    let first = records(&mut consumer).await;
    // It has processed the first records and is busy with the second.
    records(&mut consumer).await;
    let before = consumer.member_id();
    let left = |state: &GroupState| state.member.is_none();
    cluster.group.wait_until("the member to leave", left).await;
    let committed = cluster.group.change(|state| state.offsets[&0].0);
    assert_eq!(committed, first.next.to_signed());
    let before_waiting = cluster.group.calls().len();
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(cluster.group.calls().len(), before_waiting, "it stays out");
    match next(&mut consumer).await {
        GroupEvent::Lost(lost) => assert_eq!(lost.len(), 1),
        other => panic!("{other:?}"),
    }
    assert_eq!(assigned(&mut consumer).await, [(0, first.next.get())]);
    assert_ne!(consumer.member_id(), before);
}

#[tokio::test]
async fn a_member_that_could_not_leave_during_an_outage_leaves_before_it_joins_again() {
    const CALL_TIMEOUT: Duration = Duration::from_millis(500);
    let cluster = cluster(1, Duration::from_millis(50), LONG).await;
    cluster.group.assign([0]);
    let options = ClientOptions {
        call_timeout: CALL_TIMEOUT,
        ..ClientOptions::default()
    };
    let address = Endpoint {
        host: "127.0.0.1".to_owned(),
        port: cluster.ports[0],
    };
    let client = Client::new(vec![address], options).unwrap();
    let group_options = GroupOptions {
        rebalance_timeout: Duration::from_secs(1),
        ..cluster.options()
    };
    let mut consumer = client.group(group_options).unwrap();
    assigned(&mut consumer).await;
    cluster.group.change(|state| state.is_cut_off = true);
    let is_leaving = |state: &GroupState| state.calls.contains(&Call::Leave(v1::Leave::Permanent));
    cluster
        .group
        .wait_until("an attempt to leave", is_leaving)
        .await;
    // The call's timer is running by now, on the same runtime, so it fires before this one.
    tokio::time::sleep(CALL_TIMEOUT * 3).await;
    let before = cluster.group.change(|state| {
        state.is_cut_off = false;
        state.calls.len()
    });
    assert!(matches!(next(&mut consumer).await, GroupEvent::Lost(_)));
    assert_eq!(assigned(&mut consumer).await, [(0, 0)]);
    let first = &cluster.group.calls()[before];
    assert_eq!(*first, Call::Leave(v1::Leave::Permanent));
}

#[tokio::test]
async fn records_from_before_the_session_ended_are_not_committed_after_it() {
    let cluster = cluster(1, Duration::from_millis(50), LONG).await;
    cluster.group.assign([0]);
    cluster.log.append(0, 20);
    let mut consumer = cluster.join(GroupOptions {
        auto_commit: Some(LONG),
        rebalance_timeout: Duration::from_secs(2),
        ..cluster.options()
    });
    assigned(&mut consumer).await;
    records(&mut consumer).await;
    records(&mut consumer).await;
    cluster.interrupt_session(20).await;
    let left = |state: &GroupState| state.member.is_none();
    cluster.group.wait_until("the member to leave", left).await;
    assert_eq!(cluster.group.change(|state| state.offsets[&0].0), 20);
}
