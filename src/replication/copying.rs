//! The pace of the copies that moves add (OPS-9). A copy holds back its acks, and so its leader's next batches, until all
//! copies of its node are within `move-bytes` a second. Kafka's throttles can slow it further, on both sides (OPS-30).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::Offset;

use crate::messages::Batches;
use crate::view::PartitionView;

/// Copies may make up for pauses of this length: leaders rest after each read (S9).
const SLACK: Duration = Duration::from_millis(200);

/// A copy that has not come closer to its leader for this long ignores the limit. Otherwise a busy partition would never arrive.
const PATIENCE: Duration = Duration::from_secs(10);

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
}

impl NodeCounters {
    /// Counters whose ids begin with this one.
    pub fn new(first_id: u64) -> Arc<Self> {
        Arc::new(Self {
            next_id: AtomicU64::new(first_id),
            copy_budget: Mutex::default(),
            follower_budget: Mutex::default(),
            leader_budget: Mutex::default(),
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
    /// How many offsets it lacked, and when.
    sample: Option<(u64, Duration)>,
    ignores_limit: bool,
}

impl CopyPace {
    /// Counts batches that an added copy has received. Only those below the high watermark are paced: it has passed them
    /// without this replica, so no produce waits for their ack (R2).
    pub(crate) fn on_batches(
        &mut self,
        view: &PartitionView,
        node: &NodeCounters,
        batches: &Batches,
        now: Duration,
    ) {
        if batches.to > batches.high_watermark || !view.registration.is_added_copy(view.me) {
            return;
        }
        self.note_lag(batches.to, batches.high_watermark, now);
        self.held_until = Some(if self.ignores_limit {
            now
        } else {
            let mut budget = node.copy_budget.lock();
            budget.charge(batches.bytes.len(), view.move_bytes, now)
        });

        // A throttle holds even if the copy never catches up, as in Kafka.
        if let Some(rate) = view.throttles.follower {
            let mut budget = node.follower_budget.lock();
            let paid_at = budget.charge(batches.bytes.len(), rate, now);
            self.held_until = self.held_until.max(Some(paid_at));
        }
    }

    fn note_lag(&mut self, end: Offset, high_watermark: Offset, now: Duration) {
        let lag = high_watermark.get() - end.get();
        let (before, at) = *self.sample.get_or_insert((lag, now));
        if now >= at + PATIENCE {
            self.ignores_limit |= lag >= before;
            self.sample = Some((lag, now));
        }
    }

    /// Ends the wait if the limit has changed, and begins the count of [`PATIENCE`] anew if the copy has waited for space.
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
