//! Wrong requests get an error that says what is wrong, and the other workers continue. `rights/queues.rs` covers workers
//! without permissions.

use std::collections::BTreeMap;

use cluster_tests::hostile::Refusal;
use cluster_tests::queues::{Queue, WorkCall, Workers};
use cluster_tests::{Cluster, Subscription};
use futures::future::join_all;
use quorate_client::{ClientError, ErrorCode, OffsetToCommit, RecordHeader};
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Join as SubscribeJoin;
use quorate_proto::v1::work_request::{Join, Message as Request, Outcome, Reject, Release};
use quorate_types::{DELIVER_AT_HEADER, Offset, PartitionId};
use tonic::{Code, Status};

use crate::queues::setup::{DEAD_LETTER_TOPIC, LONG_LOCKS, calm_cluster};

const LOCK_DURATION: &str = "share.record.lock.duration.ms";

async fn open(cluster: &Cluster, node: usize, first: Request) -> Result<WorkCall, Status> {
    let address = &cluster.processes.addresses()[node];
    WorkCall::open(&cluster.client, address, first).await
}

fn accept(id: u64) -> Request {
    Request::Accept(Outcome { ids: vec![id] })
}

/// Asserts that every kind of outcome for this ID is refused, and that the call continues.
async fn assert_not_locked(call: &mut WorkCall, id: u64) {
    let ids = || vec![id];
    let outcomes = [
        Request::Renew(Outcome { ids: ids() }),
        accept(id),
        Request::Reject(Reject {
            ids: ids(),
            reason: String::new(),
        }),
        Request::Release(Release {
            ids: ids(),
            ..Release::default()
        }),
    ];
    for outcome in outcomes {
        let error = call.ask(outcome.clone()).await.unwrap();
        let reason = error.as_ref().map(|error| error.reason.as_str());
        assert_eq!(
            reason,
            Some("INVALID_RECORD_STATE"),
            "{outcome:?}: {error:?}"
        );
    }
}

async fn outcomes_without_a_lock(cluster: &Cluster, node: usize) {
    let queue = Queue::create(cluster, &format!("unlocked-{node}"), 1).await;
    queue.configure(&[LONG_LOCKS]).await;
    queue.produce(0..1).await;
    let mut owner = open(cluster, node, queue.join(1)).await.unwrap();
    let id = owner.delivery().await.unwrap().id;

    let mut other = open(cluster, node, queue.join(1)).await.unwrap();
    assert_not_locked(&mut other, id).await;
    for unknown in [id + 1, u64::MAX] {
        assert_not_locked(&mut owner, unknown).await;
    }

    let renew = Request::Renew(Outcome { ids: vec![id] });
    assert_eq!(owner.ask(renew).await.unwrap(), None);
    assert_eq!(owner.ask(accept(id)).await.unwrap(), None);
    assert_not_locked(&mut owner, id).await;
    assert_eq!(queue.finished().await, 0);
}

async fn outcome_after_the_lock_has_ended(cluster: &Cluster, node: usize) {
    let queue = Queue::create(cluster, &format!("expired-{node}"), 1).await;
    queue.configure(&[(LOCK_DURATION, "100")]).await;
    queue.produce(0..1).await;
    let mut slow = open(cluster, node, queue.join(1)).await.unwrap();
    let first = slow.delivery().await.unwrap();
    queue
        .wait_for_status("the end of the lock", |status| status.waiting == 1)
        .await;

    queue.configure(&[LONG_LOCKS]).await;
    let mut successor = open(cluster, node, queue.join(1)).await.unwrap();
    let second = successor.delivery().await.unwrap();
    assert_eq!(second.delivery_count, 2);

    assert_not_locked(&mut slow, first.id).await;
    assert_eq!(successor.ask(accept(second.id)).await.unwrap(), None);
    assert_eq!(queue.finished().await, 0);
}

async fn subscribe(
    cluster: &Cluster,
    name: &str,
    join: SubscribeJoin,
) -> Result<Subscription, Status> {
    let node = &cluster.processes.addresses()[0];
    let mut subscription = Subscription::open(node, name, name, join).await?;
    subscription.next().await?;
    Ok(subscription)
}

#[track_caller]
fn refusal<T>(result: Result<T, Status>) -> Refusal {
    Refusal::from(result.err().expect("the call is refused"))
}

async fn worker_in_a_consumer_group(cluster: &Cluster) {
    let queue = Queue::create(cluster, "consumers", 1).await;
    let mut consumer = subscribe(cluster, &queue.name, SubscribeJoin::default())
        .await
        .unwrap();

    for node in 0..3 {
        let refusal = refusal(open(cluster, node, queue.join(1)).await);
        assert_eq!(refusal.reason, "INCONSISTENT_GROUP_PROTOCOL", "{refusal:?}");
    }

    queue.produce(0..1).await;
    loop {
        let response = consumer.records().await.unwrap().records.unwrap();
        if !response.records.is_empty() {
            break;
        }
    }
}

