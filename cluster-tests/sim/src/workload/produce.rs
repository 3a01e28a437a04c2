//! Producers. Idempotent ones retry a batch until it is acknowledged, the others send it once.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_record::{BatchBuilder, Compression, ProducerTag};
use quorate_replication::{Event, FirstSequence, Produce, ProduceError, Produced, RequestId};
use quorate_types::{
    Acks, LeaderEpoch, NodeId, ProducerEpoch, ProducerId, Sequence, TopicPartition,
};
use rand::Rng;

use crate::checks::observation::{AckedBatch, FinalAnswer, ProduceAck, StepEvent};
use crate::checks::observed_batch::payload_of;
use crate::environment::clock::{ms, us};
use crate::events::SimEvent;
use crate::trace::trace;
use crate::workload::clients::{Load, PendingBatch, ProduceRequest, Producer};
use crate::world::World;

/// The most batches that a producer has in flight.
const IN_FLIGHT: usize = 3;
/// Different keys in a compacted topic.
const KEYS: u8 = 10;
/// How long a producer waits for an answer before it retries.
const REQUEST_TIMEOUT: Duration = ms(70);
/// How long a leader may wait for the in-sync replicas.
const PATIENCE: Duration = ms(50);

impl World {
    /// Adds the producers of a new partition.
    pub(crate) fn add_producers(&mut self, to: TopicPartition, load: Load) {
        let max_pause_us = self.plan.max_pause_us;
        let forgets = self
            .transactions
            .as_ref()
            .is_some_and(|all| all.forgets_producers);
        let kinds: &[(bool, u64)] = if forgets {
            // An idempotent one would retry for longer than it is remembered.
            &[(false, max_pause_us)]
        } else if load == Load::Heavy && self.remote.is_some() {
            // The batches of a slow producer are often in the remote log only.
            &[
                (true, max_pause_us),
                (true, max_pause_us),
                (true, 400_000),
                (false, max_pause_us),
            ]
        } else if load == Load::Heavy {
            &[
                (true, max_pause_us),
                (true, max_pause_us),
                (false, max_pause_us),
            ]
        } else {
            &[(true, max_pause_us * 4)]
        };
        for (idempotent, max_pause_us) in kinds.iter().copied() {
            let client = self.clients.producers.len();
            let is_conditional = self.draw_is_conditional();
            self.clients.producers.push(Producer {
                to,
                idempotent,
                is_conditional,
                known_end: 0,
                max_pause_us,
                epoch: 0,
                next_sequence: 0,
                batches: VecDeque::new(),
                ended: false,
            });
            let wait = us(self.rng.random_range(0..5_000));
            self.schedule(wait, SimEvent::ProducerTurn { client });
        }
    }

    fn replace_producer(&mut self, client: usize) {
        let producer = &mut self.clients.producers[client];
        if producer.ended {
            return;
        }
        producer.ended = true;
        producer.batches.clear();
        let to = producer.to;
        self.add_producers(to, Load::Light);
        if self.clients.stopped {
            self.send_new_batch(self.clients.producers.len() - 1);
        }
    }

    pub(crate) fn end_producers(&mut self, to: TopicPartition) {
        let theirs = self.clients.producers.iter_mut();
        for producer in theirs.filter(|producer| producer.to == to) {
            producer.ended = true;
            producer.batches.clear();
        }
    }

    /// Sends one more batch from each idempotent producer. It must be acknowledged, as faults are over.
    pub(crate) fn send_last_batches(&mut self) {
        self.clients.stopped = true;
        for client in 0..self.clients.producers.len() {
            let producer = &self.clients.producers[client];
            if producer.idempotent && !producer.ended && !producer.waits_for_condition() {
                self.send_new_batch(client);
            }
        }
    }

    /// Sends a batch if the producer may; returns whether it did.
    pub(crate) fn producer_turn(&mut self, client: usize) -> bool {
        let producer = &self.clients.producers[client];
        if self.clients.stopped || producer.ended {
            return false;
        }
        let max_pause_us = producer.max_pause_us;
        // The sequence numbers of a conditional producer must not depend on a batch that may be refused.
        let max_in_flight = if producer.is_conditional && producer.idempotent {
            1
        } else {
            IN_FLIGHT
        };
        let speaks =
            !self.clients.quiet.contains(&self.now) && producer.batches.len() < max_in_flight;
        if speaks {
            self.send_new_batch(client);
        }
        let wait = us(self.rng.random_range(500..max_pause_us));
        self.schedule(wait, SimEvent::ProducerTurn { client });
        speaks
    }

