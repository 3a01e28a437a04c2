//! The load of `bench consume`: reads a topic from its beginning to its end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientError, ConsumerOptions, TopicPartitionOffset};
use quorate_macros::boxed;
use quorate_proto::v1::list_offsets_request::{Earliest, Latest, Position};
use quorate_types::{Offset, PartitionId};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use crate::latencies::Latencies;
use crate::monitor::Monitor;
use crate::produce_load::{CpuMeter, find_processes, partitions_of};
use crate::report::{LoadFailed, Report};
use crate::schedule::Plan;

/// Options of a load that reads.
#[derive(Debug, Clone)]
pub struct ConsumeOptions {
    /// The topic, which must exist.
    pub topic: String,
    /// When to stop: after a time or a number of records, whichever comes first. The rate is
    /// ignored, and records of the warm-up are not measured.
    pub plan: Plan,
    /// Options of the consumers.
    pub consumer: ConsumerOptions,
}

/// The records that a partition held when the load started.
#[derive(Debug, Clone, Copy)]
struct OffsetRange {
    partition: PartitionId,
    start: Offset,
    end: Offset,
}

/// What one consumer has read.
#[derive(Default)]
struct ReadTotals {
    latencies: Latencies,
    records: u64,
    bytes: u64,
    warm_up: u64,
    failed: u64,
    first_error: Option<String>,
    last: Option<Instant>,
}

/// Reads with one consumer per client, each with its share of the partitions, and reports.
/// Latencies are those of fetches that returned records.
///
/// # Errors
/// [`LoadFailed`] if the load could not start or a task panicked. Partitions that cannot be read
/// are counted.
#[boxed]
pub async fn consume(
    clients: &[Client],
    options: &ConsumeOptions,
    monitor: &Arc<Monitor>,
) -> Result<Report, LoadFailed> {
    let partitions = partitions_of(clients, &options.topic).await?;
    let mut shares: BTreeMap<usize, Vec<OffsetRange>> = BTreeMap::new();
    let mut available = 0;
    for number in 0..partitions {
        let index = number as usize % clients.len().max(1);
        let found = offset_range(&clients[index], &options.topic, PartitionId::new(number)).await;
        let range = found.map_err(LoadFailed::client("cannot look up the topic's offsets"))?;
        available += range.end.get() - range.start.get();
        shares.entry(index).or_default().push(range);
    }
    // Shared by all consumers.
    let wanted = options
        .plan
        .records
        .map_or(available, |most| available.min(most));
    let remaining = Arc::new(AtomicI64::new(i64::try_from(wanted).unwrap_or(i64::MAX)));
    let processes = find_processes(clients).await?;
    let begin = Instant::now();
    let measure_from = begin + options.plan.warm_up;
    let until = measure_from + options.plan.duration;
    let meter = CpuMeter::start(processes, measure_from);
    let mut readers = JoinSet::new();
    for (index, ranges) in shares {
        let reader = Reader {
            client: clients[index].clone(),
            options: options.clone(),
            ranges,
            measure_from,
            until,
            remaining: Arc::clone(&remaining),
            monitor: Arc::clone(monitor),
        };
        readers.spawn(reader.run());
    }
    let mut all = ReadTotals::default();
    while let Some(totals) = readers.join_next().await {
        all.add(totals?);
    }
    let (cpu_seconds, nodes_cpu_seconds) = meter.finish().await;
    let took = all.last.map_or(Duration::ZERO, |last| {
        last.saturating_duration_since(measure_from)
    });
    let mut report = Report {
        records: all.records,
        warm_up_records: all.warm_up,
        failed: all.failed,
        first_error: all.first_error,
        latency: all.latencies.percentiles(),
        stopped_early: monitor.stop.is_cancelled(),
        cpu_seconds,
        nodes_cpu_seconds,
        ..Report::default()
    };
    report.set_rates(all.bytes, took);
    Ok(report)
}

async fn offset_range(
    client: &Client,
    topic: &str,
    partition: PartitionId,
) -> Result<OffsetRange, ClientError> {
    let at = async |position| {
        let found = client.list_offset(topic, partition, position).await?;
        let wrong = |error| ClientError::Protocol(format!("{topic}-{partition}: {error}"));
        Offset::from_signed(found.unwrap_or(0)).map_err(wrong)
    };
    Ok(OffsetRange {
        partition,
        start: at(Position::Earliest(Earliest {})).await?,
        end: at(Position::Latest(Latest {})).await?,
    })
}

impl ReadTotals {
    fn add(&mut self, other: Self) {
        self.latencies.add(&other.latencies);
        self.records += other.records;
        self.bytes += other.bytes;
        self.warm_up += other.warm_up;
        self.failed += other.failed;
        self.first_error = self.first_error.take().or(other.first_error);
        self.last = self.last.max(other.last);
    }
}

struct Reader {
    client: Client,
    options: ConsumeOptions,
    ranges: Vec<OffsetRange>,
    measure_from: Instant,
    until: Instant,
    remaining: Arc<AtomicI64>,
    monitor: Arc<Monitor>,
}

impl Reader {
    async fn run(self) -> ReadTotals {
        let mut totals = ReadTotals::default();
        let mut open: BTreeMap<PartitionId, Offset> = self
            .ranges
            .iter()
            .filter(|range| range.start < range.end)
            .map(|range| (range.partition, range.end))
            .collect();
        let unread = self.ranges.iter().filter(|range| range.start < range.end);
        let assigned = unread.map(|range| TopicPartitionOffset {
            topic: self.options.topic.clone(),
            partition: range.partition,
            offset: range.start,
        });
        let mut consumer = self
            .client
            .consumer(assigned.collect(), self.options.consumer);
        // A partition that failed stays in `open`.
        while open.len() as u64 > totals.failed && self.remaining.load(Ordering::Relaxed) > 0 {
            let polled = tokio::select! {
                polled = consumer.poll() => polled,
                () = self.monitor.stop.cancelled() => break,
                () = sleep_until(self.until.into()) => break,
            };
            let now = Instant::now();
            let consumed = match polled {
                None => break,
                Some(Ok(consumed)) => consumed,
                Some(Err(error)) => {
                    // This partition ends, the others continue.
                    totals.failed += 1;
                    self.monitor.add_failed(1);
                    totals.first_error.get_or_insert_with(|| error.to_string());
                    continue;
                }
            };
            let Some(end) = open.get(&consumed.partition).copied() else {
                continue;
            };
            let within = consumed.records.iter().filter(|record| record.offset < end);
            let (mut records, mut bytes) = (0_u64, 0);
            for record in within {
                records += 1;
                let size = |part: &Option<_>| part.as_ref().map_or(0, bytes_of);
                bytes += size(&record.key) + size(&record.value);
            }
            if consumed.next >= end {
                open.remove(&consumed.partition);
            }
            if records == 0 {
                continue;
            }
            self.remaining.fetch_sub(records as i64, Ordering::Relaxed);
            self.monitor.add_done(records);
            if now >= self.measure_from {
                totals.records += records;
                totals.bytes += bytes;
                totals.latencies.record(consumed.took);
                totals.last = Some(now);
            } else {
                totals.warm_up += records;
            }
        }
        totals
    }
}

fn bytes_of<T: AsRef<[u8]>>(part: &T) -> u64 {
    part.as_ref().len() as u64
}