async fn consumer_or_reset_in_a_running_queue(cluster: &Cluster, queue: &Queue) {
    let refusal = refusal(subscribe(cluster, &queue.name, SubscribeJoin::default()).await);
    assert_eq!(refusal.reason, "INCONSISTENT_GROUP_PROTOCOL", "{refusal:?}");

    let offsets = [OffsetToCommit::new(
        &queue.name,
        PartitionId::ZERO,
        Offset::ZERO,
    )];
    let reset = cluster.client.alter_offsets(&queue.name, &offsets).await;
    assert_eq!(reset.unwrap_err().code(), Some(ErrorCode::NonEmptyGroup));
    let deletion = cluster.client.delete_group(&queue.name).await;
    assert_eq!(deletion.unwrap_err().code(), Some(ErrorCode::NonEmptyGroup));
}

async fn malformed_calls(cluster: &Cluster, queue: &Queue) {
    let without_topics = Request::Join(Join {
        group: queue.name.clone(),
        ..Join::default()
    });
    let without_group = Request::Join(Join {
        topics: vec![queue.name.clone()],
        ..Join::default()
    });
    for first in [accept(1), without_topics, without_group] {
        let refusal = refusal(open(cluster, 0, first.clone()).await);
        assert_eq!(
            refusal.code,
            Code::InvalidArgument,
            "{first:?}: {refusal:?}"
        );
    }

    let too_many = Request::Accept(Outcome {
        ids: (0..10_001).collect(),
    });
    for second in [queue.join(1), Request::Accept(Outcome::default()), too_many] {
        let mut call = open(cluster, 0, queue.join(1)).await.unwrap();
        let refusal = refusal(call.ask(second).await);
        assert_eq!(refusal.code, Code::InvalidArgument, "{refusal:?}");
    }

    let posing = SubscribeJoin {
        profile: Some(v1::MemberProfile {
            is_worker: true,
            ..v1::MemberProfile::default()
        }),
        ..SubscribeJoin::default()
    };
    let refusal = refusal(subscribe(cluster, &queue.name, posing).await);
    assert_eq!(refusal.code, Code::InvalidArgument, "{refusal:?}");
}

async fn invalid_settings(cluster: &Cluster, queue: &Queue) {
    // The setting, its value, and a part of the message.
    let cases = [
        (LOCK_DURATION, "0", "100"),
        (
            "share.delivery.count.limit",
            "0",
            "share.delivery.count.limit",
        ),
        ("share.release.backoff.mode", "sometimes", "exponential"),
        (DEAD_LETTER_TOPIC, "missing", "missing"),
        (
            DEAD_LETTER_TOPIC,
            &queue.name,
            "errors.deadletterqueue.group.enable",
        ),
    ];
    for (name, value, hint) in cases {
        let settings = BTreeMap::from([(name.to_owned(), value.to_owned())]);
        let result = cluster
            .client
            .alter_group_settings(&queue.name, settings, Vec::new());
        let Err(ClientError::Refused(error)) = result.await else {
            panic!("{name}={value} was not refused");
        };
        assert_eq!(error.code, ErrorCode::InvalidConfig, "{error:?}");
        assert!(error.message.contains(hint), "{error:?}");
    }
}

/// Produces a record for each header that is to be ignored, and returns their number.
async fn invalid_delivery_times(queue: &Queue) -> u64 {
    let values: [Option<&[u8]>; 7] = [
        None,
        Some(b""),
        Some(b"tomorrow"),
        Some(b"-1"),
        Some(b"9e99"),
        Some(b"99999999999999999999999999"),
        Some(b"\xff\xfe"),
    ];
    for (number, value) in (0..).zip(values) {
        let header = RecordHeader {
            key: DELIVER_AT_HEADER.to_owned(),
            value: value.map(Into::into),
        };
        queue
            .produce_with(number..number + 1, |_| None, &[header])
            .await;
    }
    values.len() as u64
}

async fn bystanders_continue(cluster: &Cluster) {
    let queue = Queue::create(cluster, "bystanders", 1).await;
    let mut workers = Workers::accepting(&queue, 3, 1).await;

    consumer_or_reset_in_a_running_queue(cluster, &queue).await;
    malformed_calls(cluster, &queue).await;
    invalid_settings(cluster, &queue).await;
    let records = invalid_delivery_times(&queue).await;

    workers.settle(records).await;
    assert_eq!(queue.finished().await, 0);
    workers.stop().await.assert_accepted(0..records);
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_input_is_refused_and_harms_nobody() {
    let cluster = calm_cluster().await;
    let through_each_node = (0..3).map(async |node| {
        outcomes_without_a_lock(&cluster, node).await;
        outcome_after_the_lock_has_ended(&cluster, node).await;
    });
    tokio::join!(
        join_all(through_each_node),
        worker_in_a_consumer_group(&cluster),
        bystanders_continue(&cluster)
    );
}
