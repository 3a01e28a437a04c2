//! Measures how fast a disk is filling up, and how much of the growth comes from this node's logs.

use std::collections::VecDeque;

/// One sample per minute, spanning a full hour.
const MAX_SAMPLES: usize = 61;
/// The shortest period over which the growth of the node's logs is meaningful.
const MIN_TREND_MINUTES: i64 = 10;

/// The free space and the total log size in bytes, at a minute since the Unix epoch.
#[derive(Debug, Clone, Copy)]
struct Sample {
    minute: i64,
    free: u64,
    logs: u64,
}

/// The samples of the last hour.
#[derive(Debug, Default)]
pub(crate) struct DiskTrend(VecDeque<Sample>);

impl DiskTrend {
    /// Whether this minute has no sample yet.
    pub(crate) fn is_due(&self, minute: i64) -> bool {
        self.0.back().is_none_or(|last| last.minute != minute)
    }

    pub(crate) fn add(&mut self, minute: i64, free: u64, logs: u64) {
        self.0.push_back(Sample { minute, free, logs });
        if self.0.len() > MAX_SAMPLES {
            self.0.pop_front();
        }
    }

    /// The first sample, the last sample and the minutes between them, if they are at least `min_minutes` apart.
    fn first_and_last(&self, min_minutes: i64) -> Option<(Sample, Sample, u64)> {
        let first = *self.0.front()?;
        let last = *self.0.back()?;
        let minutes = last.minute - first.minute;
        if minutes < min_minutes {
            return None;
        }
        Some((first, last, u64::try_from(minutes).ok()?))
    }

    /// The growth of this node's logs in bytes per hour; 0 if they shrink or there are too few samples.
    pub(crate) fn logs_per_hour(&self) -> u64 {
        let first_and_last = self.first_and_last(MIN_TREND_MINUTES);
        first_and_last.map_or(0, |(first, last, minutes)| {
            last.logs.saturating_sub(first.logs) * 60 / minutes
        })
    }

    /// The decrease of the free space in bytes per hour, from all writers. Other programs often write in short bursts,
    /// so this is 0 until there is a full hour of samples.
    pub(crate) fn used_per_hour(&self) -> u64 {
        let first_and_last = self.first_and_last(MAX_SAMPLES as i64 - 1);
        first_and_last.map_or(0, |(first, last, minutes)| {
            first.free.saturating_sub(last.free) * 60 / minutes
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes an hour of the logs and of all, after samples of free space and logs.
    fn rates(samples: impl IntoIterator<Item = (u64, u64)>) -> (u64, u64) {
        let (mut trend, mut now) = (DiskTrend::default(), 1_000);
        for (free, logs) in samples {
            now += 1;
            assert!(trend.is_due(now));
            trend.add(now, free, logs);
            assert!(!trend.is_due(now));
        }
        (trend.logs_per_hour(), trend.used_per_hour())
    }

    #[test]
    fn only_a_whole_hour_tells_what_others_write() {
        let samples = |minutes| (0..=minutes).map(|at| (90_000 - at * 100, at));
        assert_eq!(rates(samples(9)), (0, 0), "too short");
        assert_eq!(rates(samples(12)), (60, 0));
        assert_eq!(rates(samples(60)), (60, 6_000));
        assert_eq!(
            rates(samples(300)),
            (60, 6_000),
            "only the last hour counts"
        );
    }

    #[test]
    fn what_shrinks_does_not_fill_a_disk() {
        assert_eq!(rates([]), (0, 0));
        assert_eq!(rates((0..=60).map(|at| (900 + at, 900 - at))), (0, 0));
    }
}
