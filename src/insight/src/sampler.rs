//! Takes the samples of this node's history.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use quorate_broker::{HostedPartition, Totals};
use quorate_macros::boxed;
use quorate_types::{GroupId, Offset, Timestamp, TopicPartition};
use tokio::time::{Instant, sleep, timeout_at};

use crate::history::{HistorySpan, Quantity};
use crate::insight::Insight;
use crate::lag::{PartitionLag, lags, led_logs};

/// Seconds between the samples of topics and groups.
const TOPICS_EVERY: i64 = 10;
/// The maximum number of groups whose oldest unread record is looked up per sample.
const MAX_LOOKUPS: usize = 200;
/// How long a sample may wait for the object store.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

/// The objects in which groups are positioned, each with its offsets and the time of its newest record.
type ObjectTimes = Vec<(TopicPartition, Range<Offset>, Timestamp)>;

/// The new sample of each quantity.
type NewSamples = BTreeMap<Quantity, f32>;

/// The state at the previous sample, from which the next rates are computed.
struct PreviousSample {
    at: Instant,
    /// The second of the sample, counted from the Unix epoch.
    second: i64,
    totals: Totals,
    logs: BTreeMap<TopicPartition, HostedPartition>,
    /// The number of the last 10-second interval (step) for which topics and groups were sampled.
    topics_step: i64,
    topics_at: Instant,
    lag: f32,
    objects: ObjectTimes,
}

/// The time of the newest record in the object that covers an offset, if that is among the `objects`.
fn object_time(
    objects: &ObjectTimes,
    partition: TopicPartition,
    offset: Offset,
) -> Option<Timestamp> {
    let mut objects = objects.iter();
    let object = objects.find(|(id, offsets, _)| *id == partition && offsets.contains(&offset));
    object.map(|(.., time)| *time)
}

/// The per-second rates between two readings of the totals.
fn rates(before: &Totals, now: &Totals, seconds: f32) -> NewSamples {
    let rate = |before: u64, now: u64| now.saturating_sub(before) as f32 / seconds;
    let mut samples = NewSamples::from([
        (
            Quantity::WrittenBytes,
            rate(before.written_bytes, now.written_bytes),
        ),
        (
            Quantity::WrittenRecords,
            rate(before.written_records, now.written_records),
        ),
        (Quantity::ReadBytes, rate(before.read_bytes, now.read_bytes)),
    ]);
    let buckets = before.latencies.iter().zip(&now.latencies).enumerate();
    samples.extend(
        buckets.map(|(bucket, (before, now))| (Quantity::Latency(bucket), rate(*before, *now))),
    );
    samples
}

/// The number of seconds that a sample covers, which is more than one if the node was too busy to take the earlier ones.
/// Since the previous sample, the wall clock has advanced by `advance` seconds and the monotonic clock by `elapsed`.
fn seconds_covered(advance: i64, elapsed: Duration) -> i64 {
    let clock_was_set = advance < 1 || advance.unsigned_abs() > elapsed.as_secs() + 1;
    if clock_was_set {
        1
    } else {
        advance.min(HistorySpan::Minutes.samples() as i64)
    }
}

impl Insight {
    /// Takes a sample at the start of every second, until the node stops. The per-second rates add up to the totals,
    /// even if a sample is late.
    #[boxed]
    pub async fn record_history(self) {
        let mut previous = PreviousSample {
            at: Instant::now(),
            second: Timestamp::now().millis() / 1_000,
            totals: self.state.broker.totals(),
            logs: led_logs(&self.state.broker),
            topics_step: 0,
            topics_at: Instant::now(),
            lag: f32::NAN,
            objects: Vec::new(),
        };

        loop {
            let remaining = 1_000 - Timestamp::now().millis().rem_euclid(1_000);
            sleep(Duration::from_millis(remaining.unsigned_abs())).await;
            let now = Timestamp::now().millis() / 1_000;
            if now == previous.second {
                // The timer ran ahead of the wall clock. A second sample would replace the first.
                continue;
            }
            let seconds = seconds_covered(now - previous.second, previous.at.elapsed());
            let totals = self.state.broker.totals();
            let mut samples = rates(&previous.totals, &totals, seconds as f32);
            previous.at = Instant::now();
            previous.second = now;
            previous.totals = totals;

            self.note_disk(now / 60);
            self.note_outage();
            self.note_replicas();
            self.measure_transactions().await;

            let completed_step = now / TOPICS_EVERY - 1;
            if completed_step != previous.topics_step {
                let samples = self.sample_topics(&mut previous).await;
                self.state
                    .history
                    .lock()
                    .add_topics(completed_step, samples);
                previous.topics_step = completed_step;
            }

            let mut history = self.state.history.lock();
            // The lag in the missed seconds is unknown: other nodes may have led the partitions and reported it.
            samples.insert(Quantity::Lag, f32::NAN);
            for second in now + 1 - seconds..now {
                history.add_second(second, samples.clone());
            }
            samples.insert(Quantity::Lag, previous.lag);
            history.add_second(now, samples);
        }
    }

