//! Three nodes in one process whose clients need more memory than the nodes may use. Refused requests get an
//! error, and all others continue.

use std::time::Duration;

use axum::body::Body;
use futures::future::join_all;
use quorate_broker::{FetchError, FetchLimits, FetchPosition, Holder, Queue};
use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Endpoint, PartitionId, Timestamp, TopicId, TopicPartition};
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt;
use tonic::Code;
use tonic::codegen::http;
use tonic::transport::Channel;

use crate::tests::{
    DEADLINE, ROOM, Running, create_of, eventually, finish, plan, start_some, start_with, url,
};

/// A tenth of `produce-bytes`.
const LARGE: usize = ROOM / 10;
/// A record that fits into a stream's own memory share.
const RECORD: usize = 32 << 10;

fn request(partition: i32, size: usize) -> v1::ProduceRequest {
    let record = v1::Record {
        value: Some(vec![7; size].into()),
        ..v1::Record::default()
    };
    let records = v1::RecordList {
        records: vec![record],
    };
    v1::ProduceRequest {
        topic: "t".into(),
        partition: Some(partition),
        payload: Some(v1::produce_request::Payload::Records(records)),
        ..Default::default()
    }
}

fn stream_of(
    partitions: &[i32],
    count: u64,
) -> impl tokio_stream::Stream<Item = v1::ProduceStreamRequest> + use<> {
    let targets = partitions.to_vec();
    tokio_stream::iter((0..count).map(move |number| {
        let partition = targets[number as usize % targets.len()];
        v1::ProduceStreamRequest {
            request_id: number,
            request: Some(request(partition, LARGE)),
        }
    }))
}

/// The partitions that a node leads, and the others.
async fn led_and_others(at: &Endpoint, partitions: u32) -> (Vec<i32>, Vec<i32>) {
    let topic = eventually("a topic", || create_of(at, partitions, 3)).await;
    let mut led = (Vec::new(), Vec::new());
    for partition in topic.partitions {
        // Once a record is acknowledged, the partition's leader is up.
        eventually("a record is acknowledged", || async {
            let mut client = ProducerClient::new(channel(at).await);
            let produced = client.produce(request(partition.partition, 1)).await;
            produced.map_err(|status| status.to_string())
        })
        .await;
        match partition.leader {
            Some(1) => led.0.push(partition.partition),
            _ => led.1.push(partition.partition),
        }
    }
    led
}

/// The number of records in the topic.
async fn record_count(at: &Endpoint) -> Result<i64, String> {
    let mut admin = AdminClient::connect(url(at))
        .await
        .map_err(|e| e.to_string())?;
    let request = v1::DescribeTopicRequest { name: "t".into() };
    let described = admin.describe_topic(request).await;
    let topic = described.map_err(|e| e.to_string())?.into_inner().topic;
    let partitions = topic.unwrap_or_default().partitions;
    Ok(partitions.iter().filter_map(|p| p.high_watermark).sum())
}

async fn channel(at: &Endpoint) -> Channel {
    let address = tonic::transport::Endpoint::from_shared(url(at)).unwrap();
    address.connect().await.unwrap()
}

/// Sends more than fits over one stream, and checks that every record is acknowledged.
async fn all_are_acknowledged(at: &Endpoint, partitions: &[i32]) {
    const COUNT: u64 = 100;
    let mut client = ProducerClient::connect(url(at)).await.unwrap();
    let opened = client.produce_stream(stream_of(partitions, COUNT)).await;
    let mut answers = opened.unwrap().into_inner();
    let answered = timeout(DEADLINE / 2, async {
        let mut count = 0;
        while let Some(answer) = answers.message().await.unwrap() {
            let ok = matches!(
                answer.result,
                Some(v1::produce_stream_response::Result::Response(_))
            );
            assert!(ok, "{answer:?}");
            count += 1;
        }
        count
    });
    assert_eq!(answered.await, Ok(COUNT));
}

