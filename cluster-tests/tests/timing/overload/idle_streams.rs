//! A gRPC stream that is idle must not keep the buffer of a large message that it once carried, because no budget covers
//! that memory.

use std::collections::BTreeMap;

use cluster_tests::{Cluster, MachineLock, eventually, record_figure};
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_record::{BatchBuilder, Compression};
use quorate_types::Timestamp;
use tokio_stream::{Stream, StreamExt};

use crate::resources::{mebibytes, memory, memory_growth};
use crate::steady::binary;

const TOPIC: &str = "large";
const MESSAGE_BYTES: usize = 2 << 20;
/// The number of streams of each kind.
const STREAMS: usize = 100;
/// If the streams of only one kind kept their buffers, a node would grow by twice this much.
const MAX_GROWTH: u64 = (STREAMS * MESSAGE_BYTES / 2) as u64;

/// A request stream that stays open after its only message.
fn only<T>(message: T) -> impl Stream<Item = T> {
    tokio_stream::once(message).chain(tokio_stream::pending())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_streams_do_not_keep_the_buffers_of_large_messages() {
    let _machine = MachineLock::exclusive();
    let cluster = Cluster::start_with(&binary(), &["--tail-cache-bytes", "8MiB"]).await;
    let config = BTreeMap::from([(
        "max.message.bytes".to_owned(),
        (2 * MESSAGE_BYTES).to_string(),
    )]);
    let creation = cluster.client.create_topic(TOPIC, 1, 1, config);
    creation.await.unwrap();
    cluster.all_in_sync(TOPIC).await;

    // The other node forwards the writes, so that both ends of a stream between nodes are covered too.
    let leader = cluster.leader(TOPIC, 0).await.get() as usize - 1;
    let addresses = cluster.processes.addresses();
    let other = &addresses[(leader + 1) % addresses.len()];
    let connection = ProducerClient::connect(format!("http://{other}"));
    let mut producer = connection.await.unwrap();

    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(Timestamp::now(), None, Some(&vec![7; MESSAGE_BYTES]), &[]);
    let batch = builder.build().bytes().clone();
    let produce = v1::ProduceRequest {
        topic: TOPIC.to_owned(),
        partition: Some(0),
        payload: Some(v1::produce_request::Payload::Batch(batch)),
        ..v1::ProduceRequest::default()
    };
    eventually("the first write", || {
        let mut producer = producer.clone();
        let request = produce.clone();
        async move { producer.produce(request).await }
    })
    .await;
    let initial_memory = memory(&cluster);

    let mut open_streams = Vec::new();
    for _ in 0..STREAMS {
        let request = only(v1::ProduceStreamRequest {
            request_id: 1,
            request: Some(produce.clone()),
        });
        let mut writes = producer.produce_stream(request).await.unwrap().into_inner();
        let result = writes.message().await.unwrap().unwrap().result;
        let is_written = matches!(
            result,
            Some(v1::produce_stream_response::Result::Response(_))
        );
        assert!(is_written, "{result:?}");

        let connection = ConsumerClient::connect(format!("http://{}", addresses[leader]));
        let mut consumer = connection.await.unwrap();
        let request = only(v1::FetchStreamRequest {
            request_id: 1,
            request: Some(v1::FetchRequest {
                topic: TOPIC.to_owned(),
                ..v1::FetchRequest::default()
            }),
        });
        let mut fetches = consumer.fetch_stream(request).await.unwrap().into_inner();
        match fetches.message().await.unwrap().unwrap().result {
            Some(v1::fetch_stream_response::Result::Response(response)) => {
                assert!(response.batches.len() > MESSAGE_BYTES);
            }
            other => panic!("{other:?}"),
        }
        open_streams.push((writes, fetches));
    }

    let growth = memory_growth(&cluster, &initial_memory);
    record_figure("growth of a node's memory", mebibytes(growth), "MiB");
    assert!(growth < MAX_GROWTH, "a node grew by {growth} bytes");
}
