//! The pace of the copies that moves add (OPS-9). A copy holds back its acks, and so its leader's next batches, until all
//! copies of its node are within `move-bytes` a second. Kafka's throttles can slow it further, on both sides (OPS-30).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::messages::Batches;
use crate::view::PartitionView;

/// Copies may make up for pauses of this length: leaders rest after each read (S9).
const SLACK: Duration = Duration::from_millis(200);

/// The period over which the producers' writes are compared with the limit.
const WRITE_PERIOD: Duration = Duration::from_secs(10);

/// The share of the limit from which producers leave copies too little to catch up.
const MAX_WRITE_SHARE: f64 = 0.9;

/// What producers write to the partitions that a node is copying. If that takes almost the whole limit, the copies would never
/// finish. These bytes are then exempt, and the limit applies only to the backlog.
#[derive(Debug, Default)]
struct ProducerWrites {
    period_start: Duration,
    /// Bytes written in this period.
    bytes: u64,
    /// Bytes that copies may still receive without charge. `None` if the writes of the last period left enough of the limit.
    credit: Option<u64>,
}

impl ProducerWrites {
    fn add(&mut self, bytes: u64, bytes_per_second: u64, now: Duration) {
        // A period begins with a write, so that the time without copies does not count.
        if self.bytes == 0 && self.credit.is_none() {
            self.period_start = now;
        }
        self.bytes += bytes;

        let elapsed = now.saturating_sub(self.period_start);
        if elapsed >= WRITE_PERIOD {
            let rate = self.bytes as f64 / elapsed.as_secs_f64();
            *self = Self {
                period_start: now,
                bytes: 0,
                credit: (rate >= bytes_per_second as f64 * MAX_WRITE_SHARE).then_some(0),
            };
        }
        if let Some(credit) = &mut self.credit {
            *credit += bytes;
        }
    }

    /// Uses the credit for received bytes. Returns how many of them count against the limit.
    fn deduct(&mut self, bytes: usize) -> usize {
        let Some(credit) = &mut self.credit else {
            return bytes;
        };
        let exempt = (*credit).min(bytes as u64);
        *credit -= exempt;
        bytes - exempt as usize
    }
}

/// What the copies of one node have used of `move-bytes`.
#[derive(Debug, Default)]
struct CopyBudget {
    /// When the bytes so far are within the limit.
    paid_at: Duration,
    bytes_per_second: u64,
}

impl CopyBudget {
    /// Returns when these bytes are within the limit, too. A new limit applies at once.
    fn charge(&mut self, bytes: usize, bytes_per_second: u64, now: Duration) -> Duration {
        if std::mem::replace(&mut self.bytes_per_second, bytes_per_second) != bytes_per_second {
            self.paid_at = now;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
        self.paid_at = self.paid_at.max(now.saturating_sub(SLACK)) + cost;
        self.paid_at
    }
}

/// The counters that all replicas of a process share.
#[derive(Debug)]
pub struct NodeCounters {
    /// The next id of a subscription or a replica. None is used twice.
    next_id: AtomicU64,
    copy_budget: Mutex<CopyBudget>,
    /// What the throttled replicas have used of this node's `follower.replication.throttled.rate`.
    follower_budget: Mutex<CopyBudget>,
    /// The same for `leader.replication.throttled.rate`.
    leader_budget: Mutex<CopyBudget>,
    producer_writes: Mutex<ProducerWrites>,
}

impl NodeCounters {
    /// Counters whose ids begin with this one.
    pub fn new(first_id: u64) -> Arc<Self> {
        Arc::new(Self {
            next_id: AtomicU64::new(first_id),
            copy_budget: Mutex::default(),
            follower_budget: Mutex::default(),
            leader_budget: Mutex::default(),
            producer_writes: Mutex::default(),
        })
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }
}

/// Whether the quorum knows that a follower is about to drop its records. An accepted subscription voids the report,
/// because the follower may join the ISR with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyReport {
    None,
    Sent,
    Applied,
}

/// When a follower may acknowledge again.
#[derive(Debug, Default)]
pub(crate) struct CopyPace {
    /// Set while it has received paced batches and not acknowledged them.
    held_until: Option<Duration>,
    /// [`Batches::appended_bytes`] of the last message.
    leader_appended_bytes: Option<u64>,
}