/// Requests that wait for memory must not block those that hold it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_of_forwarded_produces_that_fills_the_memory_goes_on() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start_with(&plan, root.path(), |_| {}).await;
    let at = &plan[0].1;
    let (_, elsewhere) = led_and_others(at, 6).await;
    all_are_acknowledged(at, &[0, 1, 2, 3, 4, 5]).await;
    // All the memory is held by the stream itself.
    all_are_acknowledged(at, &elsewhere).await;
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_answers_hold_no_memory() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start_with(&plan, root.path(), |settings| {
        settings.receive_timeout = Duration::from_secs(600);
    })
    .await;
    let at = &plan[0].1;
    let (_, elsewhere) = led_and_others(at, 6).await;
    let endpoint = tonic::transport::Endpoint::from_shared(url(at)).unwrap();
    let address = endpoint.initial_stream_window_size(1);
    let mut client = ProducerClient::new(address.connect().await.unwrap());
    let unread = client.produce_stream(stream_of(&elsewhere, 3_000)).await;
    // More requests than fit are done, although the client has read no answer.
    eventually("the unread stream continues", || async {
        match record_count(at).await? {
            0..1_000 => Err("not yet".to_owned()),
            _ => Ok(()),
        }
    })
    .await;
    let mut other = ProducerClient::connect(url(at)).await.unwrap();
    for partition in 0..6 {
        let request = v1::ProduceRequest {
            timeout_ms: 5_000,
            ..request(partition, LARGE)
        };
        other.produce(request).await.unwrap();
    }
    drop(unread);
    finish(running).await;
}

