//! The newest batches of a log, kept in memory for followers and for consumers that keep up. The
//! memory is limited per log and for all logs of a node together.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use quorate_record::Batch;
use quorate_types::Offset;

use crate::reader::slice::LogSlice;

/// The number of newest batches that are searched linearly before falling back to a binary search.
const LINEAR_SEARCH_LEN: usize = 8;
/// What a cached batch takes from the budget in addition to its size. It is more than a batch of one small record.
const BATCH_OVERHEAD: usize = 128;
/// The most batches that one log caches. A log with a trickle of small batches would otherwise take more memory for hours.
/// The number is below a power of two, so that the queue does not double for the one batch by which a push exceeds it.
const MAX_BATCHES: usize = 4_000;

/// The memory budget for the newest batches of all logs of a node (S10).
///
/// The logs that are being written get equal shares of three quarters of it. The rest is for pinned batches, which may
/// exceed their log's share. A log that filled its share when there were fewer logs may hold too much. It releases the excess
/// at its next append, and until then the other logs get less.
#[derive(Debug)]
pub struct TailBudget {
    limit: usize,
    used: AtomicUsize,
    /// The number of tails that are [active](Tail::is_active).
    logs: AtomicUsize,
}

impl TailBudget {
    /// A budget of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            used: AtomicUsize::new(0),
            logs: AtomicUsize::new(0),
        })
    }

    /// The number of bytes in use.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// The maximum number of bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Whether a tail that takes `memory` bytes may keep a batch that is not pinned.
    fn is_within_share(&self, memory: usize) -> bool {
        let shared = self.limit - self.limit / 4;
        self.used() <= shared && memory <= shared / self.logs.load(Ordering::Relaxed).max(1)
    }
}

/// A cache of the newest batches of a log. Unless it is empty, it ends with the log's last batch.
#[derive(Debug)]
pub(crate) struct Tail {
    /// The base offset, end offset and bytes of each batch.
    batches: VecDeque<(Offset, Offset, Bytes)>,
    /// The size of all batches.
    bytes: usize,
    /// The limit of this log alone, in bytes.
    limit: usize,
    budget: Option<Arc<TailBudget>>,
    /// The batches that end above this offset stay even if they exceed the log's share of the budget.
    pinned_from: Option<Offset>,
    /// Whether a batch was added since the tail was last cleared. An active tail has a share of the budget even while it is
    /// empty, because the other logs would otherwise never make room for it.
    is_active: bool,
}

