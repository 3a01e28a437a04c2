//! Tracks the most recent batches of each idempotent producer in a partition, so that the leader can detect duplicates
//! and reject sequence gaps (R11, KIP-98, KIP-360).
//!
//! A producer that has appended nothing for a long time is forgotten (KIP-854), unless it has an open transaction
//! (TX-8).

pub(crate) mod request_keys;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_types::{
    Decision, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp, TransactionKey,
};

use self::request_keys::{RequestKeys, take};
use crate::header::{BatchHeader, ProducerTag};

/// How many batches to remember for each producer. As in Kafka, a producer may have this many
/// requests in flight.
const WINDOW: usize = 5;

/// How many producers to remember for a partition. Above this, the producer whose last batch is the
/// oldest is forgotten.
const PRODUCERS_MAX: usize = 100_000;

/// A producer is forgotten after this many complete expiration rounds without a batch. An *expiration round* is the
/// time between two calls to [`ProducerStates::age`].
pub const SILENT_ROUNDS: u8 = 24;

/// Whether `sequence` comes after `other`. Sequences wrap after 2³¹−1, so the 2³⁰−1 numbers that follow `other` count as
/// later, and the rest as earlier.
pub fn is_ahead(sequence: Sequence, other: Sequence) -> bool {
    let distance = sequence.get().wrapping_sub(other.get()) & 0x7fff_ffff;
    (1..1 << 30).contains(&distance)
}

/// A batch that is in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BatchMetadata {
    base_sequence: Sequence,
    /// See [`BatchHeader::offset_count`].
    offset_count: u32,
    base_offset: Offset,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ProducerEntry {
    /// The producer ID and epoch of the last batch.
    key: TransactionKey,
    /// The first offset of the open transaction.
    open_from: Option<Offset>,
    /// The last batches, at most [`WINDOW`], oldest first.
    batches: VecDeque<BatchMetadata>,
    /// The number of expiration rounds that have ended since the last batch, including the round in which it was
    /// appended.
    silent_rounds: u8,
}

impl ProducerEntry {
    fn new(key: TransactionKey) -> Self {
        Self {
            key,
            open_from: None,
            batches: VecDeque::with_capacity(WINDOW),
            silent_rounds: 0,
        }
    }

    fn next_sequence(&self) -> Sequence {
        self.batches.back().map_or(Sequence::ZERO, |batch| {
            batch.base_sequence.plus(batch.offset_count)
        })
    }

    fn last_end(&self) -> Offset {
        self.batches.back().map_or(Offset::ZERO, |batch| {
            batch.base_offset.plus(u64::from(batch.offset_count))
        })
    }
}

/// A transaction that has records in a log, but no marker yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenTransaction {
    /// Its producer ID and epoch.
    pub key: TransactionKey,
    /// The offset of its first record.
    pub first_offset: Offset,
    /// The offset after its last record.
    pub end: Offset,
}

/// What to do with a producer's batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SequenceCheck {
    /// Append it: it is the next one in the sequence.
    Append,
    /// Do not append it: the log already has it at these offsets.
    Duplicate {
        /// The offset of the first record.
        base: Offset,
        /// The offset after the last record.
        end: Offset,
    },
}

/// Why a producer's batch is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SequenceError {
    /// An earlier batch is missing, or the batch has both old and new sequences.
    #[error("sequence {got} is not the expected {expected}")]
    OutOfOrder {
        /// The next sequence.
        expected: Sequence,
        /// The batch's sequence.
        got: Sequence,
    },
    /// The batch has only sequences that were already appended, but it is not one of the last five batches.
    #[error("sequence {got} is older than the last {WINDOW} batches")]
    Duplicate {
        /// The batch's sequence.
        got: Sequence,
    },
    /// The producer is unknown or forgotten, and this is not its first batch. The leader may append it nevertheless (R11).
    #[error(
        "the producer is unknown and sent sequence {got}, but a new producer must start at sequence 0"
    )]
    UnknownProducer {
        /// The batch's sequence.
        got: Sequence,
    },
    /// A newer instance of the producer has already appended a batch.
    #[error("producer epoch {got} is older than {current}")]
    StaleEpoch {
        /// The newest epoch in the log.
        current: ProducerEpoch,
        /// The batch's epoch.
        got: ProducerEpoch,
    },
}

/// The state of one producer, for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerState {
    /// The producer ID.
    pub id: ProducerId,
    /// The epoch of its newest instance.
    pub epoch: ProducerEpoch,
    /// The first offset of its open transaction.
    pub open_from: Option<Offset>,
    /// The last batches, at most five, oldest first: the sequence of the first record, the number
    /// of offsets, and the first offset.
    pub last: Vec<(Sequence, u32, Offset)>,
}

