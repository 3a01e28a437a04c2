//! Measurements of reads from the store (TS-12, TS-13, TS-15). They use the records that `history` has written.

use std::time::Duration;

use cluster_tests::http::HttpRequest;
use cluster_tests::queues::restart_node;
use cluster_tests::store::{
    RECORD_BYTES, TieredCluster, check_record, check_records, local_start, timestamp_at,
};
use cluster_tests::{GapStats, by_tier, eventually, record_figure};
use quorate_client::{
    Client, ClientOptions, ConsumerOptions, ProducerOptions, ProducerRecord, TopicPartition,
    TopicPartitionOffset,
};
use quorate_record::BatchHeader;
use quorate_types::{Offset, PartitionId};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout_at};

use crate::noisy_neighbor::kafka::{FETCH_VERSION, KafkaConnection, check, fetch_request};
use crate::resources::{mebibytes, memory, memory_growth};
use crate::store::setup::{TOPIC, megabytes};

const FIRST: PartitionId = PartitionId::new(0);
const CURRENT: &str = "current";
const NEW_RECORD_INTERVAL: Duration = Duration::from_millis(10);
/// The delay of each request to the store while new records are read.
const STORE_DELAY: Duration = Duration::from_secs(2);
/// The longest wait for records.
const PATIENCE: Duration = Duration::from_secs(100);
/// A binary search among the objects stays below this at every size, while a scan at the full size does not.
const MAX_LOOKUP_REQUESTS: u64 = 20;
/// The number of readers at random offsets.
const READERS: usize = 200;
/// What readers may take of the default `memory`, in bytes: a sixteenth for blocks from the store (TS-15), and two elevenths
/// for responses (`fetch-bytes`).
const READ_BUDGET: u64 = (1408 / 16 + 1408 * 2 / 11) << 20;

/// Reads and checks one whole partition, while each request to the store takes `delay` longer.
pub async fn measure_throughput(
    cluster: &TieredCluster,
    partition: u32,
    end: u64,
    delay: Duration,
) {
    cluster.store.delay(delay);
    let started = Instant::now();
    check_records(&cluster.client, TOPIC, partition, 0..end).await;
    let rate = megabytes(end * RECORD_BYTES) / started.elapsed().as_secs_f64();
    cluster.store.delay(Duration::ZERO);

    let name = format!("one partition with {} ms of delay", delay.as_millis());
    record_figure(&name, rate, "MB/s");
}

