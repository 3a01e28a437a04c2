//! When each record is sent, and which ones are measured.
//!
//! Open loop: with a rate, record n is scheduled for n / rate, regardless of what happens to earlier records. Closed
//! loop: without a rate, the next record is sent as soon as there is space.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long a load runs, and how fast.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Plan {
    /// The length of the warm-up, whose records are not measured.
    pub warm_up: Duration,
    /// The length of the measured part.
    pub duration: Duration,
    /// The measured part also ends after this many records.
    pub records: Option<u64>,
    /// Records per second over all producers, above 0, for an open loop; `None` for a closed loop.
    pub rate: Option<f64>,
}

/// A plan with its start time, shared by all producers.
#[derive(Debug)]
pub(crate) struct Schedule {
    begin: Instant,
    plan: Plan,
    /// The number of measured records in a closed loop.
    measured_records: AtomicU64,
}

impl Schedule {
    pub(crate) fn new(begin: Instant, plan: Plan) -> Self {
        Self {
            begin,
            plan,
            measured_records: AtomicU64::new(0),
        }
    }

    pub(crate) fn is_open_loop(&self) -> bool {
        self.plan.rate.is_some()
    }

    /// When the measured part begins.
    pub(crate) fn measure_from(&self) -> Instant {
        self.begin + self.plan.warm_up
    }

    /// When the schedule ends.
    pub(crate) fn until(&self) -> Instant {
        self.measure_from() + self.plan.duration
    }
}

/// One producer's share of a schedule.
pub(crate) struct ProducerSchedule {
    schedule: Arc<Schedule>,
    /// The number of this producer's next record, counted across all producers.
    next: u64,
    /// The number of producers. They take turns, so this is the distance between two of this producer's records.
    step: u64,
}

impl ProducerSchedule {
    /// Creates the share of the producer at `index`, out of `producers` producers in total.
    pub(crate) fn new(schedule: Arc<Schedule>, index: usize, producers: usize) -> Self {
        Self {
            schedule,
            next: index as u64,
            step: producers.max(1) as u64,
        }
    }

    /// Returns the intended send time of the next record, or `None` after the last one. In an open loop, the time may
    /// be in the past. In a closed loop, it is `now`.
    pub(crate) fn next(&mut self, now: Instant) -> Option<Instant> {
        let Schedule {
            begin,
            plan,
            measured_records,
        } = &*self.schedule;

        let Some(rate) = plan.rate else {
            if now >= self.schedule.until() {
                return None;
            }
            if let Some(records) = plan.records
                && now >= self.schedule.measure_from()
                && measured_records.fetch_add(1, Ordering::Relaxed) >= records
            {
                return None;
            }
            return Some(now);
        };

        let send_time = *begin + Duration::from_secs_f64(self.next as f64 / rate);
        let warm_up_records = (plan.warm_up.as_secs_f64() * rate).ceil() as u64;
        let end = plan
            .records
            .map(|records| warm_up_records.saturating_add(records));
        if send_time >= self.schedule.until() || end.is_some_and(|end| self.next >= end) {
            return None;
        }
        self.next += self.step;
        Some(send_time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(plan: Plan, producers: usize) -> Vec<Duration> {
        let begin = Instant::now();
        let schedule = Arc::new(Schedule::new(begin, plan));
        let mut times = Vec::new();
        for index in 0..producers {
            let mut own_schedule = ProducerSchedule::new(Arc::clone(&schedule), index, producers);
            times.extend(std::iter::from_fn(|| own_schedule.next(begin)).map(|at| at - begin));
        }
        times.sort();
        times
    }

    const PLAN: Plan = Plan {
        warm_up: Duration::from_secs(1),
        duration: Duration::from_secs(2),
        records: None,
        rate: Some(10.0),
    };

    #[test]
    fn an_open_loop_does_not_depend_on_the_present_time() {
        let times = all(PLAN, 1);
        assert_eq!(times.len(), 30);
        assert_eq!(times[29], Duration::from_millis(2_900));
        assert_eq!(all(PLAN, 3), times);
    }

    #[test]
    fn the_record_limit_counts_from_the_end_of_the_warm_up() {
        let plan = Plan {
            records: Some(4),
            ..PLAN
        };
        assert_eq!(all(plan, 2).len(), 10 + 4);
    }

    #[test]
    fn a_closed_loop_ends_by_time_or_by_records() {
        let begin = Instant::now();
        let plan = Plan {
            rate: None,
            records: Some(2),
            ..PLAN
        };
        let schedule = Arc::new(Schedule::new(begin, plan));
        let mut own_schedule = ProducerSchedule::new(Arc::clone(&schedule), 0, 1);
        // Records of the warm-up do not count.
        for _ in 0..5 {
            assert_eq!(own_schedule.next(begin), Some(begin));
        }
        let measured = schedule.measure_from();
        assert_eq!(own_schedule.next(measured), Some(measured));
        assert!(own_schedule.next(measured).is_some());
        assert_eq!(own_schedule.next(measured), None);
        let plan = Plan { rate: None, ..PLAN };
        let schedule = Arc::new(Schedule::new(begin, plan));
        let mut own_schedule = ProducerSchedule::new(Arc::clone(&schedule), 0, 1);
        assert_eq!(own_schedule.next(schedule.until()), None);
    }
}
