//! How a member joins, follows its assignment and its coordinator, and leaves.

use quorate_client::ClientError;
use quorate_proto::v1;
use quorate_types::{ErrorCode, PartitionId};

use super::*;

#[tokio::test]
async fn a_revoked_partition_is_reported_then_committed_then_released_at_once() {
    // The interval of auto commit never passes: it has to commit before the partition is released.
    for auto_commit in [None, Some(LONG)] {
        let cluster = cluster(1, LONG, LONG * 10).await;
        cluster.group.assign([0, 1]);
        cluster.log.append(1, 5);
        let mut consumer = cluster.join(GroupOptions {
            auto_commit,
            ..cluster.options()
        });
        assert_eq!(assigned(&mut consumer).await, [(0, 0), (1, 0)]);
        let read = records(&mut consumer).await;
        assert_eq!((read.partition.get(), read.next.get()), (1, 5));
        let has_both =
            |call: &Call| matches!(call, Call::Heartbeat { owned, .. } if owned.len() == 2);
        cluster.group.assign([0]);
        cluster.log.append(1, 5);
        loop {
            match next(&mut consumer).await {
                GroupEvent::Revoked(revoked) => {
                    assert_eq!(revoked.len(), 1);
                    assert_eq!(revoked[0].partition, PartitionId::new(1));
                    break;
                }
                // Records that came before the revocation.
                GroupEvent::Records(_) => {}
                other => panic!("{other:?}"),
            }
        }
        let position = consumer.assignment();
        assert_eq!(position.len(), 1, "{position:?}");
        // The member keeps it as long as the application needs.
        let was_received = |state: &GroupState| state.calls.iter().any(has_both);
        cluster
            .group
            .wait_until("a heartbeat with both", was_received)
            .await;
        let first = cluster.group.calls().iter().position(has_both).unwrap();
        let gone = |calls: &[Call]| {
            calls[first..]
                .iter()
                .position(|call| is_heartbeat_without(call, 1))
        };
        assert_eq!(gone(&cluster.group.calls()), None);
        if auto_commit.is_none() {
            consumer.commit().await.unwrap();
        }
        cluster.log.append(0, 5);
        let read = records(&mut consumer).await;
        assert_eq!(read.partition.get(), 0);
        let was_received = |state: &GroupState| gone(&state.calls).is_some();
        cluster
            .group
            .wait_until("a heartbeat without it", was_received)
            .await;
        let calls = cluster.group.calls();
        let commit = calls.iter().position(|call| {
            matches!(call, Call::Commit { offsets, .. } if offsets.iter().any(|sent| sent.0 == 1))
        });
        assert!(commit.unwrap() < first + gone(&calls).unwrap(), "{calls:?}");
    }
}

#[tokio::test]
async fn every_heartbeat_carries_the_subscription() {
    // A coordinator may lose a change that it has answered.
    let interval = Duration::from_millis(20);
    let cluster = cluster(1, interval, LONG).await;
    cluster.group.assign([0]);
    let mut consumer = cluster.join(cluster.options());
    assigned(&mut consumer).await;
    for wrong in [vec![], vec!["not/legal"]] {
        let refused = consumer.subscribe(wrong).unwrap_err();
        assert!(matches!(refused, ClientError::Invalid(_)), "{refused}");
    }
    consumer.subscribe(["t", "u"]).unwrap();
    let says = |call: &&Call| match call {
        Call::Heartbeat { topics, .. } => {
            topics.as_deref() == Some(&["t".to_owned(), "u".to_owned()])
        }
        _ => false,
    };
    let was_received = |state: &GroupState| state.calls.iter().filter(says).count() >= 3;
    cluster
        .group
        .wait_until("three heartbeats with both topics", was_received)
        .await;
    let calls = cluster.group.calls();
    let since = calls.iter().skip_while(|call| !says(call));
    assert!(since.clone().all(|call| says(&call)), "{calls:?}");
}

#[tokio::test]
async fn a_member_follows_its_coordinator() {
    let cluster = cluster(2, LONG, LONG * 10).await;
    cluster.group.assign([0]);
    cluster.log.append(0, 3);
    let mut consumer = cluster.join(cluster.options());
    assigned(&mut consumer).await;
    records(&mut consumer).await;
    let member = consumer.member_id();
    let second = cluster.ports[1];
    cluster.group.change(|state| state.coordinator = second);
    let moved = |call: &Call| matches!(call, Call::Heartbeat { port, .. } if *port == second);
    let was_received = |state: &GroupState| state.calls.iter().any(moved);
    cluster
        .group
        .wait_until("a heartbeat at the new coordinator", was_received)
        .await;
    consumer.commit().await.unwrap();
    assert_eq!(consumer.member_id(), member);
    let calls = cluster.group.calls();
    assert!(
        matches!(calls.last(), Some(Call::Commit { port, .. }) if *port == second),
        "{calls:?}"
    );
    // The program does not notice the change.
    cluster.log.append(0, 3);
    assert_eq!(records(&mut consumer).await.next.get(), 6);
}

