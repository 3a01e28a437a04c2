//! Keeps the batches of a producer in order while the partition does not know the producer (R11).
//!
//! Such a producer may begin with any sequence. But it has several batches in flight, and if the first one is refused, for
//! example by a replica that becomes leader a moment later, the second one must not begin the sequence. The first could
//! never be appended after it, and librdkafka would report it as delivered. A client sends its batches for a partition in
//! order on one connection, and retries the oldest first. So a batch has to wait if it is ahead of the last one on its
//! connection, and that one has not been acknowledged.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};

use parking_lot::Mutex;
use quorate_record::{ProducerTag, is_ahead};
use quorate_types::{ErrorCode, RequestError, Sequence};

/// Pairs of partition and producer that a connection tracks. Above this it starts over, and behaves like Kafka.
const MAX_TRACKED: usize = 10_000;

/// The unacknowledged batches of one connection.
#[derive(Default)]
pub(crate) struct BatchOrder {
    hasher: RandomState,
    /// The sequence of the last batch, by a hash of its partition, producer id and epoch. The hash keeps entries small
    /// whatever names a client sends.
    unacknowledged: Mutex<HashMap<u64, Sequence>>,
}

/// A batch that [`BatchOrder`] tracks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrackedBatch {
    key: u64,
    sequence: Sequence,
    /// Whether no earlier batch of its producer may still have to be appended.
    pub(crate) is_oldest: bool,
}

impl BatchOrder {
    /// Notes the arrival of a batch. Call it in the order of the requests, before anything can refuse the batch.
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
            is_oldest: previous.is_none_or(|previous| !is_ahead(sequence, previous)),
        }
    }

    /// Notes the outcome of a batch. If the batch was refused only because it had to wait for an earlier one, replaces
    /// the error with one that every client retries.
    pub(crate) fn end(&self, batch: TrackedBatch, mut error: Option<&mut RequestError>) {
        if let Some(error) = &mut error
            && error.code == ErrorCode::UnknownProducerId
        {
            let why = "an earlier batch from this producer was not appended; send the batches again in order";
            **error = RequestError::new(ErrorCode::NotEnoughReplicas, why);
        }

        // Clients split a batch that is too large, and send its parts with the same sequences.
        let may_return = error.is_some_and(|error| {
            error.code.is_retriable() || error.code == ErrorCode::MessageTooLarge
        });
        let mut unacknowledged = self.unacknowledged.lock();
        if !may_return && unacknowledged.get(&batch.key) == Some(&batch.sequence) {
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
            assert!(refused.is_oldest && !in_flight.is_oldest);

            refuse(&order, refused, ErrorCode::NotLeaderOrFollower);
            refuse(&order, in_flight, ErrorCode::UnknownProducerId);
            assert!(!begin(&order, 0, third).is_oldest);
            assert!(begin(&order, 1, third).is_oldest, "another partition");

            let retry = begin(&order, 0, first);
            assert!(retry.is_oldest);
            order.end(retry, None);
            assert!(begin(&order, 0, second).is_oldest);
        }
    }

    #[test]
    fn a_batch_that_succeeded_on_another_node_costs_one_retry() {
        let order = BatchOrder::default();
        refuse(&order, begin(&order, 0, 5), ErrorCode::NotLeaderOrFollower);

        let later = begin(&order, 0, 900);
        assert!(!later.is_oldest);
        refuse(&order, later, ErrorCode::UnknownProducerId);
        assert!(begin(&order, 0, 900).is_oldest);
    }

    #[test]
    fn nothing_waits_for_a_batch_that_failed_permanently() {
        let order = BatchOrder::default();
        refuse(&order, begin(&order, 0, 5), ErrorCode::InvalidRecord);
        assert!(begin(&order, 0, 6).is_oldest);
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