    /// Samples the write rates of topics and the lag of groups, in the partitions that this node leads.
    async fn sample_topics(&self, previous: &mut PreviousSample) -> NewSamples {
        let image = self.state.quorum.image();
        let logs = led_logs(&self.state.broker);
        let seconds = previous.topics_at.elapsed().as_secs_f32().max(0.001);
        previous.topics_at = Instant::now();

        let mut samples = NewSamples::new();
        let mut add =
            |quantity: Quantity, value: f32| *samples.entry(quantity).or_default() += value;
        for (id, log) in &logs {
            let earlier = previous.logs.get(id);
            let growth = earlier.map(|earlier| log.high_watermark.since(earlier.high_watermark));
            if let (Some(records @ 1..), Some(topic)) = (growth, image.topic(id.topic_id)) {
                let rate = records as f32 / seconds;
                add(Quantity::TopicRecords(topic.name.clone()), rate);
            }
        }

        let statuses = self.state.queues.statuses();
        let waiting: BTreeMap<_, _> = statuses
            .iter()
            .map(|(group, partition, status)| ((group, *partition), status.waiting))
            .collect();

        let entries: Vec<_> = lags(&image, &logs).filter(|entry| entry.lag > 0).collect();
        samples.extend(self.lag_sums(&image, &logs, &entries));
        previous.lag = samples.remove(&Quantity::Lag).unwrap_or_default();

        let mut largest_lag_by_group: BTreeMap<&GroupId, PartitionLag<'_>> = BTreeMap::new();
        for entry in entries {
            // The time lag of a queue is that of the records which wait for a worker.
            let entry = match waiting.get(&(entry.group, entry.partition)) {
                Some(0) => continue,
                Some(count) => {
                    entry.of_waiting(*count, logs[&entry.partition].lag_end.unwrap_or_default())
                }
                None => entry,
            };
            let largest = largest_lag_by_group.entry(entry.group).or_insert(entry);
            if entry.lag > largest.lag {
                *largest = entry;
            }
        }

        let mut worst: Vec<_> = largest_lag_by_group.into_iter().collect();
        let has_members = |id: &GroupId| {
            image
                .group(id)
                .is_some_and(|group| !group.members.is_empty())
        };
        worst.sort_by_key(|(group, entry)| Reverse((has_members(group), entry.lag)));
        worst.truncate(MAX_LOOKUPS);
        let positions = worst.iter().map(|(_, entry)| (entry.partition, entry.next));
        let positions: Vec<_> = positions.collect();
        self.update_objects(&mut previous.objects, &positions).await;
        for (group, entry) in worst {
            if let Some(age) = self
                .age_of(entry.partition, entry.next, &previous.objects)
                .await
            {
                samples.insert(Quantity::GroupBehind(group.clone()), age.as_secs_f32());
            }
        }

        previous.logs = logs;
        samples
    }

    /// Makes `objects` list those that cover the remote `positions`. A group that stays in one object costs one lookup.
    async fn update_objects(
        &self,
        objects: &mut ObjectTimes,
        positions: &[(TopicPartition, Offset)],
    ) {
        objects.retain(|(partition, offsets, _)| {
            let mut positions = positions.iter();
            positions.any(|(id, offset)| id == partition && offsets.contains(offset))
        });

        let broker = &self.state.broker;
        let deadline = Instant::now() + STORE_TIMEOUT;
        for (partition, offset) in positions.iter().copied() {
            if broker.is_remote(&partition, offset)
                && object_time(objects, partition, offset).is_none()
            {
                match timeout_at(deadline, broker.object_time(partition, offset)).await {
                    Ok(Some((offsets, time))) => objects.push((partition, offsets, time)),
                    Ok(None) => {}
                    Err(_elapsed) => return,
                }
            }
        }
    }

    /// The age of the batch at an offset of a partition that this node leads. A sample must not download records, so for a
    /// batch that is only in the object store, this is a lower bound: the age of the newest record of its object, or of the
    /// oldest batch on the disk if that is older.
    async fn age_of(
        &self,
        partition: TopicPartition,
        offset: Offset,
        objects: &ObjectTimes,
    ) -> Option<Duration> {
        let broker = &self.state.broker;
        let mut timestamp = broker.time_at(partition, offset).await;
        if broker.is_remote(&partition, offset) {
            let image = self.state.quorum.image();
            let newest_stored = image.remote_log(&partition)?.stored.retention_time;
            let remote = object_time(objects, partition, offset).unwrap_or(newest_stored);
            timestamp = Some(timestamp.map_or(remote, |local| local.min(remote)));
        }

        let age = broker.time().millis().saturating_sub(timestamp?.millis());
        Some(Duration::from_millis(
            u64::try_from(age).unwrap_or_default(),
        ))
    }

    /// Records the start or the end of a quorum outage as an incident.
    fn note_outage(&self) {
        let missing = self.state.quorum.missing_nodes();
        let down = missing.map(|missing| missing.down).unwrap_or_default();
        let at = self.state.quorum.image().applied().index;
        let mut incidents = self.incidents().lock();
        incidents.note_outage(&down, at, Timestamp::now());
    }

    /// Samples the disk's free space once a minute.
    fn note_disk(&self, minute: i64) {
        let mut trend = self.state.disk_trend.lock();
        if trend.is_due(minute)
            && let (_, Some(space)) = self.state.broker.log_directory()
        {
            trend.add(minute, space.free, self.state.broker.total_log_size());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_sample_covers_the_seconds_that_were_missed() {
        assert_eq!(seconds_covered(1, Duration::from_millis(1_400)), 1);
        assert_eq!(seconds_covered(1, Duration::from_millis(600)), 1);
        assert_eq!(seconds_covered(3, Duration::from_millis(2_600)), 3);
        assert_eq!(seconds_covered(86_400, Duration::from_secs(86_400)), 300);
    }

    #[test]
    fn a_sample_is_not_spread_over_a_jump_of_the_clock() {
        assert_eq!(seconds_covered(3_600, Duration::from_millis(1_001)), 1);
        assert_eq!(seconds_covered(-3_600, Duration::from_millis(999)), 1);
    }
}
