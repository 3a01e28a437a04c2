//! The load of `bench produce`: writes to one topic, in batches or with one request per record.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_client::{Client, ProducerOptions};
use quorate_macros::boxed;
use tokio::task::JoinHandle;
use tokio::time::sleep_until;

use crate::cpu::{CpuTime, Processes};
use crate::drive::batch_sink::BatchSink;
use crate::drive::request_sink::{RequestOptions, RequestSink};
use crate::drive::schedule::{Plan, Schedule};
use crate::drive::{SendStats, Sink, Tally, drive};
use crate::monitor::Monitor;
use crate::payload::Payload;
use crate::report::{LoadFailed, Report, millis};

/// Options of a load that writes.
#[derive(Debug, Clone)]
pub struct ProduceOptions {
    /// The topic, which must exist.
    pub topic: String,
    /// How long and how fast.
    pub plan: Plan,
    /// The size of a record's value; there are no keys.
    pub record_bytes: usize,
    /// The maximum number of unacknowledged records per producer.
    pub max_in_flight: usize,
    /// Options of the producers. With `one_per_request`, only acks, compression and request
    /// timeout apply.
    pub producer: ProducerOptions,
    /// Whether each record is sent in its own request, on one stream per producer.
    pub one_per_request: bool,
}

/// Writes with one producer per client, and returns a report.
///
/// # Errors
/// [`LoadFailed`] if the load could not start or a task panicked. Records that fail are counted.
#[boxed]
pub async fn produce(
    clients: &[Client],
    options: &ProduceOptions,
    monitor: &Arc<Monitor>,
) -> Result<Report, LoadFailed> {
    let partitions = partitions_of(clients, &options.topic).await?;
    let processes = find_processes(clients).await?;
    if !options.one_per_request {
        let sinks = batch_sinks(clients, options, partitions);
        return run(sinks, options, processes, monitor).await;
    }

    let requests = RequestOptions {
        acks: options.producer.acks,
        compression: options.producer.compression,
        timeout: options.producer.request_timeout,
    };
    let mut sinks = Vec::new();
    for (index, client) in clients.iter().enumerate() {
        let mut sink = RequestSink::new(client, requests, &options.topic, partitions, index);
        let result = sink.open().await;
        result.map_err(LoadFailed::client("cannot open a stream"))?;
        sinks.push(sink);
    }
    run(sinks, options, processes, monitor).await
}

pub(crate) async fn run<S: Sink>(
    sinks: Vec<S>,
    options: &ProduceOptions,
    processes: Processes,
    monitor: &Arc<Monitor>,
) -> Result<Report, LoadFailed> {
    let payload = Payload::new(options.record_bytes, None);
    let schedule = Arc::new(Schedule::new(Instant::now(), options.plan));
    let meter = CpuMeter::start(processes, schedule.measure_from());
    let max_in_flight = options.max_in_flight;
    let (tally, stats) = drive(sinks, &schedule, &payload, max_in_flight, monitor).await?;
    Ok(report(tally, &stats, &schedule, payload.size(), meter, monitor).await)
}

/// Creates one producer per client, each starting at a different partition.
pub(crate) fn batch_sinks(
    clients: &[Client],
    options: &ProduceOptions,
    partitions: u32,
) -> Vec<BatchSink> {
    let producers = clients.iter().enumerate();
    producers
        .map(|(index, client)| {
            let bytes = options.record_bytes;
            BatchSink::new(
                client,
                options.producer,
                &options.topic,
                partitions,
                bytes,
                index,
            )
        })
        .collect()
}

/// Returns the topic's partition count. As a side effect, every client learns the leaders.
pub(crate) async fn partitions_of(clients: &[Client], topic: &str) -> Result<u32, LoadFailed> {
    let mut partitions = 0;
    for client in clients {
        let response = client.topic(topic).await;
        let info = response.map_err(LoadFailed::client("cannot look up the topic"))?;
        partitions = u32::try_from(info.partitions.len()).unwrap_or(u32::MAX);
    }
    Ok(partitions)
}

/// Finds the nodes' processes, if they run on this machine.
pub(crate) async fn find_processes(clients: &[Client]) -> Result<Processes, LoadFailed> {
    let Some(client) = clients.first() else {
        return Ok(Processes::default());
    };
    let response = client.refresh().await;
    let metadata = response.map_err(LoadFailed::client("the cluster is not responding"))?;
    let nodes: Vec<_> = metadata.brokers.values().cloned().collect();
    Ok(tokio::task::spawn_blocking(move || Processes::find(&nodes)).await?)
}

/// Measures CPU time from the end of the warm-up.
pub(crate) struct CpuMeter {
    processes: Processes,
    before: JoinHandle<CpuTime>,
}

impl CpuMeter {
    pub(crate) fn start(processes: Processes, from: Instant) -> Self {
        let task_processes = processes.clone();
        let before = tokio::spawn(async move {
            sleep_until(from.into()).await;
            task_processes.cpu()
        });
        Self { processes, before }
    }

    /// Returns the CPU seconds of this process and of the nodes, or zero and `None` if the warm-up never ended.
    pub(crate) async fn finish(self) -> (f64, Option<f64>) {
        if !self.before.is_finished() {
            self.before.abort();
        }
        match self.before.await {
            Ok(before) => self.processes.cpu().since(&before),
            Err(_) => (0.0, None),
        }
    }
}

/// Builds the report of a load that wrote records.
pub(crate) async fn report(
    tally: Tally,
    stats: &SendStats,
    schedule: &Schedule,
    record_bytes: usize,
    meter: CpuMeter,
    monitor: &Monitor,
) -> Report {
    let (cpu_seconds, nodes_cpu_seconds) = meter.finish().await;
    let elapsed = tally.last.map_or(Duration::ZERO, |last| {
        last.saturating_duration_since(schedule.measure_from())
    });

    let mut report = Report {
        records: tally.succeeded,
        warm_up_records: tally.warm_up,
        failed: tally.failed,
        first_error: tally.first_error,
        latency: tally.latencies.percentiles(),
        behind_ms: schedule.is_open_loop().then(|| millis(stats.behind)),
        buffer_wait_ms: millis(stats.waited),
        stopped_early: monitor.stop.is_cancelled(),
        cpu_seconds,
        nodes_cpu_seconds,
        ..Report::default()
    };
    report.set_rates(tally.succeeded * record_bytes as u64, elapsed);
    report
}
