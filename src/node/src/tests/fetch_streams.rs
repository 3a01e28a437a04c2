//! `FetchStream` on three nodes in one process: the fetches of one call are independent of each other.

use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::fetch_stream_response::Result as Outcome;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::tests::{DEADLINE, create, eventually, finish, plan, produce, start, url};

/// The fetch of a partition from this offset, with the partition as its id.
fn fetch(partition: i32, offset: i64) -> v1::FetchStreamRequest {
    v1::FetchStreamRequest {
        request_id: partition as u64,
        request: Some(v1::FetchRequest {
            topic: "t".into(),
            partition,
            offset,
            min_bytes: 1,
            max_wait_ms: 60_000,
            ..v1::FetchRequest::default()
        }),
    }
}

async fn next(responses: &mut Streaming<v1::FetchStreamResponse>) -> (i32, Outcome) {
    let answer = timeout(DEADLINE, responses.message()).await;
    let response = answer.expect("a fetch is answered").unwrap().unwrap();
    (response.request_id as i32, response.result.unwrap())
}

fn next_offset(outcome: Outcome) -> Option<i64> {
    match outcome {
        Outcome::Response(fetched) => Some(fetched.next_offset),
        Outcome::Error(error) => panic!("{error:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_fetch_of_a_stream_is_answered_when_its_partition_has_records() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start(&plan, root.path()).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create(at)).await;
    for partition in 0..6 {
        eventually("a record is acknowledged", || {
            produce(at, partition, "first")
        })
        .await;
    }
    let (requests, outgoing) = mpsc::channel(16);
    let mut client = ConsumerClient::connect(url(at)).await.unwrap();
    let opened = client.fetch_stream(ReceiverStream::new(outgoing)).await;
    let mut responses = opened.unwrap().into_inner();
    for partition in 0..6 {
        requests.send(fetch(partition, 0)).await.unwrap();
    }
    let mut answered = Vec::new();
    for _ in 0..6 {
        let (partition, outcome) = next(&mut responses).await;
        assert_eq!(next_offset(outcome), Some(1));
        answered.push(partition);
    }
    answered.sort_unstable();
    assert_eq!(answered, [0, 1, 2, 3, 4, 5]);
    // All wait now. A refused fetch and a new record each concern their own partition.
    for partition in [0, 1, 2, 3, 4, 5, 99] {
        requests.send(fetch(partition, 1)).await.unwrap();
    }
    let (partition, Outcome::Error(error)) = next(&mut responses).await else {
        panic!("there is no partition 99");
    };
    assert_eq!(
        (partition, error.reason.as_str()),
        (99, "UNKNOWN_TOPIC_OR_PARTITION")
    );
    for partition in [4, 1] {
        produce(at, partition, "second").await.unwrap();
        let (answered, outcome) = next(&mut responses).await;
        assert_eq!((answered, next_offset(outcome)), (partition, Some(2)));
    }
    let more = timeout(Duration::from_millis(100), responses.message()).await;
    assert!(more.is_err(), "the others still wait: {more:?}");
    drop((requests, responses));
    finish(running).await;
}
