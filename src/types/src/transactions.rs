//! The layout of producer ids, the keys that identify transactions, and the isolation levels of consumers.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::numbers::{ProducerEpoch, ProducerId};

/// Set in every id of a transactional producer.
const TRANSACTIONAL_BIT: u64 = 1 << 62;
/// The number of low bits in a transactional producer's id that count how often the producer has exhausted its epochs.
const ROUND_BITS: u32 = 22;
/// The number of low bits in an idempotent producer's id that hold its serial number. The 21 bits above them identify
/// its owner (SEC-38).
const SERIAL_BITS: u32 = 41;
/// The highest bit of a serial number, which no allocation reaches. It marks the ids that stand for idempotency keys (R25).
const REQUEST_BIT: u64 = 1 << (SERIAL_BITS - 1);

/// Identifies the principal that an idempotent producer's id belongs to (SEC-38).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProducerOwner(u32);

impl ProducerOwner {
    /// The owner of the ids that are allocated while ACLs are not enforced.
    pub const NOBODY: Self = Self(0);
    const MAX: u32 = (TRANSACTIONAL_BIT >> SERIAL_BITS) as u32 - 1;

    /// Derives the owner from a hash of the principal's name. The result is never [`Self::NOBODY`].
    pub const fn from_hash(hash: u64) -> Self {
        Self((hash % Self::MAX as u64) as u32 + 1)
    }
}

impl ProducerId {
    /// The id in the fillers of mirrors (LK-5). It has the highest number of a transactional producer, which is never allocated.
    pub const FILLER: Self = Self::transactional((1 << 40) - 1);

    /// Builds the id of an idempotent producer. Only the lowest 41 bits of `serial` are used.
    pub const fn idempotent(owner: ProducerOwner, serial: u64) -> Self {
        Self::new((owner.0 as u64) << SERIAL_BITS | Self::new(serial).serial())
    }

    /// Builds the id for the batches of a request with an idempotency key, from the lowest 40 bits of the key's hash (R25).
    pub const fn of_request(owner: ProducerOwner, hash: u64) -> Self {
        Self::idempotent(owner, hash | REQUEST_BIT)
    }

    /// Whether this id stands for an idempotency key, and not for a producer.
    pub const fn is_request_key(self) -> bool {
        self.get() & (TRANSACTIONAL_BIT | REQUEST_BIT) == REQUEST_BIT
    }

    /// The owner of an idempotent producer's id. `None` for a transactional producer, which ACLs protect instead.
    pub const fn owner(self) -> Option<ProducerOwner> {
        if self.get() >= TRANSACTIONAL_BIT {
            return None;
        }
        Some(ProducerOwner((self.get() >> SERIAL_BITS) as u32))
    }

    /// The serial number in an idempotent producer's id, which the metadata quorum allocated.
    pub const fn serial(self) -> u64 {
        self.get() & ((1 << SERIAL_BITS) - 1)
    }

    /// Builds the first id of a transactional producer. `number` must be below 2⁴⁰.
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

    /// The first id of the same producer. A transactional producer gets a new id whenever its epochs run out (TX-1).
    #[must_use]
    pub const fn first(self) -> Self {
        match self.transactional_number() {
            Some(number) => Self::transactional(number),
            None => self,
        }
    }
}

/// Identifies one transaction. Every transaction has its own pair of producer id and epoch (TX-1, KIP-890), and the
/// keys of a producer's successive transactions increase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransactionKey {
    /// The producer id in the transaction's batches.
    pub id: ProducerId,
    /// The producer epoch in the transaction's batches.
    pub epoch: ProducerEpoch,
}

impl TransactionKey {
    /// Creates a key from a producer id and epoch.
    pub const fn new(id: ProducerId, epoch: ProducerEpoch) -> Self {
        Self { id, epoch }
    }

    /// The first id of the transaction's producer.
    pub const fn producer(self) -> ProducerId {
        self.id.first()
    }

    /// The key of the producer's next transaction. After epoch 32,766 the producer moves to the next id, as in Kafka.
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

/// How a transaction ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Its records become visible to all consumers.
    Commit,
    /// Consumers that read committed records skip its records.
    Abort,
}

/// Determines which transactional records a consumer receives (Kafka's `isolation.level`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Isolation {
    /// Only the records of committed transactions. Reads end at the last stable offset.
    #[default]
    Committed,
    /// The records of open and aborted transactions as well. Reads end at the high watermark.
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
    fn an_id_carries_its_owner_and_never_looks_transactional() {
        for hash in [0, u64::from(ProducerOwner::MAX) - 1, u64::MAX] {
            let owner = ProducerOwner::from_hash(hash);
            assert_ne!(owner, ProducerOwner::NOBODY);
            assert_eq!(ProducerId::idempotent(owner, 7).serial(), 7);
            assert_eq!(ProducerId::idempotent(owner, u64::MAX).owner(), Some(owner));
        }
        assert_eq!(ProducerId::transactional(0).owner(), None);
    }

    #[test]
    fn an_idempotent_producer_has_one_id() {
        let id = ProducerId::new(12_345);
        assert_eq!((id.first(), id.transactional_number()), (id, None));
    }
}