/// The idempotent producers of one partition.
///
/// Replicas with equal logs have equal states, with one exception: each replica expires idle producers independently,
/// so one replica may forget a producer later than another does. A replica measures the idle time from zero again when
/// its log is opened, and leaves out any time during which its process is paused.
///
/// A leader that has forgotten a producer may append a batch that does not continue the producer's
/// sequence. The other replicas then drop the producer's earlier batches, so that all agree again.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ProducerStates {
    /// All producers. A transactional producer may use several IDs in turn, so the key is [`ProducerId::first`].
    producers: BTreeMap<ProducerId, ProducerEntry>,
    /// The producers without an open transaction, ordered by the end offset of their last batch.
    by_end: BTreeSet<(Offset, ProducerId)>,
    /// The producers with an open transaction, ordered by its first offset.
    open: BTreeSet<(Offset, ProducerId)>,
    /// These are kept apart, so that they never displace a producer.
    request_keys: RequestKeys,
    markers_end: Offset,
    records_end: Offset,
}

impl ProducerStates {
    /// Checks the sequence of a batch of `offset_count` offsets before it is appended.
    ///
    /// `sequence_origin` is the ID and epoch under which the producer began its current sequence. These are the batch's
    /// own, except for a Kafka client that keeps one epoch and one sequence across its transactions (TX-12).
    ///
    /// # Errors
    /// [`SequenceError`] if the batch must be rejected.
    pub fn check(
        &self,
        tag: &ProducerTag,
        offset_count: u32,
        sequence_origin: TransactionKey,
    ) -> Result<SequenceCheck, SequenceError> {
        let sequence = tag.base_sequence;
        let Some(producer) = self.producers.get(&tag.id.first()) else {
            // The producer is new, or was forgotten, or its batches were deleted.
            return if sequence == Sequence::ZERO {
                Ok(SequenceCheck::Append)
            } else {
                Err(SequenceError::UnknownProducer { got: sequence })
            };
        };

        if tag.key() < producer.key {
            return Err(SequenceError::StaleEpoch {
                current: producer.key.epoch,
                got: tag.epoch,
            });
        }
        if sequence_origin > producer.key {
            return if sequence == Sequence::ZERO {
                Ok(SequenceCheck::Append)
            } else {
                Err(SequenceError::OutOfOrder {
                    expected: Sequence::ZERO,
                    got: sequence,
                })
            };
        }

        let is_same_batch = |batch: &&BatchMetadata| {
            batch.base_sequence == sequence && batch.offset_count == offset_count
        };
        if let Some(batch) = producer.batches.iter().find(is_same_batch) {
            let base = batch.base_offset;
            return Ok(SequenceCheck::Duplicate {
                base,
                end: base.plus(u64::from(batch.offset_count)),
            });
        }

        let expected = producer.next_sequence();
        if sequence == expected {
            return Ok(SequenceCheck::Append);
        }
        let is_wholly_before_expected =
            is_ahead(expected, sequence) && !is_ahead(sequence.plus(offset_count), expected);
        if is_wholly_before_expected {
            Err(SequenceError::Duplicate { got: sequence })
        } else {
            Err(SequenceError::OutOfOrder {
                expected,
                got: sequence,
            })
        }
    }

    /// Updates the state for a batch that was appended. `header` must have its final offset.
    pub fn update(&mut self, header: &BatchHeader) {
        if !header.is_transactional && !header.is_control && header.record_count > 0 {
            self.records_end = header.end_offset();
        }

        let Some(tag) = header.producer else { return };
        if tag.id.is_request_key() {
            return self.request_keys.update(&tag, header);
        }
        let id = tag.id.first();
        if header.is_control {
            self.markers_end = header.end_offset();
            return match header.marker {
                Some(marker) if !marker.commits => self.close(id, Decision::Abort),
                _ => self.close(id, Decision::Commit),
            };
        }

        let mut producer = self
            .remove(id)
            .unwrap_or_else(|| ProducerEntry::new(tag.key()));
        // The sequence starts over under a new epoch, or at any number if the leader had forgotten the producer. The
        // earlier batches must then be dropped, or they would make the next ones look like duplicates. Only the
        // sequence of a transactional client may continue under a new epoch (TX-12).
        let is_same_epoch = producer.key == tag.key();
        let spans_epochs =
            tag.id.transactional_number().is_some() && tag.base_sequence != Sequence::ZERO;
        let continues =
            tag.base_sequence == producer.next_sequence() && (is_same_epoch || spans_epochs);
        if !continues {
            producer.batches.clear();
        }

        if producer.batches.len() == WINDOW {
            producer.batches.pop_front();
        }
        producer.batches.push_back(BatchMetadata {
            base_sequence: tag.base_sequence,
            offset_count: header.offset_count(),
            base_offset: header.base_offset,
        });

        // Only a marker ends a transaction. A non-transactional batch does not, because a follower may receive the later
        // batches of a transaction from a leader whose compaction has already turned them into ordinary ones.
        if !is_same_epoch || producer.open_from.is_none() {
            producer.open_from = header.is_transactional.then_some(header.base_offset);
        }
        producer.key = tag.key();
        producer.silent_rounds = 0;

        self.insert(producer);
        if self.producers.len() > PRODUCERS_MAX
            && let Some((_, oldest)) = self.by_end.pop_first()
        {
            self.producers.remove(&oldest);
        }
    }

