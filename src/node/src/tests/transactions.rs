//! Transactions over gRPC and with the client library, on three nodes in one process.

use std::time::Duration;

use quorate_client::{
    Client, ClientOptions, ConsumerOptions, GroupEvent, GroupOptions, Isolation, ProducerRecord,
    StartPosition, TopicPartitionOffset, TransactionOptions,
};
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::{Commit, Message as ClientMessage};
use quorate_types::{Endpoint, ErrorCode, Offset, PartitionId};

use crate::tests::groups::subscribe::{Subscribed, join};
use crate::tests::{create_of, eventually, finish, plan, start};

fn record(partition: u32, value: &str) -> ProducerRecord<'_> {
    ProducerRecord {
        value: Some(value.as_bytes()),
        partition: Some(PartitionId::new(partition)),
        ..ProducerRecord::default()
    }
}

pub(crate) fn write(partition: i32, text: &'static str) -> v1::ProduceRequest {
    let records = vec![v1::Record {
        value: Some(text.into()),
        ..v1::Record::default()
    }];
    v1::ProduceRequest {
        topic: "t".into(),
        partition: Some(partition),
        payload: Some(v1::produce_request::Payload::Records(v1::RecordList {
            records,
        })),
        ..v1::ProduceRequest::default()
    }
}

/// Waits until a reader of a whole partition gets exactly these values.
async fn expect(client: &Client, partition: u32, expected: &[&str]) {
    let from = TopicPartitionOffset {
        topic: "t".into(),
        partition: PartitionId::new(partition),
        offset: Offset::ZERO,
    };
    let read_all = async || {
        let mut consumer = client.consumer(vec![from.clone()], ConsumerOptions::default());
        let read = consumer
            .poll()
            .await
            .unwrap()
            .map_err(|error| error.to_string())?;
        let values: Vec<_> = read.records.into_iter().filter_map(|it| it.value).collect();
        (values == expected)
            .then_some(())
            .ok_or_else(|| format!("{values:?}"))
    };
    eventually("the reader gets the expected records", read_all).await;
}

async fn one_call(client: &Client, nodes: Vec<Endpoint>) {
    let call = |writes, number| v1::ProduceTransactionRequest {
        writes,
        writer: "w".into(),
        number,
        ..Default::default()
    };
    let missing = call(vec![write(0, "never"), write(9, "never")], 1);
    // A client retries this error until its timeout.
    let options = ClientOptions {
        call_timeout: Duration::from_millis(500),
        ..ClientOptions::default()
    };
    let impatient = Client::new(nodes, options).unwrap();
    let refused = impatient.produce_transaction(&missing).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::UnknownTopicOrPartition));
    // Each call goes to another node.
    for repeat in 0..4 {
        let answer = client
            .produce_transaction(&call(vec![write(0, "a"), write(1, "b")], 1))
            .await;
        assert_eq!(answer.unwrap().duplicate, repeat > 0);
    }
    expect(client, 0, &["a"]).await;
}

async fn open_and_aborted(client: &Client) {
    let mut producer = client.transactional_producer("p", TransactionOptions::default());
    let mut open = producer.begin().await.unwrap();
    open.send("t", record(1, "dropped")).await.unwrap();
    open.flush().await.unwrap();
    client
        .produce_record("t", None, &record(1, "c"))
        .await
        .unwrap();
    expect(client, 1, &["b"]).await;
    let listed = client.list_transactions().await.unwrap().transactions;
    assert_eq!(
        (
            &*listed[0].transactional_id,
            listed[0].partitions[0].held_back
        ),
        ("p", 2)
    );
    drop(open);
    expect(client, 1, &["b", "c"]).await;
    let mut fenced = producer.begin().await.unwrap();
    let mut second = client.transactional_producer("p", TransactionOptions::default());
    second.begin().await.unwrap();
    // A lookup brings the leader's image up to date. A leader that lags takes the record, and only the commit is refused.
    let latest = v1::list_offsets_request::Position::Latest(v1::list_offsets_request::Latest {});
    client
        .list_offset("t", PartitionId::new(1), latest)
        .await
        .unwrap();
    fenced.send("t", record(1, "fenced")).await.unwrap();
    assert_eq!(
        fenced.commit().await.unwrap_err().code(),
        Some(ErrorCode::InvalidProducerEpoch)
    );
    assert_eq!(
        producer.begin().await.err().unwrap().code(),
        Some(ErrorCode::ProducerFenced)
    );
}

