//! The seeds, the parameters and the clock of runs with a queue.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use quorate_queue::BacklogLimits;
use quorate_record::RecordHeader;
use quorate_types::{DELIVER_AT_HEADER, GroupId, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::environment::clock::{has_wrong_clock, ms, true_time};
use crate::plan::{Fault, PermanentFault, Plan};

/// The seeds whose runs have a queue.
pub(crate) const QUEUE_SEEDS: Range<u64> = 3_000_000_000..4_000_000_000;

/// A dispatcher's clocks run this much faster than the simulated time, so that its fixed timeouts fit into a run.
pub(crate) const CLOCK_RATE: u32 = 10;

pub(crate) const DEAD_LETTER_TOPIC: &str = "dead";

pub(crate) fn queue_id() -> GroupId {
    GroupId::new("queue").expect("the name is valid")
}

/// Whether a seed's run has both a queue and remote logs.
pub(crate) fn has_queue_on_remote_logs(seed: u64) -> bool {
    QUEUE_SEEDS.contains(&seed) && seed % 11 < 4
}

/// What a worker does with a poison record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PoisonEffect {
    Crash,
    Close,
    /// It is killed after its locks have expired.
    Hang,
    Release,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyOrder {
    Off,
    On,
    /// An operator switches it on and off.
    Changing,
}

/// The parameters of a queue and its workers. Durations are in simulated time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueuePlan {
    /// The value of `share.auto.offset.reset`.
    pub(crate) start: &'static str,
    pub(crate) join_after: Duration,
    /// Whether the workers subscribe to the topics from which they fetch. Otherwise Q15 does not apply.
    pub(crate) subscribes: bool,
    pub(crate) workers: u32,
    /// Whether a further worker keeps one record, and renews its lock until the others have finished all they can.
    pub(crate) has_stuck_worker: bool,
    /// Whether all workers sometimes stop for a long time.
    pub(crate) has_breaks: bool,
    /// The probability that a worker does not accept a good record right away.
    pub(crate) failure_rate: f64,
    pub(crate) poison_effect: PoisonEffect,
    /// One in this many records is poison.
    pub(crate) poison_interval: u64,
    pub(crate) lock_duration: Duration,
    pub(crate) delivery_limit: u32,
    pub(crate) backoff: Duration,
    pub(crate) key_order: KeyOrder,
    pub(crate) has_dead_letters: bool,
    pub(crate) limits: BacklogLimits,
    max_locks: u32,
    copies_dead_records: bool,
    reads_uncommitted: bool,
}

impl QueuePlan {
    /// Returns `None` unless the seed's run has a queue. Adapts the plan to it.
    pub(crate) fn draw(seed: u64, plan: &mut Plan) -> Option<Self> {
        if !QUEUE_SEEDS.contains(&seed) {
            return None;
        }

        let mut rng = StdRng::seed_from_u64(seed ^ 0x7175_6575);
        plan.topics.truncate(2);
        // The partitions should have different leaders.
        plan.topics[0].partitions = rng.random_range(2..=3);
        // Workers need time without faults to get and to finish records.
        plan.step_factor = 4;
        plan.max_fault_gap = [60, 150, 300][rng.random_range(0..3)];
        plan.max_pause_us = 12_000;
        if has_queue_on_remote_logs(seed) {
            // Such runs have faults of their own, and records take long to leave the disks.
            plan.step_factor = 6;
            plan.max_fault_gap = 400;
        }
        plan.faults
            .extend([Fault::FenceLiveBroker, Fault::ElectPreferred]);
        // The checkers measure locks in simulated time, and dead letters need their topic.
        plan.drift = 0;
        plan.permanent_fault = PermanentFault::None;

        let poison_effects = [
            PoisonEffect::Crash,
            PoisonEffect::Close,
            PoisonEffect::Hang,
            PoisonEffect::Release,
        ];
        let key_orders = [
            KeyOrder::Off,
            KeyOrder::On,
            KeyOrder::On,
            KeyOrder::Changing,
        ];
        // A backoff that begins while a clock is years ahead may last that long (Q6).
        let has_backoff = rng.random_bool(0.5) && !has_wrong_clock(seed);
        Some(Self {
            start: ["latest", "latest", "earliest", "by_duration:PT1S"][rng.random_range(0..4)],
            join_after: ms([0, 10, 50, 150][rng.random_range(0..4)]),
            subscribes: rng.random_bool(0.85),
            workers: rng.random_range(1..=3),
            has_stuck_worker: rng.random_bool(0.2),
            has_breaks: rng.random_bool(0.4),
            failure_rate: [0.0, 0.05, 0.25][rng.random_range(0..3)],
            poison_effect: poison_effects[rng.random_range(0..4)],
            poison_interval: [11, 31, 1_009][rng.random_range(0..3)],
            lock_duration: ms([20, 50, 300][rng.random_range(0..3)]),
            delivery_limit: rng.random_range(1..=5),
            backoff: ms(if has_backoff {
                rng.random_range(2..40)
            } else {
                0
            }),
            key_order: key_orders[rng.random_range(0..4)],
            has_dead_letters: rng.random_bool(0.5),
            limits: BacklogLimits {
                max_open: [6, 20, 10_000][rng.random_range(0..3)],
                max_held: [3, 1_000_000, 1_000_000][rng.random_range(0..3)],
            },
            max_locks: [4, 12, 2_000][rng.random_range(0..3)],
            copies_dead_records: rng.random_bool(0.5),
            reads_uncommitted: rng.random_bool(0.15),
        })
    }

    /// The queue's settings, with Kafka's names and values.
    pub(super) fn settings(&self) -> BTreeMap<String, String> {
        let millis = |duration: Duration| (duration * CLOCK_RATE).as_millis().to_string();
        let isolation = if self.reads_uncommitted {
            "read_uncommitted"
        } else {
            "read_committed"
        };
        let dead_letter_topic = if self.has_dead_letters {
            DEAD_LETTER_TOPIC
        } else {
            ""
        };
        let settings = [
            ("share.auto.offset.reset", self.start.to_owned()),
            ("share.isolation.level", isolation.to_owned()),
            ("share.record.lock.duration.ms", millis(self.lock_duration)),
            (
                "share.partition.max.record.locks",
                self.max_locks.to_string(),
            ),
            (
                "share.delivery.count.limit",
                self.delivery_limit.to_string(),
            ),
            ("share.release.backoff.mode", "fixed".to_owned()),
            ("share.release.backoff.ms", millis(self.backoff)),
            (
                "share.key.order",
                (self.key_order == KeyOrder::On).to_string(),
            ),
            (
                "errors.deadletterqueue.topic.name",
                dead_letter_topic.to_owned(),
            ),
            (
                "errors.deadletterqueue.copy.record.enable",
                self.copies_dead_records.to_string(),
            ),
        ];
        settings.map(|(key, value)| (key.to_owned(), value)).into()
    }
}

/// What a dispatcher's wall clock shows at a time.
pub(crate) fn queue_time(time: Timestamp) -> Timestamp {
    let start = true_time(Duration::ZERO).millis();
    Timestamp::from_millis(start + (time.millis() - start) * i64::from(CLOCK_RATE))
}

/// Sometimes returns the header that delays a record (Q9).
pub(crate) fn draw_delay_header(rng: &mut StdRng, now: Duration) -> Option<RecordHeader> {
    let due = queue_time(true_time(now + ms(rng.random_range(0..200))));
    rng.random_bool(0.04).then(|| RecordHeader {
        key: DELIVER_AT_HEADER.to_owned(),
        value: Some(due.millis().to_string().into()),
    })
}