    fn send_new_batch(&mut self, client: usize) {
        self.clients.next_batch_id += 1;
        let batch_id = self.clients.next_batch_id;
        let records = self.rng.random_range(1..=3_u32);
        let padding = self.rng.random_range(0..120);
        let producer = &mut self.clients.producers[client];
        let mut builder = BatchBuilder::new(Compression::None);
        let acks = if producer.idempotent {
            let base_sequence = Sequence::new(producer.next_sequence);
            producer.next_sequence += records;
            builder = builder.producer(ProducerTag {
                id: ProducerId::new(client as u64),
                epoch: ProducerEpoch::new(producer.epoch),
                base_sequence,
            });
            Acks::All
        } else {
            [Acks::All, Acks::All, Acks::Leader, Acks::None][self.rng.random_range(0..4)]
        };
        let producer_to = producer.to;
        let expected_end = self.draw_expected_end(client, acks);
        let has_keys = self
            .partitions
            .get(&producer_to)
            .is_some_and(|monitor| monitor.compacts);
        let timestamp = self.record_time();
        for record in 0..records {
            let text = format!("{batch_id}/{record}/{:padding$}", "");
            // Any record may be written while the topic is not compacted.
            let changes = self.setting_changes.as_mut();
            let has_key = has_keys && changes.is_none_or(|changes| changes.rng.random_bool(0.9));
            let drawn = has_key.then(|| [self.rng.random_range(0..KEYS)]);
            // The checker recognizes a conditional batch by its first value.
            let needs_value = expected_end.is_some() && record == 0;
            let is_tombstone = has_key && !needs_value && self.rng.random_bool(0.3);
            let value = (!is_tombstone).then_some(text.as_bytes());
            let key = drawn.as_ref().map(|key| &key[..]);
            builder.push(timestamp, key, value, &[]);
        }
        let batch = builder.build();
        if let Some(end) = expected_end
            && let Some(monitor) = self.partitions.get_mut(&producer_to)
        {
            monitor.conditions.add(batch_id, &batch, end.get());
            trace!(self, Some(producer_to), "batch {batch_id} expects {end}");
        }
        let producer = &mut self.clients.producers[client];
        producer.batches.push_back(PendingBatch {
            batch_id,
            batch,
            acks,
            expected_end,
            attempts: 0,
            done: false,
            request: None,
        });
        self.send_batch(client, batch_id);
        if acks == Acks::All && self.clients.producers[client].idempotent {
            // The network or a forwarding node may deliver it twice.
            let twice = !self.is_converging && self.rng.random_bool(0.06);
            if twice {
                let wait = us(self.rng.random_range(0..3_000));
                self.schedule(wait, SimEvent::SendBatch { client, batch_id });
            }
        }
    }

    /// Sends a batch to the partition's leader, sometimes to another node or with an older epoch.
    pub(crate) fn send_batch(&mut self, client: usize, batch_id: u64) {
        let to = self.clients.producers[client].to;
        let registration = self.quorum.latest().partition(&to);
        let known = registration.and_then(|r| r.leader);
        let current = registration.map(|r| r.leader_epoch);
        let anyone = NodeId::new(self.rng.random_range(1..=self.plan.nodes));
        let node = known
            .filter(|_| self.is_converging || self.rng.random_bool(0.9))
            .unwrap_or(anyone);
        let epoch = match self.rng.random_range(0..10) {
            0..5 => None,
            5 => current.map(|epoch| LeaderEpoch::new(epoch.get().saturating_sub(1))),
            _ => current,
        };
        let batches = &mut self.clients.producers[client].batches;
        let Some(op) = batches
            .iter_mut()
            .find(|op| op.batch_id == batch_id && !op.done)
        else {
            return;
        };
        self.clients.next_request += 1;
        let id = RequestId(self.clients.next_request);
        op.request = Some(id);
        op.attempts += 1;
        let request = ProduceRequest {
            client,
            batch_id,
            node,
            acks: op.acks,
            payload: payload_of(&op.batch),
            records: u64::from(op.batch.header().record_count),
            epoch,
            expected_end: op.expected_end,
            follows_success: false,
            reported_end: None,
            answered: false,
        };
        self.clients.requests.insert(id, request);
        trace!(
            self,
            Some(to),
            "client {client} sends batch {batch_id} to node {node}"
        );
        let wait = self.draw_stream_delay();
        self.schedule(wait, SimEvent::RequestArrives { id });
        self.schedule(REQUEST_TIMEOUT, SimEvent::RequestTimeout { id });
    }