/// Copies the first records that a member gets to partition 2. Returns whether the commit has succeeded.
async fn copy(client: &Client, leaves: bool) -> bool {
    let options = GroupOptions {
        start: StartPosition::Earliest,
        auto_commit: None,
        ..GroupOptions::new("g", ["t"])
    };
    let mut member = client.group(options).unwrap();
    while !matches!(member.poll().await.unwrap(), GroupEvent::Records(read) if !read.records.is_empty())
    {
    }
    let mut producer = client.transactional_producer("copier", TransactionOptions::default());
    let mut transaction = producer.begin().await.unwrap();
    transaction.send("t", record(2, "copy")).await.unwrap();
    transaction.commit_offsets(&member).unwrap();
    if leaves {
        member.close().await.unwrap();
    }
    transaction.commit().await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn committed_readers_see_whole_transactions_once() {
    let (root, plan) = (tempfile::tempdir().unwrap(), plan(3));
    let running = start(&plan, root.path()).await;
    eventually("the topic is created", async || {
        create_of(&plan[0].1, 3, 3).await
    })
    .await;
    for node in &running {
        eventually("a node is ready", async || node.ready()).await;
    }
    let nodes: Vec<Endpoint> = plan.iter().map(|node| node.1.clone()).collect();
    let client = Client::new(nodes.clone(), ClientOptions::default()).unwrap();
    one_call(&client, nodes).await;
    open_and_aborted(&client).await;
    assert!(!copy(&client, true).await, "the member has left");
    assert!(copy(&client, false).await);
    expect(&client, 2, &["copy"]).await;
    expect(
        &client.with_isolation(Isolation::Uncommitted),
        2,
        &["copy", "copy"],
    )
    .await;
    finish(running).await;
}

/// Commits only a write, and returns the error that ends the call.
async fn failed_commit(mut member: Subscribed, write: v1::ProduceRequest) -> String {
    let commit = Commit {
        writes: vec![write],
        ..Commit::default()
    };
    member.send(ClientMessage::Commit(commit)).await;
    loop {
        if let Err(status) = member.next(false).await {
            return status.message().to_owned();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_ends_if_its_writes_are_too_large_or_it_has_lost_their_input() {
    let (root, plan) = (tempfile::tempdir().unwrap(), plan(1));
    let running = start(&plan, root.path()).await;
    let at = &plan[0].1;
    eventually("the topic is created", || create_of(at, 1, 1)).await;
    let client = Client::new(vec![at.clone()], ClientOptions::default()).unwrap();
    let input = record(0, "in");
    client.produce_record("t", None, &input).await.unwrap();
    let subscribe = async || {
        let mut member = Subscribed::join(at, join(false)).await;
        while member.records.is_empty() {
            member.next(false).await.unwrap();
        }
        member
    };
    let large = v1::ProduceRequest {
        payload: Some(v1::produce_request::Payload::Batch(vec![0; 5 << 20].into())),
        ..write(0, "")
    };
    let why = failed_commit(subscribe().await, large).await;
    assert!(why.contains("commit fewer writes"), "{why}");
    let mut member = subscribe().await;
    client.delete_topic("t").await.unwrap();
    while !member.has.is_empty() {
        member.next(true).await.unwrap();
    }
    create_of(at, 1, 1).await.unwrap();
    let why = failed_commit(member, write(0, "out")).await;
    assert!(why.contains("has lost partitions"), "{why}");
    finish(running).await;
}
