//! Keeps a producer's batches in order when one of them is rejected (R11).
//!
//! A producer that the partition does not know may start at any sequence number, but it can have several batches in
//! flight. Suppose that the first batch is rejected, for example by a replica that becomes leader a moment later. The
//! second batch must then not start the sequence. Otherwise the first batch could never be appended, and librdkafka
//! would still report it as delivered.
//!
//! A client sends the batches for a partition in order on one connection, and retries the oldest first. A batch
//! therefore must not start the sequence while a batch with a lower sequence number is unacknowledged on the same
//! connection.
//!
//! If the partition knows the producer, the second batch is out of order. It gets a retriable error as well, because
//! librdkafka answers `OUT_OF_ORDER_SEQUENCE_NUMBER` by starting a new epoch. It then resends the unacknowledged batches
//! of all partitions with new sequence numbers, so those that were already appended would be appended again.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};

use parking_lot::Mutex;
use quorate_record::{ProducerTag, is_ahead};
use quorate_types::{ErrorCode, RequestError, Sequence};

/// Maximum number of partition and producer pairs that a connection tracks. At the limit it forgets all of them, which
/// falls back to Kafka's behavior.
const MAX_TRACKED: usize = 10_000;

/// The unacknowledged batches of one connection.
#[derive(Default)]
pub(crate) struct BatchOrder {
    hasher: RandomState,
    /// The sequence number of the latest batch, keyed by a hash of its partition, producer ID and epoch. Hashing keeps
    /// the entries small, however long the topic names are.
    unacknowledged: Mutex<HashMap<u64, Sequence>>,
}

/// A batch that [`BatchOrder`] tracks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrackedBatch {
    key: u64,
    sequence: Sequence,
    /// Whether no earlier batch of the same producer is still waiting to be appended.
    pub(crate) is_oldest_in_flight: bool,
}

impl BatchOrder {
    /// Records the arrival of a batch. Call this in request order, also for a batch that is going to be rejected.
    pub(crate) fn begin(&self, partition: impl Hash, tag: ProducerTag) -> TrackedBatch {
        let key = self.hasher.hash_one((partition, tag.id, tag.epoch));
        let sequence = tag.base_sequence;

        let mut unacknowledged = self.unacknowledged.lock();
        let previous = unacknowledged.insert(key, sequence);
        if unacknowledged.len() > MAX_TRACKED {
            *unacknowledged = HashMap::from([(key, sequence)]);
        }

        TrackedBatch {
            key,
            sequence,
            is_oldest_in_flight: previous.is_none_or(|previous| !is_ahead(sequence, previous)),
        }
    }

    /// Records the outcome of a batch. If it was rejected only because an earlier batch is outstanding, this replaces
    /// the error with one that every client retries.
    pub(crate) fn end(&self, batch: TrackedBatch, mut error: Option<&mut RequestError>) {
        let must_wait = |code| match code {
            ErrorCode::UnknownProducerId => true,
            ErrorCode::OutOfOrderSequenceNumber => !batch.is_oldest_in_flight,
            _ => false,
        };
        if let Some(error) = &mut error
            && must_wait(error.code)
        {
            let why = "an earlier batch from this producer was not appended; send the batches again in order";
            **error = RequestError::new(ErrorCode::NotEnoughReplicas, why);
        }

        // Clients split a batch that is too large, and resend the parts with the same sequence numbers.
        let may_be_retried = error.is_some_and(|error| {
            error.code.is_retriable() || error.code == ErrorCode::MessageTooLarge
        });
        let mut unacknowledged = self.unacknowledged.lock();
        if !may_be_retried && unacknowledged.get(&batch.key) == Some(&batch.sequence) {
            unacknowledged.remove(&batch.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{ProducerEpoch, ProducerId};

    use super::*;

    fn begin(order: &BatchOrder, partition: usize, sequence: u32) -> TrackedBatch {
        let tag = ProducerTag {
            id: ProducerId::new(7),
            epoch: ProducerEpoch::ZERO,
            base_sequence: Sequence::new(sequence),
        };
        order.begin(partition, tag)
    }

    fn refuse(order: &BatchOrder, batch: TrackedBatch, code: ErrorCode) {
        order.end(batch, Some(&mut RequestError::new(code, "")));
    }

    #[test]
    fn batches_wait_for_a_refused_one_until_it_is_retried() {
        let last = i32::MAX as u32;
        for [first, second, third] in [[0, 1, 2], [40, 45, 50], [last - 1, last, 0]] {
            let order = BatchOrder::default();
            let refused = begin(&order, 0, first);
            let in_flight = begin(&order, 0, second);
            assert!(refused.is_oldest_in_flight && !in_flight.is_oldest_in_flight);

            refuse(&order, refused, ErrorCode::NotLeaderOrFollower);
            refuse(&order, in_flight, ErrorCode::UnknownProducerId);
            assert!(!begin(&order, 0, third).is_oldest_in_flight);
            assert!(
                begin(&order, 1, third).is_oldest_in_flight,
                "another partition"
            );

            let retry = begin(&order, 0, first);
            assert!(retry.is_oldest_in_flight);
            order.end(retry, None);
            assert!(begin(&order, 0, second).is_oldest_in_flight);
        }
    }

    #[test]
    fn only_the_oldest_batch_is_told_that_it_is_out_of_order() {
        let order = BatchOrder::default();
        let send_out_of_order = |sequence| {
            let mut error = RequestError::new(ErrorCode::OutOfOrderSequenceNumber, "");
            order.end(begin(&order, 0, sequence), Some(&mut error));
            error.code
        };
        refuse(&order, begin(&order, 0, 5), ErrorCode::KafkaStorageError);
        assert!(send_out_of_order(6).is_retriable());
        assert!(send_out_of_order(7).is_retriable());

        // The client has given up on the first batch.
        assert_eq!(send_out_of_order(6), ErrorCode::OutOfOrderSequenceNumber);
    }

    #[test]
    fn a_batch_that_succeeded_on_another_node_costs_one_retry() {
        let order = BatchOrder::default();
        refuse(&order, begin(&order, 0, 5), ErrorCode::NotLeaderOrFollower);

        let later = begin(&order, 0, 900);
        assert!(!later.is_oldest_in_flight);
        refuse(&order, later, ErrorCode::UnknownProducerId);
        assert!(begin(&order, 0, 900).is_oldest_in_flight);
    }

    #[test]
    fn nothing_waits_for_a_batch_that_failed_permanently() {
        let order = BatchOrder::default();
        refuse(&order, begin(&order, 0, 5), ErrorCode::InvalidRecord);
        assert!(begin(&order, 0, 6).is_oldest_in_flight);
    }

    #[test]
    fn the_number_of_tracked_batches_is_bounded() {
        let order = BatchOrder::default();
        for partition in 0..=MAX_TRACKED {
            begin(&order, partition, 0);
        }
        assert!(order.unacknowledged.lock().len() <= MAX_TRACKED);
    }
}
