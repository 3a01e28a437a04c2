//! Batches many small changes into few proposals. While enough proposals are in flight, new changes
//! accumulate and go out with the next one. So under load proposals grow in size, not in number.
//!
//! Bounded here: the proposals in flight, and the items and bytes of each. The caller bounds the waiting
//! changes. Tenants take turns, so a tenant with a long queue does not delay the others (SEC-31).

use std::collections::{BTreeMap, VecDeque};

use quorate_auth::Tenant;

/// Proposals of one kind in flight, if their order does not matter.
pub(crate) const MAX_IN_FLIGHT: usize = 4;
/// Limits of one proposal. A single change that is larger goes alone.
const MAX_ITEMS: usize = 5_000;
/// Approximate, like [`Size::bytes`].
const MAX_BYTES: usize = 512 << 10;

/// The size of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Size {
    pub(crate) items: usize,
    /// Approximate size in the metadata log.
    pub(crate) bytes: usize,
}

/// Changes that wait for their proposal. Those of one tenant keep their order.
#[derive(Debug)]
pub(crate) struct Accumulator<T> {
    /// No queue is empty.
    waiting: BTreeMap<Tenant, VecDeque<(T, Size)>>,
    /// The keys of `waiting`, in the order of their next turns.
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

    /// Takes the changes of the next proposal, or `None` if nothing waits or enough proposals are in flight.
    /// Drops changes for which `is_wanted` is false. Call [`Self::on_outcome`] when the proposal has an
    /// outcome.
    pub(crate) fn next_batch(&mut self, is_wanted: impl Fn(&T) -> bool) -> Option<Vec<T>> {
        if self.in_flight >= self.max_in_flight {
            return None;
        }
        let mut batch = Vec::new();
        let mut size = Size::default();
        while let Some(tenant) = self.turns.front()
            && let Some(queue) = self.waiting.get_mut(tenant)
            && let Some((change, next)) = queue.pop_front()
        {
            if is_wanted(&change) {
                let full =
                    size.items + next.items > MAX_ITEMS || size.bytes + next.bytes > MAX_BYTES;
                if full && !batch.is_empty() {
                    queue.push_front((change, next));
                    break;
                }
                size.items += next.items;
                size.bytes += next.bytes;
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

    /// Frees the place of a proposal that is no longer in flight.
    pub(crate) fn on_outcome(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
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