/// The number of reads that all nodes have sent to the store.
async fn store_reads(cluster: &TieredCluster) -> u64 {
    let mut total = 0;
    for node in cluster.processes.addresses() {
        let metrics = HttpRequest::get("/metrics").send(&node).await.body;
        for line in metrics.lines() {
            if line.starts_with("quorate_store_requests_total{")
                && line.contains(r#"operation="get""#)
            {
                total += line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
            }
        }
    }
    total
}

/// A unit test of `replication` counts the requests for 10,000 objects, which would take hours to write here.
pub async fn count_lookup_requests(cluster: &TieredCluster, end: u64) {
    let partition = TopicPartition::new(TOPIC, FIRST);
    let mut max_requests = 0;
    for _ in 0..20 {
        let offset = rand::random_range(0..end);
        let reads_before = store_reads(cluster).await;
        let result = cluster
            .client
            .offset_at_time(&partition, timestamp_at(offset))
            .await;
        assert_eq!(result.unwrap(), Some(Offset::new(offset)));
        max_requests = max_requests.max(store_reads(cluster).await - reads_before);
    }

    let paths = cluster.store.objects_of(TOPIC).await;
    let objects = paths.iter().filter(|path| path.contains("/0/")).count();
    assert!(max_requests > 0, "no lookup has reached the store");
    record_figure("lookup by time", max_requests as f64, "requests");
    assert!(
        max_requests <= MAX_LOOKUP_REQUESTS,
        "{max_requests} requests for {objects} objects"
    );
}

/// Writes records at a steady rate, and returns the time at which each was sent.
async fn write_new_records(client: Client, partition: PartitionId, count: usize) -> Vec<Instant> {
    let producer = client.producer(ProducerOptions {
        linger: Duration::ZERO,
        ..ProducerOptions::default()
    });
    let record = ProducerRecord {
        partition: Some(partition),
        ..ProducerRecord::default()
    };

    let mut ticks = interval(NEW_RECORD_INTERVAL);
    let mut times = Vec::new();
    for _ in 0..count {
        ticks.tick().await;
        times.push(Instant::now());
        producer.send(CURRENT, record).await.unwrap();
    }
    producer.close().await;
    times
}

/// Kafka's consumers fetch all partitions of a node in one request, so a slow store could delay the new records too.
pub async fn measure_new_records_beside_old_ones(cluster: &TieredCluster) {
    cluster.set("balance", "off").await;
    cluster.create_topic(CURRENT, 3, 3, &[]).await;
    let (leader, current) = eventually("a node that leads both partitions", || async {
        let leader = cluster.leader(TOPIC, 0).await;
        let partitions = cluster
            .client
            .describe_topic(CURRENT)
            .await
            .unwrap()
            .partitions;
        let current = partitions
            .iter()
            .find(|partition| partition.leader == Some(leader.get()));
        current
            .map(|partition| (leader, partition.partition))
            .ok_or("there is none")
    })
    .await;
    let node = &cluster.processes.kafka_addresses()[leader.get() as usize - 1];
    let mut connection = KafkaConnection::open_without_login(node).await.unwrap();
    // The metadata names the leader of a new partition before that node has opened its log.
    eventually("the leader to serve the new partition", || async {
        let mut connection = KafkaConnection::open_without_login(node).await?;
        let request = fetch_request(CURRENT, current, 0);
        let response = connection.call(FETCH_VERSION, &request).await?;
        check(response.responses[0].partitions[0].error_code)
    })
    .await;

    cluster.store.delay(STORE_DELAY);
    let count = by_tier(600, 600, 2_000);
    let writer = tokio::spawn(write_new_records(
        cluster.client.clone(),
        PartitionId::new(current.unsigned_abs()),
        count,
    ));
    let deadline = Instant::now() + PATIENCE;
    let mut old_offset = 0;
    let mut arrivals = Vec::new();
    while arrivals.len() < count || old_offset == 0 {
        assert!(
            Instant::now() < deadline,
            "only {} new and {old_offset} old records have arrived",
            arrivals.len()
        );
        let mut request = fetch_request(TOPIC, 0, old_offset);
        request
            .topics
            .extend(fetch_request(CURRENT, current, arrivals.len() as i64).topics);
        let response = connection.call(FETCH_VERSION, &request).await.unwrap();

        for topic in response.responses {
            let partition = &topic.partitions[0];
            check(partition.error_code).unwrap();
            let Some(last) =
                BatchHeader::read_all(partition.records.as_deref().unwrap_or_default()).last()
            else {
                continue;
            };
            if topic.topic.as_str() == CURRENT {
                arrivals.resize(last.end_offset().get() as usize, Instant::now());
            } else {
                old_offset = last.end_offset().to_signed();
            }
        }
    }
    cluster.store.delay(Duration::ZERO);

    let mut latencies = GapStats::default();
    for (sent_at, arrived_at) in writer.await.unwrap().into_iter().zip(arrivals) {
        latencies.add(arrived_at - sent_at);
    }
    latencies.record("latency of new records beside a slow store");
    // If fetches waited for the store, half of the new records would wait for more than half of its delay.
    let p90 = latencies.percentile(90);
    assert!(p90 < STORE_DELAY / 2, "new records took {p90:?}");
}

/// Reads and checks records from `start` until the deadline, and returns their number. Waits longer for the first ones,
/// because no reader may starve.
async fn read_until(client: Client, start: u64, deadline: Instant) -> u64 {
    let position = TopicPartitionOffset {
        topic: TOPIC.to_owned(),
        partition: FIRST,
        offset: Offset::new(start),
    };
    let options = ConsumerOptions {
        buffered: 1,
        ..ConsumerOptions::default()
    };
    let mut consumer = client.consumer(vec![position], options);

    let mut next = start;
    loop {
        let patience = if next == start {
            PATIENCE
        } else {
            Duration::ZERO
        };
        let Ok(fetched) = timeout_at(deadline + patience, consumer.poll()).await else {
            break;
        };
        for record in fetched.unwrap().unwrap().records {
            check_record(0, next, &record);
            next += 1;
        }
    }

    assert!(next > start, "a reader got no record");
    next - start
}

/// All readers read one partition, so one node serves them all.
pub async fn measure_many_readers(cluster: &mut TieredCluster) {
    // Otherwise the memory that earlier reads have left behind would hide the growth.
    let nodes = cluster.processes.node_ids();
    for node in &nodes {
        cluster.processes.kill(*node).unwrap();
        restart_node(cluster, *node, TOPIC).await;
    }
    let initial_memory = memory(cluster);

    let remote_records = local_start(&cluster.client, TOPIC, 0).await;
    let read_time = Duration::from_secs(by_tier(8, 8, 30));
    let deadline = Instant::now() + read_time;
    let mut readers = JoinSet::new();
    for _ in 0..READERS {
        let client = Client::new(cluster.processes.addresses(), ClientOptions::default()).unwrap();
        readers.spawn(read_until(
            client,
            rand::random_range(0..remote_records),
            deadline,
        ));
    }

    let mut max_growth = 0;
    while Instant::now() < deadline {
        sleep(Duration::from_millis(50)).await;
        max_growth = memory_growth(cluster, &initial_memory).max(max_growth);
    }

    let counts = readers.join_all().await;
    let total = megabytes(counts.iter().sum::<u64>() * RECORD_BYTES);
    let reads = store_reads(cluster).await;
    println!("{READERS} readers at random offsets read {total:.0} MB with {reads} requests");
    record_figure("all readers", total / read_time.as_secs_f64(), "MB/s");
    record_figure("growth of a node's memory", mebibytes(max_growth), "MiB");
    assert!(
        max_growth <= READ_BUDGET,
        "a node grew by {max_growth} bytes"
    );
}