/// So the number of records in flight is bounded, however small they are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_record_on_a_stream_reserves_32_kib() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), |settings| {
        settings.test_fsync_delay_ms = 20;
    })
    .await;
    let at = &plan[0].1;
    eventually("a topic", || create_of(at, 1, 1)).await;
    let mut client = ProducerClient::connect(url(at)).await.unwrap();
    let record = v1::ProduceStreamRequest {
        request_id: 1,
        request: Some(request(0, 1)),
    };
    let used_bytes = || queue(&running[0], "produce_bytes").used;

    // On a busy machine, a record may be answered before this task sees it.
    let reserved = eventually("memory is reserved", async || {
        let answers = client
            .produce_stream(tokio_stream::once(record.clone()))
            .await;
        sleep(Duration::from_millis(10)).await;
        let reserved = used_bytes();

        let answer = answers.unwrap().into_inner().message().await.unwrap();
        assert_eq!(answer.unwrap().request_id, 1);
        eventually("the memory is free", async || match used_bytes() {
            0 => Ok(()),
            used => Err(format!("{used} bytes")),
        })
        .await;
        (reserved > 0)
            .then_some(reserved)
            .ok_or("nothing is".to_owned())
    });
    assert_eq!(reserved.await, 32 << 10);
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn produces_that_wait_for_memory_are_bounded() {
    const COUNT: usize = 60;
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    // A node takes seconds to start on this disk, so all start at the same time.
    let starts = plan.chunks(1).map(|node| {
        start_some(&plan, node, root.path(), |settings| {
            settings.test_fsync_delay_ms = 300;
        })
    });
    let running = join_all(starts).await.into_iter().flatten().collect();
    let at = &plan[0].1;
    let (here, elsewhere) = led_and_others(at, 3).await;
    for partition in [here[0], elsewhere[0]] {
        let client = ProducerClient::new(channel(at).await);
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..COUNT {
            let mut caller = client.clone();
            calls.spawn(async move { caller.produce(request(partition, LARGE * 3)).await });
        }
        let refused = async {
            let mut refused = 0;
            // Three fit, and three more may wait. The disk is slow, so all of them would take seconds.
            while refused < COUNT / 2 {
                match calls.join_next().await.unwrap().unwrap() {
                    Ok(_) => {}
                    Err(status) => {
                        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
                        refused += 1;
                    }
                }
            }
        };
        timeout(DEADLINE, refused).await.unwrap();
        while let Some(call) = calls.join_next().await {
            if let Err(status) = call.unwrap() {
                assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
            }
        }
    }
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_with_an_invalid_request_ends_with_an_error() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), |_| {}).await;
    let mut client = tonic::client::Grpc::new(channel(&plan[0].1).await);
    client.ready().await.unwrap();
    // A string instead of a produce request.
    let codec = tonic_prost::ProstCodec::<String, v1::ProduceStreamResponse>::default();
    let requests = tonic::Request::new(tokio_stream::iter(["no produce".to_owned()]));
    let path = http::uri::PathAndQuery::from_static("/quorate.v1.Producer/ProduceStream");
    let answers = client.streaming(requests, path, codec).await.unwrap();
    let ended = answers.into_inner().message().await;
    assert!(ended.is_err(), "{ended:?}");
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_half_received_produce_does_not_block_other_requests() {
    const REQUEST_BYTES: usize = 1 << 20;
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), |settings| {
        settings.request_bytes = REQUEST_BYTES;
    })
    .await;
    let at = &plan[0].1;
    // The header of a message that is larger than the memory, and as many of its bytes as fit.
    let mut head = vec![0];
    head.extend((REQUEST_BYTES as u32 * 2).to_be_bytes());
    head.resize(REQUEST_BYTES, 0);
    let begun = tokio_stream::once(Ok::<_, std::io::Error>(head));
    let body = Body::from_stream(begun.chain(tokio_stream::pending()));
    let stalled = http::Request::post(url(at) + "/quorate.v1.Producer/ProduceStream")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(tonic::body::Body::new(body))
        .unwrap();
    let mut raw = channel(at).await;
    std::future::poll_fn(|cx| tower_service::Service::poll_ready(&mut raw, cx))
        .await
        .unwrap();
    let _stalled = tower_service::Service::call(&mut raw, stalled)
        .await
        .unwrap();
    eventually("no produce is accepted", || async {
        let mut client = ProducerClient::new(channel(at).await);
        match client.produce(request(0, 10)).await {
            Err(status) if status.code() == Code::ResourceExhausted => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let mut admin = AdminClient::new(channel(at).await);
    admin.list_topics(v1::ListTopicsRequest {}).await.unwrap();
    finish(running).await;
}

/// A stream's long polls for many partitions must leave request slots for other forwarded requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consume_stream_of_many_partitions_leaves_request_slots_for_others() {
    const PARTITIONS: u32 = 200;
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start_with(&plan, root.path(), |settings| {
        settings.max_requests = 64;
    })
    .await;
    let at = &plan[0].1;
    let (_, elsewhere) = led_and_others(at, PARTITIONS).await;
    let mut consumer = ConsumerClient::new(channel(at).await);
    let request_all = v1::ConsumeRequest {
        topic: "t".into(),
        ..Default::default()
    };
    let mut records = consumer.consume(request_all).await.unwrap().into_inner();
    // After the first response for each partition, all of them are polled.
    for _ in 0..PARTITIONS {
        let reply = timeout(DEADLINE, records.message()).await.unwrap();
        reply.unwrap().unwrap();
    }
    let reading = tokio::spawn(async move {
        let mut read = 0;
        while let Ok(Some(response)) = records.message().await {
            read += response.records.len();
            if read == 50 {
                return;
            }
        }
        panic!("the stream ended");
    });
    let mut client = ProducerClient::new(channel(at).await);
    for partition in elsewhere.iter().take(50) {
        client.produce(request(*partition, 10)).await.unwrap();
    }
    timeout(DEADLINE, reading).await.unwrap().unwrap();
    finish(running).await;
}

/// Produces a batch of 32 KiB records that compress to almost nothing. A topic allows 1 MiB per batch.
async fn produce_zeros(at: &Endpoint, records: usize, compression: Compression) {
    let mut builder = BatchBuilder::new(compression);
    for _ in 0..records {
        builder.push(Timestamp::now(), None, Some(&[0; RECORD]), &[]);
    }
    let request = v1::ProduceRequest {
        payload: Some(v1::produce_request::Payload::Batch(
            builder.build().bytes().clone(),
        )),
        ..request(0, 0)
    };
    eventually("a batch is acknowledged", || {
        let attempt = request.clone();
        async move {
            let mut client = ProducerClient::new(channel(at).await);
            let produced = client.produce(attempt).await;
            produced.map_err(|status| status.to_string())
        }
    })
    .await;
}

pub(crate) fn fetch_bytes(running: &Running) -> Queue {
    queue(running, "fetch_bytes")
}

fn queue(running: &Running, name: &str) -> Queue {
    let queues = running.broker.queues();
    *queues.iter().find(|queue| queue.name == name).unwrap()
}

/// Batches are returned whole, even above the requested size, and count with their real size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_responses_above_the_requested_size_are_accounted_for() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), |settings| {
        settings.fetch_bytes = 8 << 20;
        settings.produce_bytes = 8 << 20;
    })
    .await;
    let at = &plan[0].1;
    let topic = eventually("a topic", || create_of(at, 1, 1)).await;
    produce_zeros(at, 30, Compression::None).await;
    let topic_id = TopicId::from_slice(&topic.topic_id).unwrap();
    let partition = TopicPartition::new(topic_id, PartitionId::new(0));
    let position = FetchPosition {
        max_bytes: 1,
        ..FetchPosition::default()
    };
    let limits = FetchLimits {
        min_bytes: 1,
        max_bytes: 1,
        max_wait: Duration::ZERO,
    };
    let broker = &running[0].broker;
    let fetches = (0..20).map(|_| {
        broker.fetch(
            partition,
            position,
            limits,
            Holder::Response,
            quorate_auth::Tenant::Privileged,
        )
    });
    let mut unread = Vec::new();
    for result in join_all(fetches).await {
        match result {
            Ok(fetched) => unread.push(fetched),
            Err(error) => assert_eq!(error, FetchError::Throttled),
        }
    }
    let held: usize = unread.iter().map(|(fetched, _)| fetched.bytes.len()).sum();
    let room = fetch_bytes(&running[0]);
    assert!(
        unread.len() >= 4 && held == room.used && held <= room.limit,
        "{held} of {room:?}"
    );
    drop(unread);
    assert_eq!(fetch_bytes(&running[0]).used, 0);
    finish(running).await;
}

