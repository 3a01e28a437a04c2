//! Batches many small changes into few proposals. While the maximum number of proposals is in flight, new changes
//! accumulate for the next one, so under load proposals grow in size rather than in number.
//!
//! This module bounds the proposals in flight and the size of each; the caller must bound the waiting changes. Tenants
//! are served round-robin, so a tenant with a long queue does not delay the others (SEC-31).

use std::collections::{BTreeMap, VecDeque};

use quorate_auth::Tenant;

/// The maximum number of proposals of one kind in flight, if their order does not matter.
pub(crate) const MAX_IN_FLIGHT: usize = 4;
/// The maximum number of items in one proposal. A single change that exceeds a limit is proposed on its own.
const MAX_ITEMS: usize = 5_000;
/// The maximum size of one proposal, as estimated by [`Size::bytes`].
const MAX_BYTES: usize = 512 << 10;

/// The size of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Size {
    pub(crate) items: usize,
    /// Approximate size in the metadata log.
    pub(crate) bytes: usize,
}

/// Changes that are waiting to be proposed. The changes of one tenant keep their order.
#[derive(Debug)]
pub(crate) struct Accumulator<T> {
    /// The queue of each tenant. Empty queues are removed.
    waiting: BTreeMap<Tenant, VecDeque<(T, Size)>>,
    /// The keys of `waiting`, in round-robin order. The first tenant is served next.
    turns: VecDeque<Tenant>,
    in_flight: usize,
    max_in_flight: usize,
}

impl<T> Accumulator<T> {
    /// With `max_in_flight` = 1 the proposals are applied in order.
    pub(crate) fn new(max_in_flight: usize) -> Self {
        Self {
            waiting: BTreeMap::new(),
            turns: VecDeque::new(),
            in_flight: 0,
            max_in_flight,
        }
    }

    /// Adds a change that the node makes on its own behalf.
    pub(crate) fn push(&mut self, change: T, size: Size) {
        self.push_for(Tenant::Privileged, change, size);
    }

    /// Adds a change behind the earlier ones of its tenant.
    pub(crate) fn push_for(&mut self, tenant: Tenant, change: T, size: Size) {
        let queue = self.waiting.entry(tenant).or_insert_with_key(|tenant| {
            self.turns.push_back(tenant.clone());
            VecDeque::new()
        });
        queue.push_back((change, size));
    }

    /// Whether changes are waiting, and another proposal may be in flight.
    pub(crate) fn is_ready(&self) -> bool {
        self.in_flight < self.max_in_flight && !self.turns.is_empty()
    }

    /// Takes the changes for the next proposal, or returns `None` if there are none or too many proposals are in flight.
    /// Changes for which `is_wanted` is false are dropped. Call [`Self::on_outcome`] when the proposal has ended.
    pub(crate) fn next_batch(&mut self, is_wanted: impl Fn(&T) -> bool) -> Option<Vec<T>> {
        if !self.is_ready() {
            return None;
        }

        let mut batch = Vec::new();
        let mut size = Size::default();
        while let Some(tenant) = self.turns.front()
            && let Some(queue) = self.waiting.get_mut(tenant)
            && let Some((change, change_size)) = queue.pop_front()
        {
            if is_wanted(&change) {
                let is_full = size.items + change_size.items > MAX_ITEMS
                    || size.bytes + change_size.bytes > MAX_BYTES;
                if is_full && !batch.is_empty() {
                    queue.push_front((change, change_size));
                    break;
                }
                size.items += change_size.items;
                size.bytes += change_size.bytes;
                batch.push(change);
            }

            if queue.is_empty() {
                self.waiting.remove(tenant);
                self.turns.pop_front();
            } else {
                self.turns.rotate_left(1);
            }
        }

        if batch.is_empty() {
            return None;
        }
        self.in_flight += 1;
        Some(batch)
    }

    /// Records that a proposal is no longer in flight.
    pub(crate) fn on_outcome(&mut self) {
        // With a wrong count, proposals that must be applied in order could overtake each other.
        assert!(
            self.in_flight > 0,
            "a proposal ended that was not in flight"
        );
        self.in_flight -= 1;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_auth::Principal;

    use super::*;

    const ONE: Size = Size {
        items: 1,
        bytes: 100,
    };

    #[test]
    fn changes_that_come_while_proposals_are_in_flight_go_out_together() {
        let mut accumulator = Accumulator::new(MAX_IN_FLIGHT);
        let all = |_: &u32| true;
        for number in 0..MAX_IN_FLIGHT as u32 {
            accumulator.push(number, ONE);
            assert_eq!(accumulator.next_batch(all), Some(vec![number]));
        }
        for number in 10..15 {
            accumulator.push(number, ONE);
        }
        assert_eq!(
            accumulator.next_batch(all),
            None,
            "enough proposals are in flight"
        );
        accumulator.on_outcome();
        assert_eq!(accumulator.next_batch(all), Some(vec![10, 11, 12, 13, 14]));
        assert_eq!(accumulator.next_batch(all), None);
    }

    #[test]
    fn a_proposal_is_bounded_and_a_larger_change_goes_alone() {
        let mut accumulator = Accumulator::new(MAX_IN_FLIGHT);
        let large = Size {
            items: 1,
            bytes: MAX_BYTES + 1,
        };
        let many = Size {
            items: MAX_ITEMS,
            bytes: 0,
        };
        for (number, size) in [(0, ONE), (1, large), (2, many), (3, ONE), (4, ONE)] {
            accumulator.push(number, size);
        }
        let mut take = || {
            let batch = accumulator.next_batch(|_| true);
            accumulator.on_outcome();
            batch.unwrap()
        };
        assert_eq!(take(), [0]);
        assert_eq!(take(), [1]);
        assert_eq!(take(), [2]);
        assert_eq!(take(), [3, 4]);
    }

    #[test]
    fn a_tenant_does_not_wait_behind_the_queue_of_another() {
        let tenant = |name| Tenant::Principal(Principal::new(name).unwrap());
        let half = Size {
            items: 1,
            bytes: MAX_BYTES / 2,
        };
        let mut accumulator = Accumulator::new(MAX_IN_FLIGHT);
        for number in 0..10 {
            accumulator.push_for(tenant("eve"), number, half);
        }
        accumulator.push_for(tenant("bob"), 100, half);

        assert_eq!(accumulator.next_batch(|_| true), Some(vec![0, 100]));
        assert_eq!(accumulator.next_batch(|_| true), Some(vec![1, 2]));
    }

    #[test]
    fn with_one_in_flight_the_next_proposal_waits() {
        let mut accumulator = Accumulator::new(1);
        for number in 0..3 {
            accumulator.push(number, ONE);
        }
        assert_eq!(accumulator.next_batch(|number| *number < 1), Some(vec![0]));
        accumulator.push(3, ONE);
        assert_eq!(
            accumulator.next_batch(|_| true),
            None,
            "the first has no outcome yet"
        );
        accumulator.on_outcome();
        assert_eq!(accumulator.next_batch(|_| true), Some(vec![3]));
    }

    #[test]
    fn changes_that_nobody_waits_for_are_not_proposed() {
        let mut accumulator = Accumulator::new(MAX_IN_FLIGHT);
        for number in 0..4 {
            accumulator.push(number, ONE);
        }
        assert_eq!(
            accumulator.next_batch(|number| number % 2 == 1),
            Some(vec![1, 3])
        );
        accumulator.push(4, ONE);
        assert_eq!(accumulator.next_batch(|_| false), None);
        assert_eq!(accumulator.in_flight, 1);
    }
}
