//! Limits the bytes that were read from disk for one follower node and are not acknowledged yet (S9).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_replication::ReadPermit;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The longest pause after a read.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// A budget of bytes for reads whose size is known only afterward.
///
/// A read returns at least one whole batch, which can be several times as large as the read asked for. Each read
/// therefore reserves at least the size of the previous one, and is then charged its actual size.
#[derive(Debug)]
pub(crate) struct ReadBudget {
    limit: usize,
    max_pause: Duration,
    usage: Mutex<ReadUsage>,
    /// Held by the first waiting read, so that small reads cannot starve a large one.
    turn: tokio::sync::Mutex<()>,
    /// Wakes the read that holds `turn`.
    changed: Notify,
}

#[derive(Debug)]
struct ReadUsage {
    /// The sum of all shares. It exceeds the limit if reads have returned more than they reserved.
    bytes: usize,
    /// The size of the last read. It starts at the limit, so that the first read runs alone.
    last_read_bytes: usize,
}

impl ReadBudget {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Self::with_max_pause(limit, PAUSE_MAX)
    }

    /// Creates a budget whose shares are released as soon as they are dropped.
    pub(crate) fn without_pauses(limit: usize) -> Arc<Self> {
        Self::with_max_pause(limit, Duration::ZERO)
    }

    fn with_max_pause(limit: usize, max_pause: Duration) -> Arc<Self> {
        Arc::new(Self {
            limit,
            max_pause,
            usage: Mutex::new(ReadUsage {
                bytes: 0,
                last_read_bytes: limit,
            }),
            turn: tokio::sync::Mutex::new(()),
            changed: Notify::new(),
        })
    }

    /// Waits until a read that asks for `max_bytes` may start.
    pub(crate) async fn reserve(self: Arc<Self>, max_bytes: usize) -> ReadShare {
        let _turn = self.turn.lock().await;
        loop {
            if let Some(bytes) = self.try_reserve(max_bytes) {
                return ReadShare {
                    budget: Arc::clone(&self),
                    bytes,
                    since: Instant::now(),
                    runtime: Handle::current(),
                };
            }
            self.changed.notified().await;
        }
    }

    /// Reserves the expected size of a read and returns it, or returns `None` if it does not fit.
    fn try_reserve(&self, max_bytes: usize) -> Option<usize> {
        let mut usage = self.usage.lock();
        let bytes = max_bytes.max(usage.last_read_bytes).min(self.limit);
        if usage.bytes + bytes > self.limit {
            return None;
        }

        usage.bytes += bytes;
        Some(bytes)
    }
}

/// The part of a [`ReadBudget`] that one read holds. When dropped, it is released only after a pause that lasts as long
/// as it was held, up to the budget's maximum. Catching up therefore takes at most half of the time, and leaves the rest
/// of the CPU and the disk to other work.
pub(crate) struct ReadShare {
    budget: Arc<ReadBudget>,
    bytes: usize,
    since: Instant,
    runtime: Handle,
}

impl ReadShare {
    /// Replaces the reservation with the number of bytes that the read has returned.
    pub(crate) fn charge(mut self, bytes: usize) -> ReadPermit {
        let mut usage = self.budget.usage.lock();
        usage.bytes = usage.bytes - self.bytes + bytes;
        usage.last_read_bytes = bytes;
        drop(usage);

        self.bytes = bytes;
        self.budget.changed.notify_one();
        Box::new(self)
    }
}

impl Drop for ReadShare {
    fn drop(&mut self) {
        let budget = Arc::clone(&self.budget);
        let bytes = self.bytes;
        let pause = self.since.elapsed().min(budget.max_pause);
        self.runtime.spawn(async move {
            sleep(pause).await;
            budget.usage.lock().bytes -= bytes;
            budget.changed.notify_one();
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const LIMIT: usize = 2 << 20;
    const MAX_BYTES: usize = 256 << 10;
    const LARGE_BATCH: usize = 1_000_000;

    /// Starts all reads that need not wait.
    fn start_reads(budget: &Arc<ReadBudget>) -> Vec<ReadShare> {
        std::iter::from_fn(|| Arc::clone(budget).reserve(MAX_BYTES).now_or_never()).collect()
    }

    /// Runs reads that return `bytes` each, as many at once as possible, until the next one has to wait.
    fn exhaust(budget: &Arc<ReadBudget>, bytes: usize) -> Vec<ReadPermit> {
        let mut permits = Vec::new();
        loop {
            let shares = start_reads(budget);
            if shares.is_empty() {
                return permits;
            }
            permits.extend(shares.into_iter().map(|share| share.charge(bytes)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_holds_for_batches_of_any_size() {
        for (bytes, reads) in [(MAX_BYTES, 8), (LARGE_BATCH, 2), (3 * LIMIT, 1)] {
            let budget = ReadBudget::new(LIMIT);
            for _ in 0..2 {
                assert_eq!(exhaust(&budget, bytes).len(), reads, "{bytes} bytes");
                sleep(PAUSE_MAX).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_read_returns_what_it_did_not_need() {
        let budget = ReadBudget::new(LIMIT);
        let _permit = Arc::clone(&budget).reserve(MAX_BYTES).await.charge(100);
        assert_eq!(start_reads(&budget).len(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_read_waits_for_as_long_as_the_last_one_took() {
        let budget = ReadBudget::new(LIMIT);
        let read_time = Duration::from_millis(30);
        let permit = Arc::clone(&budget).reserve(MAX_BYTES).await.charge(LIMIT);
        sleep(read_time).await;
        drop(permit);

        let acknowledged_at = Instant::now();
        let _share = budget.reserve(MAX_BYTES).await;
        let pause = acknowledged_at.elapsed();
        assert!((read_time..read_time * 2).contains(&pause), "{pause:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_budget_without_pauses_starts_the_next_read_at_once() {
        let budget = ReadBudget::without_pauses(LIMIT);
        let permit = Arc::clone(&budget).reserve(MAX_BYTES).await.charge(LIMIT);
        sleep(PAUSE_MAX).await;
        assert!(start_reads(&budget).is_empty());
        drop(permit);

        let acknowledged_at = Instant::now();
        let _share = budget.reserve(MAX_BYTES).await;
        assert!(acknowledged_at.elapsed() < PAUSE_MAX / 10);
    }
}