/// Records that are far larger after decompression come in small responses, and none is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_readers_of_compressed_batches_leave_memory_for_others() {
    slow_readers_leave_room(64, Compression::Lz4, 1 << 20).await;
}

/// The first readers keep one batch each, until only a quarter of the memory is left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_readers_of_large_batches_leave_memory_for_others() {
    slow_readers_leave_room(16, Compression::None, 4 << 20).await;
}

/// Reads batches of `records_each` records while other readers have stopped reading.
async fn slow_readers_leave_room(records_each: usize, compression: Compression, room: usize) {
    const SLOW: usize = 10;
    const BATCHES: usize = 4;
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), |settings| {
        settings.fetch_bytes = room;
    })
    .await;
    let at = &plan[0].1;
    eventually("a topic", || create_of(at, 1, 1)).await;
    for _ in 0..BATCHES {
        produce_zeros(at, records_each, compression).await;
    }
    let request = v1::ConsumeRequest {
        topic: "t".into(),
        start: Some(v1::consume_request::Start::Position(
            v1::Position::Earliest.into(),
        )),
        until_end: true,
        ..Default::default()
    };
    let mut slow = Vec::new();
    for _ in 0..SLOW {
        let mut client = ConsumerClient::new(channel(at).await);
        let mut records = client.consume(request.clone()).await.unwrap().into_inner();
        let first = timeout(DEADLINE, records.message()).await.unwrap();
        assert!(first.unwrap().is_some());
        slow.push(records);
    }
    let mut client = ConsumerClient::new(channel(at).await);
    let mut records = client.consume(request).await.unwrap().into_inner();
    let mut next = 0;
    while let Some(response) = timeout(DEADLINE, records.message()).await.unwrap().unwrap() {
        for record in response.records {
            assert_eq!((record.offset, record.value.unwrap().len()), (next, RECORD));
            next += 1;
        }
    }
    assert_eq!(next as usize, BATCHES * records_each);
    drop(slow);
    eventually("room is given back", || async {
        match fetch_bytes(&running[0]).used {
            0 => Ok(()),
            used => Err(format!("{used} bytes are held")),
        }
    })
    .await;
    finish(running).await;
}

/// A record that needs all the memory after decompression waits for it without holding its batch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_needs_all_the_memory_is_delivered() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), |settings| {
        settings.fetch_bytes = 4 << 20;
    })
    .await;
    let at = &plan[0].1;
    eventually("a topic", || create_of(at, 1, 1)).await;
    // First random bytes, so that the compressed batch exceeds the stream's own share, then zeros.
    let mut value: Vec<u8> = (0..25_000_u32)
        .flat_map(|number| number.wrapping_mul(0x9e37_79b9).to_le_bytes())
        .collect();
    value.resize(3 << 20, 0);
    let mut builder = BatchBuilder::new(Compression::Lz4);
    builder.push(Timestamp::now(), None, Some(&value), &[]);
    let batch = builder.build().bytes().clone();
    assert!(batch.len() > 64 << 10, "{}", batch.len());
    let whole = v1::ProduceRequest {
        payload: Some(v1::produce_request::Payload::Batch(batch)),
        ..request(0, 0)
    };
    eventually("the batch is acknowledged", || {
        let attempt = whole.clone();
        async move {
            let produced = ProducerClient::new(channel(at).await)
                .produce(attempt)
                .await;
            produced.map_err(|status| status.to_string())
        }
    })
    .await;
    let request = v1::ConsumeRequest {
        topic: "t".into(),
        until_end: true,
        start: Some(v1::consume_request::Start::Position(
            v1::Position::Earliest.into(),
        )),
        ..Default::default()
    };
    let mut client = ConsumerClient::new(channel(at).await);
    let mut records = client.consume(request).await.unwrap().into_inner();
    let mut sizes = Vec::new();
    while let Some(response) = timeout(DEADLINE, records.message()).await.unwrap().unwrap() {
        let each = response.records.into_iter();
        sizes.extend(each.map(|record| record.value.unwrap().len()));
    }
    assert_eq!(sizes, [value.len()]);
    finish(running).await;
}