    /// The node that a request was sent to.
    pub(crate) fn recipient_of_request(&self, id: RequestId) -> Option<NodeId> {
        self.clients.requests.get(&id).map(|request| request.node)
    }

    pub(crate) fn request_arrives(&mut self, id: RequestId) {
        let Some(request) = self.clients.requests.get(&id).copied() else {
            return;
        };
        let producer = &self.clients.producers[request.client];
        let (to, node) = (producer.to, request.node);
        let op = producer
            .batches
            .iter()
            .find(|op| op.batch_id == request.batch_id);
        // The client may have given up the batch.
        let Some(batch) = op.map(|pending| pending.batch.clone()) else {
            return;
        };
        // Every other producer is a Kafka client. Its connection tells the node which batch is its oldest (R11).
        let first_sequence = if request.client % 2 == 1 && producer.waits_for(request.batch_id) {
            FirstSequence::Any
        } else {
            FirstSequence::Zero
        };
        if self.process(node).is_none() {
            return;
        }
        if self.replica_mut(node, to).is_none() {
            let wait = self.draw_delay();
            return self.schedule(wait, SimEvent::ProduceAnswered { id, ok: false });
        }
        if request.acks != Acks::All && !self.admit_leader_only_write(node, to, id) {
            return;
        }
        let produce = Produce {
            id,
            batch: self.recompress(node, to, batch),
            acks: request.acks,
            deadline: self.clock_of(node) + PATIENCE,
            current_epoch: request.epoch,
            first_sequence,
            expected_end: request.expected_end,
            size_limit: quorate_replication::SizeLimit::Topic,
        };
        self.deliver_condition(to, id);
        self.step_replica(node, to, Event::Produce(produce));
    }

    /// A replica has answered a request. If it acknowledged the batch, the checkers hold it to that from
    /// now on, even if the answer is lost.
    pub(crate) fn replica_answered(
        &mut self,
        node: NodeId,
        to: TopicPartition,
        id: RequestId,
        result: Result<Produced, ProduceError>,
    ) {
        if self.transaction_write_answered(id, &result) {
            return;
        }
        let Some(known) = self.clients.requests.get_mut(&id) else {
            return self.report_violation(Some(to), format!("request {} is not known", id.0));
        };
        if std::mem::replace(&mut known.answered, true) {
            return self.report_violation(Some(to), format!("request {} is answered again", id.0));
        }
        let request = *known;
        self.record_reported_end(node, to, id, &result);
        match &result {
            Ok(produced) => self.on_acknowledged(node, to, &request, produced),
            Err(error) => self.on_refused(node, to, &request, error),
        }
        if self.is_converging || !self.rng.random_bool(0.03) {
            let wait = self.draw_delay();
            let ok = result.as_ref().map_or_else(is_duplicate, |_| true);
            self.schedule(wait, SimEvent::ProduceAnswered { id, ok });
        }
    }

    fn on_acknowledged(
        &mut self,
        node: NodeId,
        to: TopicPartition,
        request: &ProduceRequest,
        produced: &Produced,
    ) {
        let Some(base) = produced.base_offset else {
            return;
        };
        let acked = AckedBatch {
            base: base.get(),
            end: base.get() + request.records,
            payload: request.payload,
            epoch: produced.leader_epoch,
        };
        trace!(
            self,
            Some(to),
            "node {node} acknowledges {acked:?} ({:?})",
            request.acks
        );
        let all = request.acks == Acks::All;
        if all && let Some(monitor) = self.partitions.get_mut(&to) {
            self.counts.acked += 1;
            monitor.acknowledge(acked.clone());
        }
        self.step_events
            .push(StepEvent::ProduceAcknowledged(ProduceAck {
                node,
                acked,
                requested_epoch: request.epoch,
                all,
            }));
    }

