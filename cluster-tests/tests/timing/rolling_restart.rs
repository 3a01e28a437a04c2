//! Rolling restarts of three nodes under a steady load (OPS-26, OPS-27): no partition falls below `min.insync.replicas`,
//! and no write fails. In each round, every node is stopped once.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::{
    Cluster, CommandResult, GapStats, MachineLock, by_tier, eventually, record_duration,
    record_figure,
};
use quorate_client::{Client, ClientOptions, Delivery, ProducerOptions, ProducerRecord};
use quorate_types::{NodeId, PartitionId};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::steady::{self, FLAGS, PARTITIONS, TOPIC, binary};

const MIN_ISR: usize = 2;
const RECORD_BYTES: usize = 10_000;
/// More records than fit in the producer's buffer, which is what limits them.
const MAX_PENDING: usize = 10_000;

/// What the operator waits for before stopping the next node.
#[derive(Debug, Clone, Copy)]
enum Pace {
    Readiness,
    Registration,
}

#[derive(Debug, Default)]
struct LoadReport {
    acknowledged: u64,
    failed: u64,
    longest_wait: Duration,
}

/// Writes `rate` MB/s with `acks=all` until `stop` is canceled. After a delay, it makes up for the missed records.
async fn write(client: Client, rate: u64, stop: CancellationToken) -> LoadReport {
    let producer = client.producer(ProducerOptions::default());
    let (queue, mut deliveries) = mpsc::channel::<(Instant, Delivery)>(MAX_PENDING);

    let send = async {
        let value = vec![7; RECORD_BYTES];
        let mut ticker = interval(Duration::from_micros(RECORD_BYTES as u64 / rate));
        for partition in (0..PARTITIONS).cycle() {
            if stop.is_cancelled() {
                break;
            }
            let scheduled = ticker.tick().await;
            let record = ProducerRecord {
                value: Some(&value),
                partition: Some(PartitionId::new(partition)),
                ..ProducerRecord::default()
            };
            let delivery = producer.send(TOPIC, record).await.unwrap();
            assert!(queue.send((scheduled, delivery)).await.is_ok());
        }
        drop(queue);
    };
    let count = async {
        let mut report = LoadReport::default();
        while let Some((scheduled, delivery)) = deliveries.recv().await {
            match delivery.wait().await {
                Ok(_) => report.acknowledged += 1,
                Err(_) => report.failed += 1,
            }
            report.longest_wait = report.longest_wait.max(scheduled.elapsed());
        }
        report
    };
    tokio::join!(send, count).1
}

/// The broker epoch of a node, as the node itself sees it.
async fn own_epoch(cluster: &Cluster, node: NodeId) -> Result<i64, String> {
    let client = Client::new(vec![cluster.address_of(node)], ClientOptions::default()).unwrap();
    let description = client
        .describe_nodes()
        .await
        .map_err(|error| error.to_string())?;
    let broker = description
        .brokers
        .iter()
        .find(|broker| broker.node_id == node.get());
    broker
        .map(|broker| broker.broker_epoch)
        .ok_or_else(|| "it has no image yet".to_owned())
}

/// Starts a node whose last registration had `old_epoch`, and waits as an operator would.
async fn start(cluster: &mut Cluster, node: NodeId, old_epoch: i64, pace: Pace) {
    cluster.processes.start_node(node).unwrap();
    let address = cluster.address_of(node);
    match pace {
        Pace::Readiness => {
            let arguments = format!("healthcheck --wait --timeout 60s --bootstrap {address}");
            CommandResult::of(&binary(), &arguments).await.success();
        }
        Pace::Registration => {
            eventually("the node to register", || async {
                tokio::net::TcpStream::connect(address.to_string())
                    .await
                    .map_err(|error| error.to_string())?;
                let epoch = own_epoch(cluster, node).await?;
                (epoch > old_epoch)
                    .then_some(())
                    .ok_or(format!("it is at epoch {epoch}"))
            })
            .await;
        }
    }
}

async fn restart_all(pace: Pace) {
    let _machine = MachineLock::exclusive();
    let rounds: usize = by_tier(1, 1, 10);
    // The seconds for which a node stays away, and the load in MB/s.
    let away: u64 = by_tier(1, 3, 10);
    let rate: u64 = by_tier(2, 20, 20);

    // With readiness alone, no shutdown is delayed: a timeout of 3 s leaves no time for that.
    let shutdown_timeout = match pace {
        Pace::Readiness => "3s",
        Pace::Registration => "60s",
    };
    let flags = [
        &FLAGS,
        &["--shutdown-timeout", shutdown_timeout],
        &["--delete-grace", "0s"],
        steady::patience(),
    ]
    .concat();
    let mut cluster = Cluster::start_with(&binary(), &flags).await;
    // The logs keep three times what a node misses, so that it has to copy all of that.
    let retention = 3 * (away + 1) * rate * 1_000_000 / u64::from(PARTITIONS);
    let config = [
        ("min.insync.replicas", MIN_ISR as u64),
        ("retention.bytes", retention),
        ("segment.bytes", 32 << 20),
    ];
    let config = BTreeMap::from(config.map(|(key, value)| (key.to_owned(), value.to_string())));
    cluster
        .client
        .create_topic(TOPIC, PARTITIONS, 3, config)
        .await
        .unwrap();
    cluster.all_in_sync(TOPIC).await;

    let stop = CancellationToken::new();
    let began = Instant::now();
    let load = tokio::spawn(write(cluster.client.clone(), rate, stop.clone()));
    let mut stops = GapStats::default();
    let mut starts = GapStats::default();
    let nodes = cluster.processes.node_ids();
    for node in nodes.repeat(rounds) {
        let epoch = own_epoch(&cluster, node).await.unwrap();
        let asked = Instant::now();
        cluster.processes.terminate(node).unwrap();
        cluster.stopped_cleanly(node).await;
        stops.add(asked.elapsed());

        sleep(Duration::from_secs(away)).await;
        let started = Instant::now();
        start(&mut cluster, node, epoch, pace).await;
        starts.add(started.elapsed());
    }
    cluster.all_active().await;
    stop.cancel();
    let report = load.await.unwrap();
    let reached =
        (report.acknowledged * RECORD_BYTES as u64) as f64 / 1e6 / began.elapsed().as_secs_f64();

    let events = steady::events(&cluster).await;
    let count = |kind: &str| events.iter().filter(|event| event.kind == kind).count();
    assert_eq!(
        count("broker-shutting-down"),
        3 * rounds,
        "the history must be complete"
    );
    let has_isr =
        |kind: &str| ["isr-changed", "leader-elected", "partition-offline"].contains(&kind);
    let changes = events.iter().filter(|event| has_isr(&event.kind));
    let below_minimum: Vec<_> = changes
        .filter(|event| event.isr.len() < MIN_ISR)
        .map(|event| &event.text)
        .collect();
    let logs = nodes.iter().map(|node| cluster.log_of(*node));
    let delays: usize = logs
        .map(|log| log.matches("delaying the shutdown").count())
        .sum();

    println!(
        "the controller delayed {delays} of {} shutdowns",
        3 * rounds
    );
    record_figure("write rate", reached, "MB/s");
    record_duration("slowest write", report.longest_wait);
    stops.record("from SIGTERM to the exit");
    starts.record("from the start to the next SIGTERM");

    assert!(below_minimum.is_empty(), "{below_minimum:#?}");
    assert_eq!(report.failed, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_for_readiness_keeps_every_partition_writable() {
    restart_all(Pace::Readiness).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn so_does_stopping_the_next_node_as_soon_as_the_last_has_registered() {
    restart_all(Pace::Registration).await;
}