impl CopyPace {
    /// Counts batches that an added copy has received. Only acks below the high watermark are held back: it has passed these
    /// batches without this replica, so no produce waits for their ack (R2).
    pub(crate) fn on_batches(
        &mut self,
        view: &PartitionView,
        node: &NodeCounters,
        batches: &Batches,
        now: Duration,
    ) {
        if !view.registration.is_added_copy(view.me) {
            return;
        }

        let appended = batches.appended_bytes;
        let previous = self.leader_appended_bytes.replace(appended);
        let written = previous.map_or(0, |previous| appended.saturating_sub(previous));
        let mut writes = node.producer_writes.lock();
        writes.add(written, view.move_bytes, now);
        let bytes = writes.deduct(batches.bytes.len());

        let paid_at = node.copy_budget.lock().charge(bytes, view.move_bytes, now);
        if batches.to > batches.high_watermark {
            return;
        }
        self.held_until = Some(paid_at);

        // A throttle holds even if the copy never catches up, as in Kafka.
        if let Some(rate) = view.throttles.follower {
            let mut budget = node.follower_budget.lock();
            let paid_at = budget.charge(batches.bytes.len(), rate, now);
            self.held_until = self.held_until.max(Some(paid_at));
        }
    }

    /// Ends the wait if the limit has changed. What was written while the copy waited for space earns no credit.
    pub(crate) fn on_view(&mut self, old: &PartitionView, new: &PartitionView) {
        if old.move_bytes != new.move_bytes
            || old.throttles != new.throttles
            || old.has_disk_space != new.has_disk_space
        {
            *self = Self {
                held_until: self.held_until.map(|_| Duration::ZERO),
                ..Self::default()
            };
        }
    }

    /// When the held ack is due. `None` if none is held, or if the copy waits for space on its disk.
    pub(crate) fn due_at(&self, view: &PartitionView) -> Option<Duration> {
        self.held_until.filter(|_| view.has_disk_space)
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.held_until.is_some()
    }

    /// Whether the follower may acknowledge now. Copies leave twice the reserve of R19 free.
    pub(crate) fn release(&mut self, view: &PartitionView, now: Duration) -> bool {
        let is_due = self.due_at(view).is_some_and(|at| at <= now);
        if is_due || !view.registration.is_added_copy(view.me) {
            self.held_until = None;
        }
        !self.is_holding()
    }
}

/// When a leader may send to an added copy again, under `leader.replication.throttled.rate` (OPS-30).
#[derive(Debug, Default)]
pub(crate) struct SendPace {
    /// Bytes a second for all throttled replicas that this node leads; `None` if this one is not throttled.
    rate: Option<u64>,
    /// Bytes that were sent and not yet counted in the node's budget.
    uncharged_bytes: usize,
    /// When the bytes that were counted are within the rate.
    held_until: Option<Duration>,
}

impl SendPace {
    /// Ends the wait if it is over, or if the rate has changed.
    pub(crate) fn update(&mut self, rate: Option<u64>, now: Duration) {
        if rate != self.rate {
            *self = Self {
                rate,
                ..Self::default()
            };
        }
        self.held_until.take_if(|until| *until <= now);
    }

    /// Notes batches that were sent from below the high watermark.
    pub(crate) fn on_sent(&mut self, bytes: usize) {
        if self.rate.is_some() {
            self.uncharged_bytes += bytes;
        }
    }

    /// Counts the batches that were sent in the node's budget, and waits until they are within the rate.
    pub(crate) fn charge(&mut self, node: &NodeCounters, now: Duration) {
        let bytes = std::mem::take(&mut self.uncharged_bytes);
        if let Some(rate) = self.rate
            && bytes > 0
        {
            let paid_at = node.leader_budget.lock().charge(bytes, rate, now);
            self.held_until = Some(paid_at.max(now));
        }
    }

    /// Whether batches below the high watermark must wait.
    pub(crate) fn is_holding(&self) -> bool {
        self.uncharged_bytes > 0 || self.held_until.is_some()
    }

    /// When the wait ends.
    pub(crate) fn due_at(&self) -> Option<Duration> {
        self.held_until
    }
}
