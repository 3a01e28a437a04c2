//! A node's in-memory history of rates, latencies and lag over the last 24 hours.
//!
//! Each series has up to 948 samples of 4 bytes, at three levels of resolution: one per second for 5 minutes, one every
//! 10 s for an hour, and one every 5 minutes for a day. Topics and groups have no per-second samples, and no series at
//! all while they are idle. A *step* is the interval between two samples of a level. Steps are numbered from the Unix
//! epoch.
//!
//! Bounds: [`MAX_SERIES`] series, or 16 MB. At the limit, further topics and groups get no series of their own, but are
//! still included in the node's totals.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_broker::{LATENCY_BUCKETS, latency_bucket_start};
use quorate_types::{GroupId, TopicName};

/// The number of series at which no more are created for topics and groups.
const MAX_SERIES: usize = 6_000;
/// For each level, the seconds between samples and the number of samples.
const LEVELS: [(i64, i64); 3] = [(1, 300), (10, 360), (300, 288)];

/// How far back to look.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HistorySpan {
    /// 5 minutes, with a sample every second.
    Minutes,
    /// An hour, with a sample every 10 s.
    Hour,
    /// A day, with a sample every 5 minutes.
    Day,
}

impl HistorySpan {
    fn level(self) -> usize {
        self as usize
    }

    /// Seconds between two samples.
    pub fn step(self) -> i64 {
        LEVELS[self.level()].0
    }

    /// The number of samples.
    pub fn samples(self) -> usize {
        LEVELS[self.level()].1 as usize
    }
}

/// The quantity that a series measures.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quantity {
    /// Acknowledged bytes per second.
    WrittenBytes,
    /// Acknowledged records per second.
    WrittenRecords,
    /// Bytes per second that consumers have read.
    ReadBytes,
    /// Acknowledged batches per second in one bucket of the latency histogram.
    Latency(usize),
    /// Records that groups have not read.
    Lag,
    /// Acknowledged records per second in a topic.
    TopicRecords(TopicName),
    /// Records of a topic that groups have not read.
    TopicLag(TopicName),
    /// The size of a topic in bytes, not counting replication. It has no history: only the current size can be read.
    TopicSize(TopicName),
    /// Records that a group has not read.
    GroupLag(GroupId),
    /// The age of the oldest record that a group has not read, in seconds.
    GroupBehind(GroupId),
    /// The number of partitions that a node leads according to its own image. It has no history, and only accompanies the
    /// node's current lag.
    Leaders,
}

impl Quantity {
    /// Whether this is a number of records that have not been read.
    pub(crate) fn is_lag(&self) -> bool {
        matches!(self, Self::Lag | Self::TopicLag(_) | Self::GroupLag(_))
    }

    /// Combines the values of two nodes. NaN stands for a missing sample.
    fn merge(&self, sum: f32, value: f32) -> f32 {
        match (sum.is_nan(), value.is_nan()) {
            (true, _) => value,
            (_, true) => sum,
            _ if matches!(self, Self::GroupBehind(_)) => sum.max(value),
            _ => sum + value,
        }
    }
}

/// The samples of one quantity, oldest first. A missing sample is NaN.
pub type Samples = Vec<f32>;

/// An excerpt of the history of one node, or the sum of several nodes' excerpts.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct HistoryPart {
    /// The time of the last sample, in steps since the Unix epoch.
    pub end: i64,
    /// The samples of each quantity.
    pub series: BTreeMap<Quantity, Samples>,
}

/// The samples of one quantity, in one ring buffer per level. The per-second level may be empty.
#[derive(Debug)]
struct Series([Box<[f32]>; 3]);

impl Series {
    fn new(has_seconds: bool) -> Self {
        Self(std::array::from_fn(|level| {
            let count = if level == 0 && !has_seconds {
                0
            } else {
                LEVELS[level].1
            };
            vec![f32::NAN; count as usize].into_boxed_slice()
        }))
    }

