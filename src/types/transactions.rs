//! How transactions are numbered, and what readers see of them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::numbers::{ProducerEpoch, ProducerId};

/// Set in every id of a transactional producer.
const TRANSACTIONAL_BIT: u64 = 1 << 62;
/// The lowest bits of such an id count how often the producer has used up its epochs.
const ROUND_BITS: u32 = 22;

impl ProducerId {
    /// The first id of the transactional producer with this number, which is below 2⁴⁰.
    pub const fn transactional(number: u64) -> Self {
        Self::new(TRANSACTIONAL_BIT | number << ROUND_BITS)
    }

    /// The producer's number, if this is an id of a transactional producer.
    pub const fn transactional_number(self) -> Option<u64> {
        if self.get() & TRANSACTIONAL_BIT == 0 {
            return None;
        }
        Some((self.get() ^ TRANSACTIONAL_BIT) >> ROUND_BITS)
    }

    /// The first id of the same producer. Only a transactional producer has several ids (TX-1).
    #[must_use]
    pub const fn first(self) -> Self {
        match self.transactional_number() {
            Some(number) => Self::transactional(number),
            None => self,
        }
    }
}

/// Names one transaction: each has its own producer id and epoch (TX-1, KIP-890). The keys of one producer rise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransactionKey {
    /// The producer id in the transaction's batches.
    pub id: ProducerId,
    /// The producer epoch in the transaction's batches.
    pub epoch: ProducerEpoch,
}

impl TransactionKey {
    /// The key with this id and epoch.
    pub const fn new(id: ProducerId, epoch: ProducerEpoch) -> Self {
        Self { id, epoch }
    }

    /// The first id of the transaction's producer.
    pub const fn producer(self) -> ProducerId {
        self.id.first()
    }

    /// The key of the producer's next transaction. After epoch 32,766 it has the next id, as in Kafka.
    #[must_use]
    pub const fn next(self) -> Self {
        if self.epoch.get() + 1 < ProducerEpoch::LAST.get() {
            Self::new(self.id, self.epoch.next())
        } else {
            Self::new(self.id.next(), ProducerEpoch::ZERO)
        }
    }
}

impl fmt::Display for TransactionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "producer {} at epoch {}", self.id, self.epoch)
    }
}

/// Which records of transactions a reader gets (Kafka's `isolation.level`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Isolation {
    /// Only those of committed transactions. Reads end at the last stable offset.
    #[default]
    Committed,
    /// Also those of open and aborted transactions. Reads end at the high watermark.
    Uncommitted,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_producer_goes_on_with_its_next_id_when_its_epochs_run_out() {
        let first = ProducerId::transactional(7);
        let last = TransactionKey::new(first, ProducerEpoch::new(32_765)).next();
        assert_eq!((last.id, last.epoch.get()), (first, 32_766));
        let next = last.next();
        assert_eq!((next.id, next.epoch.get()), (first.next(), 0));
        assert!(last < next && next.id < ProducerId::transactional(8));
        assert_eq!(next.producer(), first);
        assert_eq!(next.id.transactional_number(), Some(7));
    }

    #[test]
    fn an_idempotent_producer_has_one_id() {
        let id = ProducerId::new(12_345);
        assert_eq!((id.first(), id.transactional_number()), (id, None));
    }
}