#[tokio::test]
async fn a_member_that_the_group_no_longer_knows_joins_again() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0]);
    cluster.log.append(0, 3);
    let mut consumer = cluster.join(cluster.options());
    assigned(&mut consumer).await;
    records(&mut consumer).await;
    cluster.group.change(|state| state.member = None);
    loop {
        match next(&mut consumer).await {
            GroupEvent::Records(_) => {}
            GroupEvent::Lost(_) => break,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(assigned(&mut consumer).await, [(0, 0)]);
}

#[tokio::test]
async fn a_member_without_answers_for_a_session_gets_its_partitions_back_under_the_same_id() {
    let session = Duration::from_secs(2);
    let cluster = cluster(1, session / 10, session).await;
    cluster.group.assign([0]);
    cluster.log.append(0, 100);
    let mut consumer = cluster.join(cluster.options());
    assert_eq!(assigned(&mut consumer).await, [(0, 0)]);
    records(&mut consumer).await;
    let before = consumer.member_id();
    cluster.group.change(|state| state.is_silent = true);
    tokio::time::sleep(session).await;
    // Records are still buffered, but none are returned.
    match next(&mut consumer).await {
        GroupEvent::Lost(lost) => assert_eq!(lost.len(), 1),
        other => panic!("{other:?}"),
    }
    assert!(!consumer.is_member());
    let refused = consumer.commit().await;
    assert!(refused.is_ok(), "there is nothing to commit: {refused:?}");
    cluster.group.change(|state| state.is_silent = false);
    assert_eq!(assigned(&mut consumer).await, [(0, 0)]);
    assert_eq!(consumer.member_id(), before);
    let leaves = |call: &Call| matches!(call, Call::Leave(_));
    assert!(!cluster.group.calls().iter().any(leaves));
}

#[tokio::test]
async fn a_member_that_leaves_while_joining_has_left_in_the_end() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.change(|state| state.is_silent = true);
    let consumer = cluster.join(cluster.options());
    let id = consumer.member_id();
    let was_received = |state: &GroupState| !state.calls.is_empty();
    cluster
        .group
        .wait_until("the member to join", was_received)
        .await;
    let closing = tokio::spawn(consumer.close());
    let leaves = |state: &GroupState| matches!(state.calls.last(), Some(Call::Leave(_)));
    cluster
        .group
        .wait_until("the member to leave", leaves)
        .await;
    // The join is decided only now.
    cluster.group.change(|state| state.member = Some((id, 1)));
    timeout(DEADLINE, closing).await.unwrap().unwrap().unwrap();
    cluster.group.change(|state| assert_eq!(state.member, None));
}

#[tokio::test]
async fn a_static_member_leaves_for_now_and_a_refused_one_gets_the_error() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0]);
    let mut consumer = cluster.join(GroupOptions {
        instance_id: Some("one".into()),
        ..cluster.options()
    });
    assigned(&mut consumer).await;
    consumer.close().await.unwrap();
    let calls = cluster.group.calls();
    assert_eq!(calls.last(), Some(&Call::Leave(v1::Leave::Temporary)));

    let full = ErrorCode::GroupMaxSizeReached;
    cluster
        .group
        .change(|state| state.refuse_joins = Some(full));
    let mut consumer = cluster.join(cluster.options());
    for _ in 0..2 {
        let refused = timeout(DEADLINE, consumer.poll()).await.unwrap();
        assert_eq!(refused.unwrap_err().code(), Some(full));
    }
    let client = client_of(cluster.ports[0]);
    for wrong in [
        GroupOptions::new("", ["t"]),
        GroupOptions::new("g", [""; 0]),
        GroupOptions::new("g", ["a/b"]),
    ] {
        assert!(client.group(wrong).is_err());
    }
}

#[tokio::test]
async fn a_member_is_told_which_topics_do_not_exist() {
    let cluster = cluster(1, Duration::from_millis(20), LONG).await;
    let mut consumer = cluster.join(GroupOptions {
        topics: vec!["t".to_owned(), "typo".to_owned()],
        ..cluster.options()
    });

    match super::next(&mut consumer).await {
        GroupEvent::MissingTopics(topics) => assert_eq!(topics, ["typo"]),
        other => panic!("{other:?}"),
    }
}