    fn insert(&mut self, producer: ProducerEntry) {
        let id = producer.key.producer();
        match producer.open_from {
            Some(first) => self.open.insert((first, id)),
            None => self.by_end.insert((producer.last_end(), id)),
        };
        self.producers.insert(id, producer);
    }

    fn remove(&mut self, id: ProducerId) -> Option<ProducerEntry> {
        let producer = self.producers.remove(&id)?;
        match producer.open_from {
            Some(first) => self.open.remove(&(first, id)),
            None => self.by_end.remove(&(producer.last_end(), id)),
        };
        Some(producer)
    }

    fn close(&mut self, id: ProducerId, decision: Decision) {
        if let Some(producer) = self.remove(id) {
            if producer.open_from.is_some() && decision == Decision::Commit {
                self.records_end = self.records_end.max(producer.last_end());
            }
            self.insert(ProducerEntry {
                open_from: None,
                ..producer
            });
        }
    }

    /// Closes all open transactions, because compaction has turned their batches into ordinary ones (TX-10).
    pub fn close_all(&mut self) {
        for (_, id) in self.open.clone() {
            self.close(id, Decision::Commit);
        }
    }

    /// The state for a replica whose log starts at `start`: each producer's remembered batches below that offset (TS-18).
    /// No transaction is open in it, because the replica learns of a transaction from the records that it copies. It also
    /// has the [end of the records](Self::records_end), in case the replica copies none.
    #[must_use]
    pub fn below(&self, start: Offset) -> Self {
        let mut states = Self {
            records_end: self.records_end.min(start),
            ..Self::default()
        };
        for producer in self.producers.values() {
            let mut entry = ProducerEntry::new(producer.key);
            let batches = producer.batches.iter();
            entry
                .batches
                .extend(batches.filter(|batch| batch.base_offset < start));
            if !entry.batches.is_empty() {
                states.insert(entry);
            }
        }
        states.request_keys.add_unknown(&self.request_keys, start);
        states
    }

    /// Whether `other` has a producer, an idempotency key or an end of the records that is unknown here.
    pub fn lacks_any_of(&self, other: &Self) -> bool {
        let mut ids = other.producers.keys();
        (self.records_end == Offset::ZERO && other.records_end > Offset::ZERO)
            || ids.any(|id| !self.producers.contains_key(id))
            || self.request_keys.lacks_any_of(&other.request_keys)
    }

    /// Adds the producers and idempotency keys of `other` that are unknown here, up to the limit on their number. Also adopts its end of the
    /// records if none is known here.
    pub fn add_unknown(&mut self, other: &Self) {
        if self.records_end == Offset::ZERO {
            self.records_end = other.records_end;
        }
        for (id, producer) in &other.producers {
            if self.producers.len() < PRODUCERS_MAX && !self.producers.contains_key(id) {
                self.insert(producer.clone());
            }
        }
        let no_limit = Offset::new(u64::MAX);
        self.request_keys.add_unknown(&other.request_keys, no_limit);
    }

    /// The idempotency keys (R25).
    pub fn request_keys(&self) -> &RequestKeys {
        &self.request_keys
    }

    /// Forgets the idempotency keys whose lifetime has ended at `now`, which must be the agreed cluster time.
    pub fn expire_request_keys(&mut self, now: Timestamp) {
        self.request_keys.expire(now);
    }

    /// The open transaction of the producer with this ID.
    pub fn open_transaction(&self, id: ProducerId) -> Option<OpenTransaction> {
        let producer = self.producers.get(&id.first())?;
        Some(OpenTransaction {
            key: producer.key,
            first_offset: producer.open_from?,
            end: producer.last_end(),
        })
    }

