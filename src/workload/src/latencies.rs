//! A latency histogram in microseconds, with three significant digits, from 1 µs to an hour.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// One hour. Longer latencies count as an hour.
const MAX_US: u64 = 3_600_000_000;
const DIGITS: u8 = 3;

/// A latency histogram of fixed size.
#[derive(Debug, Clone)]
pub struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, MAX_US, DIGITS);
        Self(histogram.expect("the bounds are constants that the histogram accepts"))
    }
}

/// Percentiles in milliseconds; `None` if nothing was measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Percentiles {
    /// The median.
    pub p50_ms: Option<f64>,
    /// The 99th percentile.
    pub p99_ms: Option<f64>,
    /// The 99.9th percentile.
    pub p999_ms: Option<f64>,
    /// The maximum.
    pub max_ms: Option<f64>,
}

impl Latencies {
    /// Adds one latency.
    pub fn record(&mut self, latency: Duration) {
        self.record_many(latency, 1);
    }

    /// Adds a latency `count` times.
    pub(crate) fn record_many(&mut self, latency: Duration, count: u64) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(MAX_US);
        self.0.saturating_record_n(micros.clamp(1, MAX_US), count);
    }

    /// Adds all latencies of another histogram.
    pub fn add(&mut self, other: &Self) {
        let result = self.0.add(&other.0);
        result.expect("both histograms have the same constant bounds");
    }

    /// The number of latencies.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// The number of latencies above this one, to the histogram's precision.
    #[cfg(test)]
    pub(crate) fn over(&self, latency: Duration) -> u64 {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(MAX_US);
        self.0.count_between(micros + 1, MAX_US)
    }

    /// The percentiles.
    pub fn percentiles(&self) -> Percentiles {
        let at = |quantile| {
            (self.count() > 0).then(|| self.0.value_at_quantile(quantile) as f64 / 1_000.0)
        };
        Percentiles {
            p50_ms: at(0.5),
            p99_ms: at(0.99),
            p999_ms: at(0.999),
            max_ms: (self.count() > 0).then(|| self.0.max() as f64 / 1_000.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_match_the_recorded_latencies() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.percentiles(), Percentiles::default());
        for millis in 1..=1_000 {
            latencies.record(Duration::from_millis(millis));
        }
        let found = latencies.percentiles();
        let near = |percentile: Option<f64>, wanted: f64| {
            let latency = percentile.unwrap();
            assert!(
                (latency - wanted).abs() <= wanted / 500.0,
                "{latency} {wanted}"
            );
        };
        near(found.p50_ms, 500.0);
        near(found.p99_ms, 990.0);
        near(found.p999_ms, 999.0);
        near(found.max_ms, 1_000.0);
    }

    #[test]
    fn histograms_can_be_added_and_out_of_range_latencies_are_clamped() {
        let (mut one, mut other) = (Latencies::default(), Latencies::default());
        one.record(Duration::ZERO);
        other.record(Duration::from_secs(86_400));
        one.add(&other);
        assert_eq!(one.count(), 2);
        let longest = one.percentiles().max_ms.unwrap();
        assert!((3_595_000.0..3_605_000.0).contains(&longest), "{longest}");
    }
}
