//! The state of the producers: their batches and requests.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use quorate_record::Batch;
use quorate_replication::{KeyScanner, RequestId};
use quorate_types::{Acks, LeaderEpoch, NodeId, Offset, TopicPartition};

/// The seeds whose runs have conditional appends.
pub(crate) const CONDITIONAL_SEEDS: Range<u64> = 4_000_000_000..5_000_000_000;

/// A batch that its producer still keeps: unanswered, or behind an unanswered one.
pub(crate) struct PendingBatch {
    pub(crate) batch_id: u64,
    pub(crate) batch: Batch,
    pub(crate) acks: Acks,
    /// The offset that its condition names, which is on its key if the producer [checks keys](Producer::checks_keys).
    pub(crate) expected_end: Option<Offset>,
    /// The latest search for its key.
    pub(crate) scanner: Option<KeyScanner>,
    /// The number of requests that were sent for it.
    pub(crate) attempts: u32,
    pub(crate) is_done: bool,
    /// The latest request, until it fails.
    pub(crate) request: Option<RequestId>,
}

/// How much is written to a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Load {
    /// One slow producer.
    Light,
    /// Several producers, of which one is not idempotent.
    Heavy,
}

pub(crate) struct Producer {
    pub(crate) partition: TopicPartition,
    /// Whether it retries a batch with the same sequence until the batch is acknowledged, or refused for its condition.
    pub(crate) is_idempotent: bool,
    /// Whether most of its batches name the end offset that they expect.
    pub(crate) is_conditional: bool,
    /// Whether its conditions are on keys instead of the log end (R26).
    pub(crate) checks_keys: bool,
    /// Whether its batches have idempotency keys instead of sequence numbers, if it is idempotent (R25).
    pub(crate) has_request_keys: bool,
    /// The end offset that the latest answer reported.
    pub(crate) known_end: u64,
    /// The longest pause between two batches, in microseconds.
    pub(crate) max_pause_us: u64,
    pub(crate) epoch: u16,
    pub(crate) next_sequence: u32,
    pub(crate) batches: VecDeque<PendingBatch>,
    /// Whether the topic is deleted, or another producer has replaced this one.
    pub(crate) has_ended: bool,
}

/// The end of the log according to an answer.
#[derive(Clone, Copy)]
pub(crate) enum ReportedEnd {
    Appended(u64),
    Refused(u64),
}

#[derive(Clone, Copy)]
pub(crate) struct ProduceRequest {
    pub(crate) client: usize,
    pub(crate) batch_id: u64,
    pub(crate) node: NodeId,
    pub(crate) acks: Acks,
    pub(crate) payload: u32,
    pub(crate) records: u64,
    pub(crate) epoch: Option<LeaderEpoch>,
    pub(crate) expected_end: Option<Offset>,
    /// Whether its conditional batch was already acknowledged when this request reached a replica.
    pub(crate) follows_success: bool,
    pub(crate) reported_end: Option<ReportedEnd>,
    /// Whether a replica has answered. A second answer is a violation.
    pub(crate) is_answered: bool,
}

impl Producer {
    /// Whether the batch is the producer's oldest unanswered one, so that all earlier ones are acknowledged.
    pub(crate) fn waits_for(&self, batch_id: u64) -> bool {
        let oldest = self
            .batches
            .front()
            .filter(|pending| pending.batch_id == batch_id && !pending.is_done);
        self.is_idempotent && !self.has_ended && oldest.is_some()
    }

    /// Whether the producer must not send another batch yet. A refusal would leave a gap in its sequence numbers.
    pub(crate) fn waits_for_condition(&self) -> bool {
        let mut batches = self.batches.iter();
        self.is_idempotent && batches.any(|batch| batch.expected_end.is_some())
    }

    /// Drops a batch of an idempotent producer that was refused for its condition. Returns whether it was still pending.
    pub(crate) fn give_up(&mut self, batch_id: u64) -> bool {
        let mut batches = self.batches.iter();
        let index = batches.position(|batch| batch.batch_id == batch_id);
        let Some(batch) = index.and_then(|index| self.batches.remove(index)) else {
            return false;
        };

        if batch.attempts == 1 {
            // A refused batch uses no sequence numbers.
            self.next_sequence -= batch.batch.header().record_count;
        } else {
            // Another attempt may still be appended if the log reaches the expected end. The next batch would then be
            // taken for its duplicate if it had the same sequence numbers.
            self.epoch += 1;
            self.next_sequence = 0;
        }
        true
    }
}

#[derive(Default)]
pub(crate) struct Clients {
    pub(crate) producers: Vec<Producer>,
    pub(crate) requests: BTreeMap<RequestId, ProduceRequest>,
    pub(crate) next_request: u64,
    pub(crate) next_batch_id: u64,
    /// Producers send no new batches during this time.
    pub(crate) quiet: Range<Duration>,
    pub(crate) have_stopped: bool,
    /// Whether some producers send conditional batches.
    pub(crate) has_conditions: bool,
}

impl Clients {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            has_conditions: CONDITIONAL_SEEDS.contains(&seed),
            ..Self::default()
        }
    }

    /// Whether the partition's idempotent producers wait for no answer.
    pub(crate) fn are_producers_idle(&self, id: TopicPartition) -> bool {
        let mut producers = self
            .producers
            .iter()
            .filter(|producer| producer.partition == id && !producer.has_ended);
        producers.all(|producer| !producer.is_idempotent || producer.batches.is_empty())
    }
}