    fn set(&mut self, level: usize, at: i64, value: f32) {
        let count = self.0[level].len() as i64;
        if count > 0 {
            self.0[level][at.rem_euclid(count) as usize] = value;
        }
    }

    fn get(&self, level: usize, at: i64) -> f32 {
        match self.0[level].len() as i64 {
            0 => f32::NAN,
            count => self.0[level][at.rem_euclid(count) as usize],
        }
    }

    /// Fills a new series with zeros back to the second `began`, because the quantity was idle until now.
    fn fill_with_zeros(&mut self, began: i64, newest: [i64; 3]) {
        for (level, (step, count)) in LEVELS.into_iter().enumerate() {
            let from = (began / step).max(newest[level] + 1 - count);
            (from..=newest[level]).for_each(|at| self.set(level, at, 0.0));
        }
    }

    /// Sets a sample to the mean of the samples that it covers at the next finer level.
    fn roll_up(&mut self, level: usize, at: i64) {
        let ratio = LEVELS[level].0 / LEVELS[level - 1].0;
        let below = (at * ratio..(at + 1) * ratio).map(|lower| self.get(level - 1, lower));
        let (sum, count) = below
            .filter(|value| !value.is_nan())
            .fold((0.0, 0), |(sum, count), value| (sum + value, count + 1));
        // With no samples, this is 0.0 / 0.0, which is NaN.
        self.set(level, at, sum / count as f32);
    }

    fn last_hour(&self) -> impl Iterator<Item = f32> {
        self.0[1].iter().copied()
    }
}

/// The history of one node.
#[derive(Debug, Default)]
pub struct History {
    series: BTreeMap<Quantity, Series>,
    /// The last completed step of each level, counted from the Unix epoch.
    newest: [i64; 3],
    /// The first second with samples.
    began: Option<i64>,
}

/// The steps of `level` that ended between the seconds `last` and `now`, limited to as many as the level retains.
fn completed(last: i64, now: i64, level: usize) -> Range<i64> {
    let (step, count) = LEVELS[level];
    let current_step = now / step;
    let oldest_retained = current_step - count;
    (last / step).max(oldest_retained)..current_step
}

fn is_per_topic_or_group(quantity: &Quantity) -> bool {
    use Quantity::{GroupBehind, GroupLag, TopicLag, TopicRecords};
    matches!(
        quantity,
        TopicRecords(_) | TopicLag(_) | GroupLag(_) | GroupBehind(_)
    )
}

impl History {
    /// Adds the per-second samples (level 0) or the 10-second samples (level 1). `now` is in steps of that level since
    /// the Unix epoch. A quantity that has a series but no entry in `samples` is recorded as 0.
    fn add(&mut self, level: usize, now: i64, mut samples: BTreeMap<Quantity, f32>) {
        let skipped = (self.newest[level] + 1).max(now - LEVELS[level].1)..now;
        for (quantity, series) in &mut self.series {
            // Topics and groups are sampled at level 1, and all other quantities at level 0.
            if is_per_topic_or_group(quantity) == (level == 1) {
                skipped
                    .clone()
                    .for_each(|at| series.set(level, at, f32::NAN));
                series.set(level, now, samples.remove(quantity).unwrap_or_default());
            }
        }

        for (quantity, value) in samples {
            let is_full = is_per_topic_or_group(&quantity) && self.series.len() >= MAX_SERIES;
            if value > 0.0 && !is_full {
                let mut series = Series::new(level == 0);
                series.fill_with_zeros(self.began.unwrap_or(now), self.newest);
                series.set(level, now, value);
                self.series.insert(quantity, series);
            }
        }

        self.newest[level] = now;
    }

