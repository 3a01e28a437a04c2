//! Which offsets a member commits, and how often it tries.

use quorate_client::OffsetToCommit;
use quorate_proto::v1;
use quorate_types::{ErrorCode, Offset, PartitionId};

use super::*;
use crate::fake::EPOCH;
use crate::fake::groups::Outcome;

#[tokio::test]
async fn a_commit_whose_answer_was_lost_is_sent_again_under_its_number() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0, 1]);
    cluster.log.append(0, 3);
    let mut consumer = cluster.join(cluster.options());
    assigned(&mut consumer).await;
    records(&mut consumer).await;
    let outcomes = [Outcome::AnswerLost, Outcome::Refuse(1)];
    cluster
        .group
        .change(|state| state.outcomes.extend(outcomes));
    consumer.commit().await.unwrap();
    cluster.log.append(0, 3);
    records(&mut consumer).await;
    consumer.commit().await.unwrap();
    // Nothing is new, so nothing is sent.
    consumer.commit().await.unwrap();
    let commits: Vec<_> = cluster
        .group
        .calls()
        .into_iter()
        .filter_map(|call| match call {
            Call::Commit { seq, offsets, .. } => Some((seq, offsets)),
            _ => None,
        })
        .collect();
    let both = vec![(0, 3, Some(EPOCH)), (1, 0, None)];
    let expected = [
        (1, both.clone()),
        (1, both),
        // Only the refused partition is sent again.
        (1, vec![(1, 0, None)]),
        (2, vec![(0, 6, Some(EPOCH))]),
    ];
    assert_eq!(commits, expected);
}

#[tokio::test]
async fn offsets_of_a_deleted_topic_do_not_delay_a_commit() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0, 1]);
    let mut consumer = cluster.join(GroupOptions {
        commit_timeout: LONG,
        ..cluster.options()
    });
    assigned(&mut consumer).await;
    let outcomes = [Outcome::Deleted(1)];
    cluster
        .group
        .change(|state| state.outcomes.extend(outcomes));
    let committed = timeout(DEADLINE, consumer.commit()).await;
    committed.expect("it is not tried again").unwrap();
    // A commit that names it explicitly fails.
    cluster
        .group
        .change(|state| state.outcomes.extend(outcomes));
    let named = OffsetToCommit::new("t", PartitionId::new(1), Offset::new(1));
    let refused = consumer.commit_offsets(&[named]).await;
    assert_eq!(refused.unwrap_err().code(), Some(ErrorCode::UnknownTopicId));
}

#[tokio::test]
async fn auto_commit_never_passes_the_records_of_the_previous_poll() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0]);
    // Records arrive more slowly than auto commit runs, so a commit is due whenever they come.
    let log = cluster.log.clone();
    tokio::spawn(async move {
        let mut every = tokio::time::interval(Duration::from_millis(5));
        for _ in 0..30 {
            every.tick().await;
            log.append(0, 10);
        }
    });
    let client = client_of(cluster.ports[0]);
    let options = GroupOptions {
        auto_commit: Some(Duration::from_millis(1)),
        ..cluster.options()
    };
    let mut consumer = client.group(options).unwrap();
    assigned(&mut consumer).await;
    let (mut done, mut returned) = (0, 0);
    let committed = || {
        let calls = cluster.group.calls();
        let commits = calls.into_iter().filter_map(|call| match call {
            Call::Commit { offsets, .. } => Some(offsets[0].1),
            _ => None,
        });
        commits.max().unwrap_or(0)
    };
    while returned < 300 {
        let read = records(&mut consumer).await;
        (done, returned) = (returned, read.next.to_signed());
        // A premature commit would arrive before this call.
        client.committed_offsets("g").await.unwrap();
        assert!(committed() <= done, "{} of {done}", committed());
    }
    assert!(committed() <= done);
    // It also commits while it waits for records.
    let idle = timeout(DEADLINE, async {
        while committed() < 300 {
            let _only_the_end = timeout(Duration::from_millis(5), consumer.poll()).await;
        }
    });
    idle.await.expect("what was returned is committed");
    cluster.log.append(0, 7);
    assert_eq!(records(&mut consumer).await.next.get(), 307);
    consumer.close().await.unwrap();
    assert_eq!(committed(), 307);
    let calls = cluster.group.calls();
    assert_eq!(calls.last(), Some(&Call::Leave(v1::Leave::Permanent)));
}

#[tokio::test]
async fn closing_does_not_commit_lost_partitions() {
    let cluster = cluster(1, Duration::from_millis(20), LONG * 10).await;
    cluster.group.assign([0]);
    cluster.log.append(0, 3);
    let mut consumer = cluster.join(GroupOptions {
        auto_commit: Some(LONG),
        ..cluster.options()
    });
    assigned(&mut consumer).await;
    records(&mut consumer).await;
    // It joins again under another id before the application calls it again.
    let first = consumer.member_id();
    cluster.group.change(|state| state.member = None);
    let another = async {
        while consumer.member_id() == first || !consumer.is_member() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(DEADLINE, another).await.unwrap();
    consumer.close().await.unwrap();
    let calls = cluster.group.calls();
    let commits = calls
        .iter()
        .filter(|call| matches!(call, Call::Commit { .. }));
    assert_eq!(commits.count(), 0, "{calls:?}");
}

#[tokio::test]
async fn a_commit_of_records_from_before_the_session_ended_is_refused() {
    let cluster = cluster(1, Duration::from_millis(50), LONG).await;
    cluster.group.assign([0]);
    cluster.log.append(0, 20);
    let mut consumer = cluster.join(cluster.options());
    assigned(&mut consumer).await;
    records(&mut consumer).await;
    cluster.interrupt_session(20).await;
    let refused = consumer.commit().await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::UnknownMemberId));
    assert_eq!(cluster.group.change(|state| state.offsets[&0].0), 20);
}

#[tokio::test]
async fn a_revoked_partition_is_released_even_if_the_program_drops_every_poll() {
    let cluster = cluster(1, LONG, LONG * 10).await;
    cluster.group.assign([0]);
    cluster.log.append(0, 3);
    let mut consumer = cluster.join(GroupOptions {
        auto_commit: Some(LONG),
        ..cluster.options()
    });
    assigned(&mut consumer).await;
    records(&mut consumer).await;
    cluster.group.assign([]);
    while !matches!(next(&mut consumer).await, GroupEvent::Revoked(_)) {}
    let released = timeout(DEADLINE, async {
        let is_released = || {
            let calls = cluster.group.calls().into_iter();
            let after = calls.skip_while(|call| !matches!(call, Call::Commit { .. }));
            after.skip(1).any(|call| is_heartbeat_without(&call, 0))
        };
        while !is_released() {
            let _none = timeout(Duration::ZERO, consumer.poll()).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    released.await.expect("its records are committed meanwhile");
    assert_eq!(cluster.group.change(|state| state.offsets[&0].0), 3);
}
