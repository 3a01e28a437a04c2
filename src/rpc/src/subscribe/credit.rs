//! Credit-based flow control for `Subscribe`: tracks how many bytes may still be sent to the client. With
//! `auto_commit`, the credit that the client returns also shows which records it has processed. This module performs no
//! I/O.
//!
//! A *delivery* is a response with records. It is *finished* once the client has returned all credit that was spent on
//! it. A response costs a few bytes more than its size, so the credit also limits the number of responses.

use std::collections::VecDeque;

use quorate_group::{AssignmentId, OffsetAndEpoch};
use quorate_types::TopicPartition;

/// The credit of a client that does not request an amount, in bytes.
const DEFAULT_CREDIT: u32 = 1 << 20;
const MAX_CREDIT: u32 = 64 << 20;
/// The credit that a response costs in addition to its records.
const RESPONSE_COST: usize = 128;

/// The credit that a response costs, in bytes.
pub(super) fn cost(length: usize) -> u32 {
    u32::try_from(length.saturating_add(RESPONSE_COST)).unwrap_or(u32::MAX)
}

/// Records that were sent to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Delivery {
    pub(super) assigned: (TopicPartition, AssignmentId),
    /// The position after the last record.
    pub(super) end: OffsetAndEpoch,
}

/// Bytes that may be in flight to the client.
#[derive(Debug)]
pub(super) struct Credit {
    /// Spent on responses, and not returned yet.
    used: u64,
    limit: u64,
    /// Responses in flight with their costs, in the order sent.
    sent: VecDeque<(Delivery, u64)>,
    /// Credit that the client has returned, but that is not yet enough to finish the first delivery in `sent`.
    returned: u64,
}

impl Credit {
    /// Returns `None` if the client requests more than `MAX_CREDIT`.
    pub(super) fn new(requested: u32) -> Option<Self> {
        let limit = match requested {
            0 => DEFAULT_CREDIT,
            requested if requested > MAX_CREDIT => return None,
            requested => requested,
        };
        Some(Self {
            used: 0,
            limit: limit.into(),
            sent: VecDeque::new(),
            returned: 0,
        })
    }

    /// Whether another response may be sent. That response may cost more than the remaining credit.
    pub(super) fn is_available(&self) -> bool {
        self.used < self.limit
    }

    /// Whether the client still has to return credit.
    pub(super) fn is_used(&self) -> bool {
        self.used > 0
    }

    /// Spends credit on a response. A delivery of 0 bytes is finished as soon as all earlier ones are.
    pub(super) fn spend(&mut self, bytes: u32, delivery: Delivery) {
        self.used += u64::from(bytes);
        self.sent.push_back((delivery, bytes.into()));
    }

    /// Undoes the last nonzero [`Self::spend`] and any after it, because that response was not sent after all.
    pub(super) fn refund(&mut self) {
        while let Some((_, bytes)) = self.sent.pop_back() {
            self.used = self.used.saturating_sub(bytes);
            if bytes > 0 {
                return;
            }
        }
    }

    /// Takes back credit from the client, and returns the deliveries that this finishes, in the order sent. Returns
    /// `None` if that is more credit than was used.
    pub(super) fn give_back(&mut self, bytes: u32) -> Option<Vec<Delivery>> {
        self.used = self.used.checked_sub(bytes.into())?;
        self.returned += u64::from(bytes);

        let mut deliveries = Vec::new();
        while let Some((delivery, cost)) = self.sent.front().copied()
            && cost <= self.returned
        {
            self.sent.pop_front();
            self.returned -= cost;
            deliveries.push(delivery);
        }
        Some(deliveries)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_types::{Offset, PartitionId, TopicId};

    use super::*;

    fn delivery(partition: u32) -> Delivery {
        let topic = TopicId::from_bytes([1; 16]);
        let place = TopicPartition::new(topic, PartitionId::new(partition));
        Delivery {
            assigned: (place, AssignmentId::default()),
            end: (Offset::new(5), None),
        }
    }

    #[test]
    fn credit_bounds_what_is_under_way() {
        let one = delivery(0);
        assert!(Credit::new(MAX_CREDIT + 1).is_none());
        let mut credit = Credit::new(100).unwrap();
        credit.spend(90, one);
        assert!(credit.is_available());
        credit.spend(1_000, one);
        assert!(!credit.is_available());
        assert!(credit.give_back(990).is_some());
        assert!(!credit.is_available());
        assert!(credit.give_back(1).is_some());
        assert!(credit.is_available());
        assert!(credit.give_back(100).is_none(), "more than there was");
        assert!(Credit::new(0).unwrap().is_available());
    }

    #[test]
    fn returned_credit_finishes_responses_in_order() {
        let (one, other) = (delivery(0), delivery(1));
        let mut credit = Credit::new(0).unwrap();
        credit.spend(100, one);
        credit.spend(50, other);
        credit.spend(10, one);
        credit.spend(20, other);
        credit.spend(0, other);
        credit.refund();
        credit.spend(0, other);
        assert_eq!(credit.give_back(99).unwrap(), []);
        assert_eq!(credit.give_back(51).unwrap(), [one, other]);
        assert_eq!(credit.give_back(10).unwrap(), [one, other]);
        assert!(!credit.is_used());
    }
}