    /// Adds the node-level samples of one second. `now` is in seconds since the Unix epoch.
    pub fn add_second(&mut self, now: i64, samples: BTreeMap<Quantity, f32>) {
        self.began.get_or_insert(now);
        let last = self.newest[0];
        self.add(0, now, samples);

        for at in completed(last, now, HistorySpan::Hour.level()) {
            let series = self.series.iter_mut();
            let node_series = series.filter(|(quantity, _)| !is_per_topic_or_group(quantity));
            node_series.for_each(|(_, series)| series.roll_up(1, at));
            self.newest[1] = at;
        }

        for at in completed(last, now, HistorySpan::Day.level()) {
            self.series
                .values_mut()
                .for_each(|series| series.roll_up(2, at));
            self.newest[2] = at;
            // Drop the series of topics and groups that have been idle for an hour.
            self.series.retain(|quantity, series| {
                !is_per_topic_or_group(quantity) || series.last_hour().any(|value| value > 0.0)
            });
        }
    }

    /// Adds the samples of topics and groups for the 10-second step that just ended. `now` is the number of that step.
    pub fn add_topics(&mut self, now: i64, samples: BTreeMap<Quantity, f32>) {
        self.add(1, now, samples);
    }

    /// Reads the series of the quantities that `wants` selects.
    pub fn read(&self, span: HistorySpan, wants: impl Fn(&Quantity) -> bool) -> HistoryPart {
        let level = span.level();
        let end = self.newest[level];
        let selection = self.series.iter().filter(|(quantity, _)| wants(quantity));
        let series = selection.map(|(quantity, samples)| {
            let first = end + 1 - LEVELS[level].1;
            let times = first..=end;
            (
                quantity.clone(),
                times.map(|at| samples.get(level, at)).collect(),
            )
        });
        HistoryPart {
            end,
            series: series.collect(),
        }
    }
}

impl HistoryPart {
    /// Adds the history of another node. Its clock may differ by a few steps.
    pub fn merge(&mut self, other: Self) {
        if self.series.is_empty() {
            *self = other;
            return;
        }

        // Align the other node's samples with ours by time. Those outside our range are dropped.
        let shift = usize::try_from(self.end.abs_diff(other.end)).unwrap_or(usize::MAX);
        let is_older = other.end < self.end;
        let length = self.length();
        for (quantity, samples) in other.series {
            let entry = self.series.entry(quantity.clone());
            let sums = entry.or_insert_with(|| vec![f32::NAN; length]);
            for (at, sum) in sums.iter_mut().enumerate() {
                let from = if is_older {
                    at.checked_add(shift)
                } else {
                    at.checked_sub(shift)
                };
                let value = from.and_then(|at| samples.get(at)).copied();
                *sum = quantity.merge(*sum, value.unwrap_or(f32::NAN));
            }
        }
    }

    fn length(&self) -> usize {
        self.series.values().map(Vec::len).max().unwrap_or_default()
    }