    /// All open transactions, the earliest first.
    pub fn open_transactions(&self) -> impl Iterator<Item = OpenTransaction> + '_ {
        self.open
            .iter()
            .filter_map(|(_, id)| self.open_transaction(*id))
    }

    /// The number of open transactions.
    pub fn open_count(&self) -> usize {
        self.open.len()
    }

    /// The offset after the last marker; 0 if there was none.
    pub fn markers_end(&self) -> Offset {
        self.markers_end
    }

    /// The offset after the last record that is neither a marker nor part of an aborted or open transaction; 0 if there
    /// was none, or if the log has started empty and has seen none. A consumer that has reached it has no lag (TX-7).
    pub fn records_end(&self) -> Offset {
        self.records_end
    }

    /// Ends an expiration round. Forgets the producers that have appended nothing for [`SILENT_ROUNDS`] complete rounds
    /// and have no open transaction, and returns their number.
    pub fn age(&mut self) -> usize {
        let previous_len = self.producers.len();
        let by_end = &mut self.by_end;
        self.producers.retain(|id, producer| {
            producer.silent_rounds += u8::from(producer.open_from.is_none());
            // The round in which the last batch was appended does not count as a complete round.
            let keep = producer.silent_rounds <= SILENT_ROUNDS;
            if !keep {
                by_end.remove(&(producer.last_end(), *id));
            }
            keep
        });
        previous_len - self.producers.len()
    }

    /// The number of known producers.
    pub fn len(&self) -> usize {
        self.producers.len()
    }

    /// Whether no producer and no idempotency key is known.
    pub fn is_empty(&self) -> bool {
        self.producers.is_empty() && self.request_keys.is_empty()
    }

    /// All producers, ordered by ID.
    pub fn iter(&self) -> impl Iterator<Item = ProducerState> + '_ {
        self.producers.values().map(|producer| ProducerState {
            id: producer.key.id,
            epoch: producer.key.epoch,
            open_from: producer.open_from,
            last: producer
                .batches
                .iter()
                .map(|batch| (batch.base_sequence, batch.offset_count, batch.base_offset))
                .collect(),
        })
    }

    /// Encodes the state for a snapshot. The snapshot file adds a version and a checksum. The expiration rounds are not
    /// included, so a decoded state starts counting from zero.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&(self.producers.len() as u32).to_be_bytes());
        for producer in self.producers.values() {
            out.extend_from_slice(&producer.key.id.get().to_be_bytes());
            out.extend_from_slice(&producer.key.epoch.get().to_be_bytes());
            out.push(producer.batches.len() as u8);
            for batch in &producer.batches {
                out.extend_from_slice(&batch.base_sequence.get().to_be_bytes());
                out.extend_from_slice(&batch.offset_count.to_be_bytes());
                out.extend_from_slice(&batch.base_offset.get().to_be_bytes());
            }
        }

        self.request_keys.encode(&mut out);
        out.extend_from_slice(&self.records_end.get().to_be_bytes());
        if self.markers_end > Offset::ZERO || !self.open.is_empty() {
            let open = self
                .open
                .iter()
                .flat_map(|(first, id)| [first.get(), id.get()]);
            let numbers = [self.markers_end.get()].into_iter().chain(open);
            out.extend(numbers.flat_map(u64::to_be_bytes));
        }
        out
    }

    /// Decodes the bytes of [`Self::encode`]; `None` if they are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let count = u32::from_be_bytes(take(&mut rest)?);
        let mut states = Self::default();

        for _ in 0..count {
            let id = ProducerId::new(u64::from_be_bytes(take(&mut rest)?));
            let epoch = ProducerEpoch::new(u16::from_be_bytes(take(&mut rest)?));
            let [batches] = take::<1>(&mut rest)?;
            if usize::from(batches) > WINDOW {
                return None;
            }

            let mut producer = ProducerEntry::new(TransactionKey::new(id, epoch));
            for _ in 0..batches {
                let sequence = u32::from_be_bytes(take(&mut rest)?);
                let offset_count = u32::from_be_bytes(take(&mut rest)?);
                let base = u64::from_be_bytes(take(&mut rest)?);
                // The batch format has signed numbers, so no log contains larger ones.
                let end = base.checked_add(u64::from(offset_count))?;
                if i32::try_from(sequence).is_err() || i64::try_from(end).is_err() {
                    return None;
                }
                producer.batches.push_back(BatchMetadata {
                    base_sequence: Sequence::new(sequence),
                    offset_count,
                    base_offset: Offset::new(base),
                });
            }

            states.remove(id.first());
            states.insert(producer);
        }

        states.request_keys = RequestKeys::decode(&mut rest)?;

        let offset = |bytes: [u8; 8]| Offset::from_signed(i64::from_be_bytes(bytes)).ok();
        states.records_end = offset(take(&mut rest)?)?;
        if !rest.is_empty() {
            states.markers_end = offset(take(&mut rest)?)?;
        }
        while !rest.is_empty() {
            let open_from = Some(offset(take(&mut rest)?)?);
            let producer = states.remove(ProducerId::new(u64::from_be_bytes(take(&mut rest)?)))?;
            states.insert(ProducerEntry {
                open_from,
                ..producer
            });
        }
        Some(states)
    }
}

#[cfg(test)]
mod tests;
