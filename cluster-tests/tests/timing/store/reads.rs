//! Measurements of reads from the store (TS-12, TS-13, TS-15). They use the records that `history` has written.

use std::sync::Arc;
use std::time::Duration;

use cluster_tests::http::HttpRequest;
use cluster_tests::queues::restart_node;
use cluster_tests::store::{
    RECORD_BYTES, TieredCluster, check_record, check_records, local_start, timestamp_at,
};
use cluster_tests::{GapStats, eventually, resident, variable};
use quorate_client::{
    Client, ClientOptions, ConsumerOptions, ProducerOptions, ProducerRecord, TopicPartition,
    TopicPartitionOffset,
};
use quorate_record::BatchHeader;
use quorate_types::{Offset, PartitionId};
use quorate_workload::Monitor;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, interval, sleep, timeout_at};

use crate::noisy_neighbor::kafka::{FETCH_VERSION, KafkaConnection, check, fetch_request};
use crate::size::probe::probe_machine;
use crate::store::figures::StoreFigures;
use crate::store::setup::{TOPIC, megabytes};

const FIRST: PartitionId = PartitionId::new(0);
const CURRENT: &str = "current";
/// The number of new records whose latency is measured, and the interval between them.
const NEW_RECORDS: usize = 2_000;
const NEW_RECORD_INTERVAL: Duration = Duration::from_millis(10);
/// After gigabytes of writes, a virtual disk can stall every sync for a quarter of a second. The time in which a sync outside
/// the nodes takes longer than this does not count toward the latency of a new record.
const DISK_STALL: Duration = Duration::from_millis(100);
/// How long the readers at random offsets read.
const READ_TIME: Duration = Duration::from_secs(30);

/// Reads and checks one whole partition, while each request to the store takes `delay` longer.
pub async fn measure_throughput(
    cluster: &TieredCluster,
    partition: u32,
    end: u64,
    delay: Duration,
    bound: f64,
    figures: &mut StoreFigures,
) {
    cluster.store.delay(delay);
    let started = Instant::now();
    check_records(&cluster.client, TOPIC, partition, 0..end).await;
    let rate = megabytes(end * RECORD_BYTES) / started.elapsed().as_secs_f64();
    cluster.store.delay(Duration::ZERO);

    figures.at_least(
        &format!("one partition with {} ms of delay", delay.as_millis()),
        rate,
        bound,
        "MB/s",
    );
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
pub async fn count_lookup_requests(cluster: &TieredCluster, end: u64, figures: &mut StoreFigures) {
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
    figures.at_most(
        &format!("a lookup by time among {objects} objects"),
        max_requests as f64,
        20.0,
        "requests",
    );
}

/// Writes records at a steady rate, and returns the time at which each was sent.
async fn write_new_records(client: Client, partition: PartitionId) -> Vec<Instant> {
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
    for _ in 0..NEW_RECORDS {
        ticks.tick().await;
        times.push(Instant::now());
        producer.send(CURRENT, record).await.unwrap();
    }
    producer.close().await;
    times
}

/// Kafka's consumers fetch all partitions of a node in one request, so a slow store could delay the new records too.
pub async fn measure_new_records_beside_old_ones(
    cluster: &TieredCluster,
    figures: &mut StoreFigures,
) {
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

    let monitor = Arc::<Monitor>::default();
    let stop_guard = monitor.stop.clone().drop_guard();
    let file = tempfile::tempfile_in(cluster.processes.directory()).unwrap();
    let probe = spawn_blocking(move || probe_machine(&file, &monitor));

    cluster.store.delay(Duration::from_secs(2));
    let writer = tokio::spawn(write_new_records(
        cluster.client.clone(),
        PartitionId::new(current.unsigned_abs()),
    ));
    let deadline = Instant::now() + 5 * NEW_RECORD_INTERVAL * NEW_RECORDS as u32;
    let mut old_offset = 0;
    let mut arrivals = Vec::new();
    while arrivals.len() < NEW_RECORDS {
        assert!(
            Instant::now() < deadline,
            "only {} new records have arrived",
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
    drop(stop_guard);
    let probe = probe.await.unwrap();

    let mut latencies = GapStats::default();
    let mut without_stalls = GapStats::default();
    for (sent_at, arrived_at) in writer.await.unwrap().into_iter().zip(arrivals) {
        let latency = arrived_at - sent_at;
        latencies.add(latency);
        without_stalls.add(latency - probe.stalled_time(&(sent_at..arrived_at), DISK_STALL));
    }
    latencies.print("latencies of new records");
    without_stalls.print("the same without stalls of the disk");
    let p99 = without_stalls.percentile(99).as_secs_f64() * 1e3;
    figures.at_most("p99 of new records with 2 s of delay", p99, 100.0, "ms");
    // The nodes themselves could cause the stalls.
    let p99 = latencies.percentile(99).as_secs_f64() * 1e3;
    figures.at_most("the same with stalls of the disk", p99, 500.0, "ms");
    figures.at_least(
        "old records read meanwhile",
        megabytes(old_offset as u64 * RECORD_BYTES),
        0.1,
        "MB",
    );
}

/// Reads and checks records from `start` until the deadline, and returns their number.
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
    while let Ok(fetched) = timeout_at(deadline, consumer.poll()).await {
        for record in fetched.unwrap().unwrap().records {
            check_record(0, next, &record);
            next += 1;
        }
    }
    next - start
}

/// All readers read one partition, so one node serves them all.
pub async fn measure_many_readers(cluster: &mut TieredCluster, figures: &mut StoreFigures) {
    // Otherwise the memory that earlier reads have left behind would hide the growth.
    let nodes = cluster.processes.node_ids();
    for node in &nodes {
        cluster.processes.kill(*node).unwrap();
        restart_node(cluster, *node, TOPIC).await;
    }
    let memory = || -> Vec<u64> {
        let pids = nodes
            .iter()
            .map(|node| cluster.processes.pid(*node).unwrap().unwrap());
        pids.map(|pid| resident(pid).unwrap()).collect()
    };
    let initial_memory = memory();

    let remote_records = local_start(&cluster.client, TOPIC, 0).await;
    let deadline = Instant::now() + READ_TIME;
    let mut readers = JoinSet::new();
    for _ in 0..variable("READERS", 200) {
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
        for (now, initial) in memory().into_iter().zip(&initial_memory) {
            max_growth = now.saturating_sub(*initial).max(max_growth);
        }
    }

    let counts = readers.join_all().await;
    let total = megabytes(counts.iter().sum::<u64>() * RECORD_BYTES);
    let reads = store_reads(cluster).await;
    println!(
        "{} readers at random offsets read {total:.0} MB in {READ_TIME:?}, with {reads} requests",
        counts.len()
    );
    let stuck_readers = counts.iter().filter(|count| **count == 0).count();
    figures.at_most(
        "readers without any record",
        stuck_readers as f64,
        0.0,
        "readers",
    );
    figures.at_most(
        "growth of a node's memory",
        megabytes(max_growth),
        250.0,
        "MB",
    );
}
