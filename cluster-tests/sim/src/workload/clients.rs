//! The state of the producers: their batches and requests.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use quorate_record::Batch;
use quorate_replication::RequestId;
use quorate_types::{Acks, LeaderEpoch, NodeId, TopicPartition};

/// A batch that its producer still keeps: unanswered, or behind an unanswered one.
pub(crate) struct PendingBatch {
    pub(crate) batch_id: u64,
    pub(crate) batch: Batch,
    pub(crate) acks: Acks,
    pub(crate) done: bool,
    /// The latest request, until it fails.
    pub(crate) request: Option<RequestId>,
}

pub(crate) struct Producer {
    pub(crate) to: TopicPartition,
    /// Retries a batch under the same sequence until it is acknowledged.
    pub(crate) idempotent: bool,
    /// Between two batches, in microseconds.
    pub(crate) longest_pause: u64,
    pub(crate) next_sequence: u32,
    pub(crate) batches: VecDeque<PendingBatch>,
    /// The topic is deleted, or another producer has taken this one's place.
    pub(crate) ended: bool,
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
    /// A replica has answered; a second answer is a violation.
    pub(crate) answered: bool,
}

impl Producer {
    /// Whether the batch is the producer's oldest unanswered one: all before it are acknowledged.
    pub(crate) fn waits_for(&self, batch_id: u64) -> bool {
        let oldest = self
            .batches
            .front()
            .filter(|op| op.batch_id == batch_id && !op.done);
        self.idempotent && !self.ended && oldest.is_some()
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
    pub(crate) stopped: bool,
}

impl Clients {
    /// Whether the partition's idempotent producers wait for no answer.
    pub(crate) fn at_rest(&self, id: TopicPartition) -> bool {
        let mut theirs = self.producers.iter().filter(|p| p.to == id && !p.ended);
        theirs.all(|producer| !producer.idempotent || producer.batches.is_empty())
    }
}
