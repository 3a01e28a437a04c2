//! The state of the producers: their batches and requests.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use quorate_record::Batch;
use quorate_replication::RequestId;
use quorate_types::{Acks, LeaderEpoch, NodeId, TopicPartition};

/// A batch that its producer still keeps: unanswered, or behind an unanswered one.
pub(super) struct PendingBatch {
    pub(super) batch_id: u64,
    pub(super) batch: Batch,
    pub(super) acks: Acks,
    pub(super) done: bool,
    /// The latest request, until it fails.
    pub(super) request: Option<RequestId>,
}

pub(super) struct Producer {
    pub(super) to: TopicPartition,
    /// Retries a batch under the same sequence until it is acknowledged.
    pub(super) idempotent: bool,
    /// Between two batches, in microseconds.
    pub(super) longest_pause: u64,
    pub(super) next_sequence: u32,
    pub(super) batches: VecDeque<PendingBatch>,
    /// The topic is deleted, or another producer has taken this one's place.
    pub(super) ended: bool,
}

#[derive(Clone, Copy)]
pub(super) struct ProduceRequest {
    pub(super) client: usize,
    pub(super) batch_id: u64,
    pub(super) node: NodeId,
    pub(super) acks: Acks,
    pub(super) payload: u32,
    pub(super) records: u64,
    pub(super) epoch: Option<LeaderEpoch>,
    /// A replica has answered; a second answer is a violation.
    pub(super) answered: bool,
}

impl Producer {
    /// Whether the batch is the producer's oldest unanswered one: all before it are acknowledged.
    pub(super) fn waits_for(&self, batch_id: u64) -> bool {
        let oldest = self
            .batches
            .front()
            .filter(|op| op.batch_id == batch_id && !op.done);
        self.idempotent && !self.ended && oldest.is_some()
    }
}

#[derive(Default)]
pub(super) struct Clients {
    pub(super) producers: Vec<Producer>,
    pub(super) requests: BTreeMap<RequestId, ProduceRequest>,
    pub(super) next_request: u64,
    pub(super) next_batch_id: u64,
    /// Producers send no new batches during this time.
    pub(super) quiet: Range<Duration>,
    pub(super) stopped: bool,
}

impl Clients {
    /// Whether the partition's idempotent producers wait for no answer.
    pub(super) fn at_rest(&self, id: TopicPartition) -> bool {
        let mut theirs = self.producers.iter().filter(|p| p.to == id && !p.ended);
        theirs.all(|producer| !producer.idempotent || producer.batches.is_empty())
    }
}
