//! The load of `bench end-to-end`. Each record carries its intended send time, and a consumer in the same process
//! measures the time from then until it receives the record.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_client::{Client, Consumer, ConsumerOptions, TopicPartitionOffset};
use quorate_macros::boxed;
use quorate_proto::v1::list_offsets_request::{Latest, Position};
use quorate_types::{Offset, PartitionId};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::drive::schedule::Schedule;
use crate::drive::{Tally, drive};
use crate::loads::produce::{
    CpuMeter, ProduceOptions, batch_sinks, find_processes, partitions_of, report,
};
use crate::monitor::Monitor;
use crate::payload::{Payload, Stamp};
use crate::report::{LoadFailed, Report};

/// The maximum time for the consumers to receive the last acknowledged records.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The records that the consumers have received.
#[derive(Default)]
struct ConsumedRecords {
    tally: Mutex<Tally>,
    count: AtomicU64,
    changed: Notify,
}

/// Produces records and consumes them in the same process. Latencies run from a record's intended
/// send time until it is consumed. Records go to all partitions in turn, and `consumers` share the
/// partitions.
///
/// # Errors
/// [`LoadFailed`] if the load could not start or a task panicked. Records that fail or never arrive
/// are counted.
#[boxed]
pub async fn end_to_end(
    producers: &[Client],
    consumers: &[Client],
    options: &ProduceOptions,
    consumer_options: ConsumerOptions,
    monitor: &Arc<Monitor>,
) -> Result<Report, LoadFailed> {
    let partitions = partitions_of(producers, &options.topic).await?;
    // Only for its side effect: the consumers' clients learn the leaders before the load starts.
    partitions_of(consumers, &options.topic).await?;

    let stamp = Stamp {
        run: rand::random(),
        base: Instant::now(),
    };
    let positions = assignments(consumers, &options.topic, partitions).await?;
    let processes = find_processes(producers).await?;

    let consumed_records = Arc::<ConsumedRecords>::default();
    let stop = CancellationToken::new();
    let sinks = batch_sinks(producers, options, partitions);
    let sinks = sinks.into_iter().map(|sink| sink.spread()).collect();
    let payload = Payload::new(options.record_bytes, Some(stamp));
    let schedule = Arc::new(Schedule::new(Instant::now(), options.plan));

    let mut readers = JoinSet::new();
    for (client, positions) in consumers.iter().zip(positions) {
        let consumer = client.consumer(positions, consumer_options);
        let arrivals = record_arrivals(
            consumer,
            stamp,
            schedule.measure_from(),
            Arc::clone(&consumed_records),
        );
        let stop = stop.clone();
        readers.spawn(async move {
            stop.run_until_cancelled(arrivals).await;
        });
    }

    let meter = CpuMeter::start(processes, schedule.measure_from());
    let max_in_flight = options.max_in_flight;
    let (producer_tally, stats) = drive(sinks, &schedule, &payload, max_in_flight, monitor).await?;

    // A failed record may still have been written, so more records can arrive than were acknowledged.
    let acknowledged = producer_tally.succeeded + producer_tally.warm_up;
    let all_consumed = async {
        while consumed_records.count.load(Ordering::SeqCst) < acknowledged {
            consumed_records.changed.notified().await;
        }
    };
    let missing = match tokio::time::timeout(ARRIVAL_TIMEOUT, all_consumed).await {
        Ok(()) => 0,
        Err(_) => acknowledged.saturating_sub(consumed_records.count.load(Ordering::SeqCst)),
    };

    stop.cancel();
    while let Some(reader) = readers.join_next().await {
        reader?;
    }

    let mut tally = std::mem::take(&mut *consumed_records.tally.lock());
    let error = producer_tally.first_error.unwrap_or_default();
    tally.fail(producer_tally.failed, error);
    tally.fail(missing, "acknowledged, but not consumed in time");
    let size = payload.size();
    Ok(report(tally, &stats, &schedule, size, meter, monitor).await)
}

/// Divides the partitions among the consumers. Returns each consumer's start positions: the partitions' current ends.
pub(crate) async fn assignments(
    consumers: &[Client],
    topic: &str,
    partitions: u32,
) -> Result<Vec<Vec<TopicPartitionOffset>>, LoadFailed> {
    let mut positions = vec![Vec::new(); consumers.len()];
    for number in 0..partitions {
        let index = number as usize % consumers.len().max(1);
        let partition = PartitionId::new(number);
        let end = consumers[index]
            .list_offset(topic, partition, Position::Latest(Latest {}))
            .await
            .map_err(LoadFailed::client("cannot look up the topic's end offsets"))?;
        let offset = end.and_then(|number| Offset::from_signed(number).ok());
        positions[index].push(TopicPartitionOffset {
            topic: topic.to_owned(),
            partition,
            offset: offset.unwrap_or_default(),
        });
    }
    Ok(positions)
}

async fn record_arrivals(
    mut consumer: Consumer,
    stamp: Stamp,
    measure_from: Instant,
    consumed_records: Arc<ConsumedRecords>,
) {
    while let Some(consumed) = consumer.poll().await {
        let now = Instant::now();
        let mut tally = consumed_records.tally.lock();
        let records = match consumed {
            Ok(batch) => batch.records,
            Err(error) => {
                tally.fail(1, error);
                continue;
            }
        };

        let values = records.iter().filter_map(|record| record.value.as_deref());
        let mut count = 0;
        for sent_at in values.filter_map(|value| stamp.read(value)) {
            count += 1;
            if sent_at >= measure_from {
                tally.succeeded += 1;
                tally
                    .latencies
                    .record(now.saturating_duration_since(sent_at));
                tally.last = Some(now);
            } else {
                tally.warm_up += 1;
            }
        }

        drop(tally);
        consumed_records.count.fetch_add(count, Ordering::SeqCst);
        consumed_records.changed.notify_one();
    }
}