impl Tail {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            batches: VecDeque::new(),
            bytes: 0,
            limit,
            budget: None,
            pinned_from: None,
            is_active: false,
        }
    }

    /// Makes this tail count toward a shared budget.
    pub(crate) fn join_budget(&mut self, budget: Arc<TailBudget>) {
        self.leave_budget();
        budget.used.fetch_add(self.memory(), Ordering::Relaxed);
        budget
            .logs
            .fetch_add(usize::from(self.is_active), Ordering::Relaxed);
        self.budget = Some(budget);
        self.trim();
    }

    fn leave_budget(&mut self) {
        if let Some(budget) = self.budget.take() {
            budget.used.fetch_sub(self.memory(), Ordering::Relaxed);
            budget
                .logs
                .fetch_sub(usize::from(self.is_active), Ordering::Relaxed);
        }
    }

    /// What this tail takes from the budget, in bytes.
    fn memory(&self) -> usize {
        self.bytes + self.batches.len() * BATCH_OVERHEAD
    }

    fn set_active(&mut self, is_active: bool) {
        if std::mem::replace(&mut self.is_active, is_active) != is_active
            && let Some(budget) = &self.budget
        {
            if is_active {
                budget.logs.fetch_add(1, Ordering::Relaxed);
            } else {
                budget.logs.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    fn count_added(&mut self, bytes: usize) {
        self.bytes += bytes;
        if let Some(budget) = &self.budget {
            budget
                .used
                .fetch_add(bytes + BATCH_OVERHEAD, Ordering::Relaxed);
        }
    }

    fn count_removed(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if let Some(budget) = &self.budget {
            budget
                .used
                .fetch_sub(bytes + BATCH_OVERHEAD, Ordering::Relaxed);
        }
    }

    fn must_drop_oldest(&self) -> bool {
        if self.bytes > self.limit || self.batches.len() > MAX_BATCHES {
            return true;
        }
        let (Some(budget), Some((_, end, _))) = (&self.budget, self.batches.front()) else {
            return false;
        };

        if self.pinned_from.is_some_and(|from| *end > from) {
            budget.used() > budget.limit
        } else {
            !budget.is_within_share(self.memory())
        }
    }

    /// Drops the oldest batches until the tail is within its limits.
    fn trim(&mut self) {
        while self.must_drop_oldest()
            && let Some((_, _, oldest)) = self.batches.pop_front()
        {
            self.count_removed(oldest.len());
        }
    }

    pub(crate) fn push(&mut self, batch: &Batch) {
        assert!(
            self.batches
                .back()
                .is_none_or(|(_, end, _)| *end <= batch.base_offset()),
            "the tail cache still holds truncated batches"
        );

        self.set_active(true);
        self.count_added(batch.size());
        self.batches.push_back((
            batch.base_offset(),
            batch.end_offset(),
            batch.bytes().clone(),
        ));
        self.trim();
    }

    pub(crate) fn pin_from(&mut self, from: Option<Offset>) {
        self.pinned_from = from;
        self.trim();
    }

    /// Drops all batches, frees the queue that held them, and gives up the share until the next batch.
    pub(crate) fn clear(&mut self) {
        self.truncate_to(Offset::ZERO);
        self.batches.shrink_to_fit();
        self.set_active(false);
    }

    pub(crate) fn truncate_to(&mut self, end: Offset) {
        while self
            .batches
            .back()
            .is_some_and(|(_, batch_end, _)| *batch_end > end)
        {
            if let Some((_, _, newest)) = self.batches.pop_back() {
                self.count_removed(newest.len());
            }
        }
    }

    /// Drops the batches below `end`, because their segment has been rewritten.
    pub(crate) fn forget_before(&mut self, end: Offset) {
        while self.batches.front().is_some_and(|(_, to, _)| *to <= end) {
            if let Some((_, _, oldest)) = self.batches.pop_front() {
                self.count_removed(oldest.len());
            }
        }
    }

    /// The index of the first batch that ends above `from`. Most readers want the newest batches.
    fn first_after(&self, from: Offset) -> usize {
        let newest = self.batches.iter().rev().take(LINEAR_SEARCH_LEN);
        let count = newest.take_while(|(_, end, _)| *end > from).count();
        match count {
            LINEAR_SEARCH_LEN => self.batches.partition_point(|(_, end, _)| *end <= from),
            count => self.batches.len() - count,
        }
    }

    /// Reads whole batches, starting with the one that contains `from`. Returns `None` if that batch is no longer
    /// cached, or if there is none below `up_to`. See [`crate::LogReader::read`] for the limits.
    pub(crate) fn read(&self, from: Offset, up_to: Offset, max_bytes: usize) -> Option<LogSlice> {
        let (first, _, _) = self.batches.front()?;
        if from < *first {
            return None;
        }

        let start = self.first_after(from);
        let mut total = 0;
        let fitting = self.batches.range(start..).take_while(|(_, end, bytes)| {
            let fits = *end <= up_to && (total == 0 || total + bytes.len() <= max_bytes);
            total += bytes.len();
            fits
        });
        let batches: Vec<_> = fitting.collect();
        let ((base, ..), (_, to, _)) = (batches.first()?, batches.last()?);

        let bytes = match batches[..] {
            [(_, _, bytes)] => bytes.clone(),
            ref many => {
                let size = many.iter().map(|(_, _, bytes)| bytes.len()).sum();
                let mut out = BytesMut::with_capacity(size);
                many.iter()
                    .for_each(|(_, _, bytes)| out.extend_from_slice(bytes));
                out.freeze()
            }
        };

        Some(LogSlice {
            from: from.min(*base),
            to: *to,
            bytes,
        })
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.leave_budget();
    }
}

#[cfg(test)]
mod tests {
    use quorate_record::{BatchBuilder, Compression};
    use quorate_types::{LeaderEpoch, Timestamp};

    use super::*;

    fn batch(base: u64) -> Batch {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(Timestamp::from_millis(1), None, Some(&[7; 100]), &[]);
        builder
            .build()
            .stamped(Offset::new(base), LeaderEpoch::new(1))
    }

    #[test]
    fn small_batches_count_with_their_overhead_and_are_limited_in_number() {
        let cached_batches = |budget| {
            let mut tail = Tail::new(4 << 20);
            tail.join_budget(TailBudget::new(budget));
            (0..10_000).for_each(|offset| tail.push(&batch(offset)));
            tail.batches.len()
        };

        assert!(cached_batches(100 * batch(0).size()) < 60);
        assert_eq!(cached_batches(usize::MAX), MAX_BATCHES);
    }

    /// What one batch takes from the budget.
    fn size() -> usize {
        batch(0).size() + BATCH_OVERHEAD
    }

    fn tails_of(budget: &Arc<TailBudget>, count: usize) -> Vec<Tail> {
        let new_tail = |_| {
            let mut tail = Tail::new(100 * size());
            tail.join_budget(Arc::clone(budget));
            tail
        };
        (0..count).map(new_tail).collect()
    }

    fn fill(tail: &mut Tail, from: u64) {
        (from..from + 10).for_each(|offset| tail.push(&batch(offset)));
    }

    #[test]
    fn tails_stay_within_their_shared_budget() {
        let budget = TailBudget::new(8 * size());
        let mut tails = tails_of(&budget, 2);
        fill(&mut tails[0], 0);
        assert_eq!(budget.used(), 6 * size(), "one log alone has everything");

        fill(&mut tails[1], 0);
        assert_eq!(tails[1].memory(), 0, "the first still holds it all");
        assert_eq!(tails[1].read(Offset::new(9), Offset::new(10), 1), None);

        fill(&mut tails[0], 10);
        fill(&mut tails[1], 10);
        assert_eq!(tails[0].memory(), 3 * size());
        assert_eq!(tails[1].memory(), 3 * size());

        tails[1].truncate_to(Offset::new(19));
        assert_eq!(budget.used(), 5 * size());
        drop(tails);
        assert_eq!(budget.used(), 0);
        assert_eq!(budget.logs.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn idle_logs_take_no_share() {
        let budget = TailBudget::new(8 * size());
        let mut tails = tails_of(&budget, 10_000);
        tails[1].push(&batch(0));
        fill(&mut tails[0], 0);
        assert_eq!(tails[0].memory(), 3 * size());

        tails[1].clear();
        fill(&mut tails[0], 10);
        assert_eq!(tails[0].memory(), 6 * size());
    }

    #[test]
    fn pinned_batches_exceed_the_share_but_not_the_budget() {
        let budget = TailBudget::new(8 * size());
        let mut tails = tails_of(&budget, 7);
        tails.iter_mut().for_each(|tail| tail.push(&batch(0)));
        let leader = &mut tails[6];
        assert_eq!(leader.memory(), 0, "the others have filled the shares");

        leader.pin_from(Some(Offset::new(1)));
        fill(leader, 1);
        assert_eq!(leader.memory(), 2 * size());

        leader.pin_from(Some(Offset::new(10)));
        assert_eq!(leader.memory(), size());
    }
}