    fn on_refused(
        &mut self,
        node: NodeId,
        to: TopicPartition,
        request: &ProduceRequest,
        error: &ProduceError,
    ) {
        let (client, batch_id) = (request.client, request.batch_id);
        trace!(
            self,
            Some(to),
            "node {node} refuses {client}/{batch_id}: {error}"
        );
        if matches!(error, ProduceError::UnexpectedEnd { .. }) {
            return;
        }
        // The producer waits until the operator raises the limit again.
        let exceeds_limit = self.setting_changes.is_some()
            && matches!(
                error,
                ProduceError::TooLarge { .. } | ProduceError::InvalidTimestamp { .. }
            );
        let is_final = !error.code().is_retriable() && !is_duplicate(error) && !exceeds_limit;
        if is_final && self.clients.producers[client].waits_for(batch_id) {
            let answer = FinalAnswer::Producer {
                client,
                batch_id,
                why: error.to_string(),
            };
            self.answer_as_leader(node, to, answer);
        }
        // An unclean election or retention may have taken the producer's earlier batches.
        let forgotten = self.partitions.get(&to).is_some_and(|monitor| {
            let mut replicas = monitor.replicas.values();
            monitor.unclean.is_some() || replicas.any(|replica| replica.log_start > 0)
        });
        match error {
            ProduceError::OutOfOrderSequence { .. } | ProduceError::UnknownProducer { .. }
                if forgotten =>
            {
                self.replace_producer(client);
            }
            ProduceError::DuplicateSequence { got } if !forgotten => {
                let what = format!("client {client}: sequence {got} is forgotten");
                self.report_violation(Some(to), what);
            }
            _ => {}
        }
    }

    pub(crate) fn answer_arrives(&mut self, id: RequestId, ok: bool) {
        let Some(request) = self.clients.requests.get(&id).copied() else {
            return;
        };

        let has_given_up = self.learn_end(&request);
        if !has_given_up {
            self.end_attempt(&request, id, ok);
        } else if self.clients.stopped {
            // The refused batch has kept the producer from sending its last one.
            self.send_new_batch(request.client);
        }
    }

    pub(crate) fn request_timed_out(&mut self, id: RequestId) -> bool {
        // Keeps the request: a late answer refers to it, and a second one is a violation.
        let Some(request) = self.clients.requests.get(&id).copied() else {
            return false;
        };
        self.end_attempt(&request, id, false)
    }

    fn end_attempt(&mut self, request: &ProduceRequest, id: RequestId, ok: bool) -> bool {
        let (client, batch_id) = (request.client, request.batch_id);
        let producer = &mut self.clients.producers[client];
        let Some(op) = producer
            .batches
            .iter_mut()
            .find(|op| op.batch_id == batch_id)
        else {
            return false;
        };
        if ok || !producer.idempotent {
            op.done = true;
        } else if op.request == Some(id) {
            op.request = None;
            let wait = us(self.rng.random_range(500..15_000));
            self.schedule(wait, SimEvent::SendBatch { client, batch_id });
        }
        // Only from the front: a producer must not run ahead of its oldest unanswered batch by more than
        // the broker remembers.
        let batches = &mut self.clients.producers[client].batches;
        while batches.front().is_some_and(|op| op.done) {
            batches.pop_front();
        }
        true
    }

    /// Fails the requests in flight to a process that has ended.
    pub(crate) fn fail_requests_of(&mut self, node: NodeId) {
        let producers = self.clients.producers.iter();
        let theirs: Vec<RequestId> = producers
            .flat_map(|producer| &producer.batches)
            .filter_map(|op| op.request)
            .filter(|id| self.recipient_of_request(*id) == Some(node))
            .collect();
        for id in theirs {
            let wait = self.draw_delay();
            self.schedule(wait, SimEvent::ProduceAnswered { id, ok: false });
        }
    }
}

/// Clients take this error for success: the batch is in the log already.
fn is_duplicate(error: &ProduceError) -> bool {
    matches!(error, ProduceError::DuplicateSequence { .. })
}