    /// The samples of a quantity; empty if it has been idle.
    pub fn samples(&self, quantity: &Quantity) -> &[f32] {
        self.series
            .get(quantity)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// The last sample of a quantity: 0 if it has been idle, and NaN if it is unknown.
    pub fn last(&self, quantity: &Quantity) -> f32 {
        self.samples(quantity).last().copied().unwrap_or_default()
    }

    /// A latency percentile in ms for each step, where `share` is between 0 and 1. NaN if nothing was written in a step.
    pub fn latency(&self, share: f32) -> Samples {
        let buckets: Vec<&[f32]> = (0..LATENCY_BUCKETS)
            .map(|bucket| self.samples(&Quantity::Latency(bucket)))
            .collect();
        let percentile_at = |at: usize| {
            let count = |bucket: &&[f32]| {
                bucket
                    .get(at)
                    .copied()
                    .filter(|value| !value.is_nan())
                    .unwrap_or_default()
            };
            let counts: Vec<f32> = buckets.iter().map(count).collect();
            percentile(&counts, share)
        };
        (0..self.length()).map(percentile_at).collect()
    }
}

/// The latency in ms below which `share` of the batches fall. Interpolates linearly within a histogram bucket.
fn percentile(counts: &[f32], share: f32) -> f32 {
    let rank = counts.iter().sum::<f32>() * share;
    let mut below = 0.0;
    for (bucket, count) in counts.iter().enumerate() {
        if *count > 0.0 && below + count >= rank {
            let from = latency_bucket_start(bucket) as f32;
            let to = latency_bucket_start(bucket + 1) as f32;
            return from + (to - from) * ((rank - below) / count).clamp(0.0, 1.0);
        }
        below += count;
    }
    f32::NAN
}

/// The mean of the `last` newest samples, ignoring missing ones; `None` if all are missing.
pub fn current(samples: &[f32], last: usize) -> Option<f32> {
    let from = samples.len().saturating_sub(last);
    let values: Vec<f32> = samples[from..]
        .iter()
        .copied()
        .filter(|value| !value.is_nan())
        .collect();
    (!values.is_empty()).then(|| values.iter().sum::<f32>() / values.len() as f32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(value: f32) -> BTreeMap<Quantity, f32> {
        [(Quantity::WrittenBytes, value)].into()
    }

    fn read(history: &History, span: HistorySpan) -> Vec<f32> {
        let part = history.read(span, |_| true);
        part.samples(&Quantity::WrittenBytes).to_vec()
    }

    #[test]
    fn a_day_is_kept_in_ever_longer_steps() {
        let mut history = History::default();
        let start = 1_700_000_100;
        for second in 0..=86_400 {
            let value = if second < 43_200 { 10.0 } else { 30.0 };
            history.add_second(start + second, written(value));
        }
        for span in [HistorySpan::Minutes, HistorySpan::Hour, HistorySpan::Day] {
            let samples = read(&history, span);
            assert_eq!(samples.len(), span.samples());
            assert_eq!(current(&samples, 5), Some(30.0), "{span:?}");
        }
        let day = read(&history, HistorySpan::Day);
        assert_eq!((day[0], day[143], day[144]), (10.0, 10.0, 30.0));
    }

    #[test]
    fn seconds_without_a_sample_are_not_zero() {
        let mut history = History::default();
        history.add_second(100, written(5.0));
        history.add_second(103, written(7.0));
        let samples = read(&history, HistorySpan::Minutes);
        let end = &samples[samples.len() - 5..];
        assert!(end[0].is_nan() && end[2].is_nan() && end[3].is_nan());
        assert_eq!((end[1], end[4]), (5.0, 7.0));
    }

    #[test]
    fn the_histories_of_nodes_are_added_by_time() {
        let part = |end, samples: &[f32]| HistoryPart {
            end,
            series: [(Quantity::Lag, samples.to_vec())].into(),
        };
        let mut all = part(10, &[1.0, 2.0, 3.0]);
        all.merge(part(9, &[10.0, 20.0, 30.0]));
        assert_eq!(all.samples(&Quantity::Lag), [21.0, 32.0, 3.0]);
        all.merge(part(11, &[100.0, 200.0, 300.0]));
        assert_eq!(all.samples(&Quantity::Lag), [21.0, 132.0, 203.0]);
    }

    #[test]
    fn idle_topics_take_no_memory_and_their_number_is_bounded() {
        let topic =
            |number: usize| Quantity::TopicRecords(TopicName::new(&format!("t{number}")).unwrap());
        let mut history = History::default();
        history.add_topics(1, (0..10_000).map(|number| (topic(number), 0.0)).collect());
        assert!(history.series.is_empty());
        history.add_topics(2, (0..10_000).map(|number| (topic(number), 1.0)).collect());
        assert_eq!(history.series.len(), MAX_SERIES);
    }

    #[test]
    fn percentiles_come_from_the_buckets() {
        let mut counts = [0.0; LATENCY_BUCKETS];
        assert!(percentile(&counts, 0.99).is_nan());
        counts[5] = 98.0;
        counts[12] = 2.0;
        let [median, slowest] = [0.5, 0.99].map(|share| f64::from(percentile(&counts, share)));
        assert!(
            (latency_bucket_start(5)..latency_bucket_start(6)).contains(&median),
            "{median}"
        );
        assert!(
            (latency_bucket_start(12)..latency_bucket_start(13)).contains(&slowest),
            "{slowest}"
        );
    }
}
