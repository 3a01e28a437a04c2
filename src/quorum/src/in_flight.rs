//! Allocates the sequence numbers of this node's proposals (M5).
//!
//! A retry reuses its number and gets the first attempt's outcome from the image, which keeps the last 1,024 outcomes
//! of each proposing process. Invariant: a number in use is always less than [`WINDOW`] behind the newest one, so its
//! outcome has not been evicted.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The maximum span of sequence numbers in flight. Must be below the number of outcomes that the image keeps for each
/// process.
const WINDOW: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct InFlightProposals {
    numbers: Mutex<SequenceNumbers>,
    released: Notify,
}

#[derive(Debug, Default)]
struct SequenceNumbers {
    last: u64,
    in_use: BTreeSet<u64>,
}

/// A sequence number in use. Dropping it releases the number.
#[derive(Debug)]
pub(crate) struct ReservedSequence<'a> {
    pub(crate) sequence: u64,
    proposals: &'a InFlightProposals,
}

impl InFlightProposals {
    /// Reserves the next number. Waits while the oldest proposal in flight is too far behind.
    pub(crate) async fn reserve_sequence(&self) -> ReservedSequence<'_> {
        loop {
            let mut released = std::pin::pin!(self.released.notified());
            released.as_mut().enable();
            if let Some(sequence) = self.try_reserve() {
                return ReservedSequence {
                    sequence,
                    proposals: self,
                };
            }
            released.await;
        }
    }

    fn try_reserve(&self) -> Option<u64> {
        let mut numbers = self.numbers.lock();
        let next = numbers.last + 1;
        if numbers
            .in_use
            .first()
            .is_some_and(|oldest| next - oldest >= WINDOW)
        {
            return None;
        }

        numbers.last = next;
        numbers.in_use.insert(next);
        Some(next)
    }
}

impl Drop for ReservedSequence<'_> {
    fn drop(&mut self) {
        self.proposals.numbers.lock().in_use.remove(&self.sequence);
        self.proposals.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn new_proposals_wait_for_one_that_would_fall_out_of_the_window() {
        let numbers = InFlightProposals::default();
        let oldest = numbers.reserve_sequence().now_or_never().unwrap();
        for _ in 1..WINDOW {
            numbers.reserve_sequence().now_or_never().unwrap();
        }
        assert!(numbers.reserve_sequence().now_or_never().is_none());
        drop(oldest);
        assert_eq!(
            numbers.reserve_sequence().now_or_never().unwrap().sequence,
            WINDOW + 1
        );
    }
}
