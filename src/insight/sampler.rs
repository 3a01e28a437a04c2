//! Takes the samples of this node's history.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use quorate_auth::Tenant;
use quorate_broker::{FetchLimits, FetchPosition, Holder, HostedPartition, Totals};
use quorate_macros::boxed;
use quorate_record::Batch;
use quorate_types::{GroupId, Offset, Timestamp, TopicPartition};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::history::Quantity;
use crate::insight::Insight;
use crate::lag::{PartitionLag, lags, led_logs};

/// Seconds between the samples of topics and groups.
const TOPICS_EVERY: i64 = 10;
/// Groups whose oldest unread record is looked up at a time.
const MAX_LOOKUPS: usize = 200;

/// The new sample of each quantity.
type NewSamples = BTreeMap<Quantity, f32>;

/// What the next samples are compared with.
struct Before {
    at: Instant,
    totals: Totals,
    logs: BTreeMap<TopicPartition, HostedPartition>,
    /// The last 10 s of which topics and groups have a sample.
    ended: i64,
    topics_at: Instant,
    lag: f32,
}

/// What happened since the last sample, per second.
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
    let classes = before.latencies.iter().zip(&now.latencies).enumerate();
    samples.extend(
        classes.map(|(class, (before, now))| (Quantity::Latency(class), rate(*before, *now))),
    );
    samples
}

impl Insight {
    /// Takes a sample every second, until the node stops.
    #[boxed]
    pub async fn record_history(self) {
        let mut before = Before {
            at: Instant::now(),
            totals: self.state.broker.totals(),
            logs: led_logs(&self.state.broker),
            ended: 0,
            topics_at: Instant::now(),
            lag: 0.0,
        };
        let mut ticks = interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.tick().await;
        loop {
            ticks.tick().await;
            let now = Timestamp::now().millis() / 1_000;
            self.note_disk(now / 60);
            self.note_outage();
            self.measure_transactions().await;
            let ended = now / TOPICS_EVERY - 1;
            if ended != before.ended {
                let samples = self.sample_topics(&mut before).await;
                self.state.history.lock().add_topics(ended, samples);
                before.ended = ended;
            }
            let totals = self.state.broker.totals();
            let seconds = before.at.elapsed().as_secs_f32();
            let mut samples = rates(&before.totals, &totals, seconds);
            samples.insert(Quantity::Lag, before.lag);
            (before.at, before.totals) = (Instant::now(), totals);
            self.state.history.lock().add_second(now, samples);
        }
    }

    /// What the topics and groups did in the partitions that this node leads.
    async fn sample_topics(&self, before: &mut Before) -> NewSamples {
        let image = self.state.quorum.image();
        let logs = led_logs(&self.state.broker);
        let seconds = before.topics_at.elapsed().as_secs_f32().max(0.001);
        before.topics_at = Instant::now();
        let mut samples = NewSamples::new();
        let mut add =
            |quantity: Quantity, value: f32| *samples.entry(quantity).or_default() += value;
        for (id, log) in &logs {
            let earlier = before.logs.get(id);
            let grown = earlier.map(|earlier| log.high_watermark.since(earlier.high_watermark));
            if let (Some(written @ 1..), Some(topic)) = (grown, image.topic(id.topic_id)) {
                let rate = written as f32 / seconds;
                add(Quantity::TopicRecords(topic.name.clone()), rate);
            }
        }
        let mut by_group: BTreeMap<&GroupId, PartitionLag<'_>> = BTreeMap::new();
        before.lag = 0.0;
        for behind in lags(&image, &logs).filter(|behind| behind.lag > 0) {
            let Some(topic) = image.topic(behind.partition.topic_id) else {
                continue;
            };
            add(Quantity::TopicLag(topic.name.clone()), behind.lag as f32);
            add(Quantity::GroupLag(behind.group.clone()), behind.lag as f32);
            before.lag += behind.lag as f32;
            let known = by_group.entry(behind.group).or_insert(behind);
            if behind.lag > known.lag {
                *known = behind;
            }
        }
        let mut worst: Vec<_> = by_group.into_iter().collect();
        let has_members = |id: &GroupId| {
            image
                .group(id)
                .is_some_and(|group| !group.members.is_empty())
        };
        worst.sort_by_key(|(group, behind)| Reverse((has_members(group), behind.lag)));
        for (group, behind) in worst.into_iter().take(MAX_LOOKUPS) {
            if let Some(age) = self.age_of(behind.partition, behind.next).await {
                samples.insert(Quantity::GroupBehind(group.clone()), age.as_secs_f32());
            }
        }
        before.logs = logs;
        samples
    }

    /// The age of the batch at an offset of a partition that this node leads.
    async fn age_of(&self, partition: TopicPartition, offset: Offset) -> Option<Duration> {
        let position = FetchPosition {
            offset,
            max_bytes: 1,
            ..FetchPosition::default()
        };
        let limits = FetchLimits {
            min_bytes: 0,
            max_bytes: 1,
            max_wait: Duration::ZERO,
        };
        let broker = &self.state.broker;
        let read = broker.fetch(
            partition,
            position,
            limits,
            Holder::Response,
            Tenant::Privileged,
        );
        let (fetched, _memory) = read.await.ok()?;
        let batches = Batch::split(fetched.bytes).ok()?;
        let written = batches.first()?.header().base_timestamp;
        let age = broker.time().millis() - written.millis();
        Some(Duration::from_millis(
            u64::try_from(age).unwrap_or_default(),
        ))
    }

    /// Notes whether the metadata quorum has a leader.
    fn note_outage(&self) {
        let missing = self.state.quorum.missing_nodes();
        let down = missing.map(|known| known.down).unwrap_or_default();
        let at = self.state.quorum.image().applied().index;
        let mut incidents = self.incidents().lock();
        incidents.note_outage(&down, at, Timestamp::now());
    }

    /// Notes the free space of the disk once a minute.
    fn note_disk(&self, minute: i64) {
        let mut trend = self.state.disk_trend.lock();
        if trend.is_due(minute)
            && let (_, Some(space)) = self.state.broker.log_directory()
        {
            trend.add(minute, space.free, self.state.broker.total_log_size());
        }
    }
}
