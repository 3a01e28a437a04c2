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

use crate::drive::schedule::Plan;
use crate::latencies::Latencies;
use crate::loads::produce::{CpuMeter, find_processes, partitions_of};
use crate::monitor::Monitor;
use crate::report::{LoadFailed, Report};

/// Options of a load that reads.
#[derive(Debug, Clone)]
pub struct ConsumeOptions {
    /// The topic, which must exist.
    pub topic: String,
    /// When to stop: after a duration or a number of records, whichever comes first. The rate is ignored, and records
    /// read during the warm-up are not measured.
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

/// The totals of what one consumer, or all of them, have read.
#[derive(Default)]
struct ReadTotals {
    latencies: Latencies,
    records: u64,
    bytes: u64,
    /// The number of records read during the warm-up.
    warm_up: u64,
    /// The number of partitions that could not be read.
    failed: u64,
    first_error: Option<String>,
    /// When the last measured record was read.
    last: Option<Instant>,
}

/// Reads the topic with one consumer per client, dividing the partitions among them, and returns a report. The
/// latencies are those of the fetches that returned records.
///
/// # Errors
/// [`LoadFailed`] if the load could not start or a task panicked. A partition that cannot be read is only counted as a
/// failure.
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
        let range = offset_range(&clients[index], &options.topic, PartitionId::new(number)).await;
        let range = range.map_err(LoadFailed::client("cannot look up the topic's offsets"))?;
        available += range.end.get() - range.start.get();
        shares.entry(index).or_default().push(range);
    }

    // The number of records still to read, shared by all consumers.
    let target = options
        .plan
        .records
        .map_or(available, |limit| available.min(limit));
    let remaining = Arc::new(AtomicI64::new(i64::try_from(target).unwrap_or(i64::MAX)));

    let processes = find_processes(clients).await?;
    let start = Instant::now();
    let measure_from = start + options.plan.warm_up;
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

    let mut combined = ReadTotals::default();
    while let Some(totals) = readers.join_next().await {
        combined.add(totals?);
    }
    let (cpu_seconds, nodes_cpu_seconds) = meter.finish().await;

    let elapsed = combined.last.map_or(Duration::ZERO, |last| {
        last.saturating_duration_since(measure_from)
    });
    let mut report = Report {
        records: combined.records,
        warm_up_records: combined.warm_up,
        failed: combined.failed,
        first_error: combined.first_error,
        latency: combined.latencies.percentiles(),
        stopped_early: monitor.stop.is_cancelled(),
        cpu_seconds,
        nodes_cpu_seconds,
        ..Report::default()
    };
    report.set_rates(combined.bytes, elapsed);
    Ok(report)
}

async fn offset_range(
    client: &Client,
    topic: &str,
    partition: PartitionId,
) -> Result<OffsetRange, ClientError> {
    let offset_at = async |position| {
        let offset = client.list_offset(topic, partition, position).await?;
        let invalid = |error| ClientError::Protocol(format!("{topic}-{partition}: {error}"));
        Offset::from_signed(offset.unwrap_or(0)).map_err(invalid)
    };
    Ok(OffsetRange {
        partition,
        start: offset_at(Position::Earliest(Earliest {})).await?,
        end: offset_at(Position::Latest(Latest {})).await?,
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
        let mut end_offsets: BTreeMap<PartitionId, Offset> = self
            .ranges
            .iter()
            .filter(|range| range.start < range.end)
            .map(|range| (range.partition, range.end))
            .collect();

        let unread = self.ranges.iter().filter(|range| range.start < range.end);
        let positions = unread.map(|range| TopicPartitionOffset {
            topic: self.options.topic.clone(),
            partition: range.partition,
            offset: range.start,
        });
        let mut consumer = self
            .client
            .consumer(positions.collect(), self.options.consumer);

        // A failed partition stays in `end_offsets`, so reading is finished when only failed ones remain.
        while end_offsets.len() as u64 > totals.failed && self.remaining.load(Ordering::Relaxed) > 0
        {
            let result = tokio::select! {
                result = consumer.poll() => result,
                () = self.monitor.stop.cancelled() => break,
                () = sleep_until(self.until.into()) => break,
            };
            let now = Instant::now();
            let consumed = match result {
                None => break,
                Some(Ok(consumed)) => consumed,
                Some(Err(error)) => {
                    // Give up on this partition, and continue with the others.
                    totals.failed += 1;
                    self.monitor.add_failed(1);
                    totals.first_error.get_or_insert_with(|| error.to_string());
                    continue;
                }
            };

            let Some(end) = end_offsets.get(&consumed.partition).copied() else {
                continue;
            };
            let in_range = consumed.records.iter().filter(|record| record.offset < end);
            let mut records = 0_u64;
            let mut bytes = 0;
            for record in in_range {
                records += 1;
                let size = |part: &Option<_>| part.as_ref().map_or(0, bytes_of);
                bytes += size(&record.key) + size(&record.value);
            }

            if consumed.next >= end {
                end_offsets.remove(&consumed.partition);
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
