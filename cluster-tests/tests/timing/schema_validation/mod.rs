//! What schema validation costs a producer (SR-18). The topics take turns in one cluster. The batches are built in advance
//! and not flushed, so that nearly all CPU time is the nodes'.

use std::time::Instant;

use bytes::Bytes;
use cluster_tests::http::{HttpRequest, avro_record, with_schema_id};
use cluster_tests::store::to_map;
use cluster_tests::{Cluster, MachineLock, by_tier, record_figure};
use futures::future::join_all;
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_record::BatchBuilder;
use quorate_types::{Compression, NodeId, Timestamp};
use rand::distr::{Alphanumeric, SampleString};

use crate::steady::{FLAGS, binary};

const PARTITIONS: u32 = 6;
/// With records of 100 bytes, a batch has about the 16 KiB of the Java producer's default.
const RECORDS_PER_BATCH: usize = 150;
const BATCHES_PER_PARTITION: usize = 400;
const VALIDATION: (&str, &str) = ("confluent.value.schema.validation", "true");
const TOPICS: [(&str, &[(&str, &str)]); 3] = [
    ("plain", &[]),
    ("ids", &[VALIDATION]),
    (
        "payloads",
        &[VALIDATION, ("schema.validation.payload", "true")],
    ),
];

fn build_batch(id: u32, compression: Compression) -> Bytes {
    let mut builder = BatchBuilder::new(compression);
    for _ in 0..RECORDS_PER_BATCH {
        // Two strings of 46 bytes, each after its length, and a small number.
        let text = Alphanumeric.sample_string(&mut rand::rng(), 46);
        let payload = [&[92], text.as_bytes(), &[92], text.as_bytes(), &[2]].concat();
        builder.push(
            Timestamp::from_millis(-1),
            None,
            Some(&with_schema_id(id, &payload)),
            &[],
        );
    }
    builder.build().bytes().clone()
}

/// Writes to each partition at its leader, and returns the records per second.
async fn measure(cluster: &Cluster, topic: &str, batch: &Bytes) -> f64 {
    let partitions = cluster
        .client
        .describe_topic(topic)
        .await
        .unwrap()
        .partitions;
    let started_at = Instant::now();

    join_all(partitions.iter().map(async |partition| {
        let leader = cluster.address_of(NodeId::new(partition.leader.unwrap()));
        let mut client = ProducerClient::connect(format!("http://{leader}"))
            .await
            .unwrap();
        let request = v1::ProduceRequest {
            topic: topic.to_owned(),
            partition: Some(partition.partition),
            payload: Some(Payload::Batch(batch.clone())),
            ..v1::ProduceRequest::default()
        };
        for _ in 0..BATCHES_PER_PARTITION {
            client.produce(request.clone()).await.unwrap();
        }
    }))
    .await;
    (partitions.len() * BATCHES_PER_PARTITION * RECORDS_PER_BATCH) as f64
        / started_at.elapsed().as_secs_f64()
}

#[tokio::test]
#[ignore = "long: it only measures"]
async fn validated_topics_compared_with_a_plain_one() {
    let _machine = MachineLock::exclusive();
    let rounds = by_tier(3, 9, 15);
    let cluster = Cluster::start_with(&binary(), &FLAGS).await;

    let schema = avro_record(
        r#"{"name":"a","type":"string"},{"name":"b","type":"string"},{"name":"c","type":"int"}"#,
    );
    let node = cluster.address_of(NodeId::new(1));
    let mut id = 0;
    for (topic, settings) in TOPICS {
        let config = to_map(&[settings, &[("durability", "page-cache")]].concat());
        cluster
            .client
            .create_topic(topic, PARTITIONS, 3, config)
            .await
            .unwrap();
        cluster.all_in_sync(topic).await;
        id = HttpRequest::register(&format!("{topic}-value"), &schema)
            .send(&node)
            .await
            .schema_id();
    }

    for compression in [Compression::None, Compression::Lz4] {
        let batch = build_batch(id, compression);
        let mut rates = [const { Vec::new() }; TOPICS.len()];
        for round in 0..rounds {
            for turn in 0..TOPICS.len() {
                let index = (round + turn) % TOPICS.len();
                rates[index].push(measure(&cluster, TOPICS[index].0, &batch).await);
            }
        }

        for ((topic, _), mut rates) in TOPICS.into_iter().zip(rates) {
            rates.sort_by(f64::total_cmp);
            println!(
                "{topic}, {compression}: {:.0} to {:.0} records/s",
                rates[0],
                rates[rounds - 1]
            );
            record_figure(
                &format!("{topic}, {compression}"),
                rates[rounds / 2],
                "records/s",
            );
        }
    }
}
