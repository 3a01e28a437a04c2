//! Producers that name the end offset that they expect (I57). They expect the end that they last learned from an
//! acknowledgment or a refusal, and sometimes a lower or a higher one. Some make their condition on a key instead, and some
//! have idempotency keys, for which I7 checks that each is written once.
//!
//! Runs without conditional appends must draw no random numbers here, so that their seeds keep their behavior.

use quorate_replication::{KeyScan, KeyScanner, ProduceError, Produced, RequestId};
use quorate_types::{Acks, NodeId, Offset, TopicPartition};
use rand::RngExt;

use crate::checks::observation::{FinalAnswer, ProduceRefusal, StepEvent};
use crate::workload::clients::{ProduceRequest, ReportedEnd};
use crate::world::World;

impl World {
    /// Decides whether a new producer uses one of the features of these runs.
    pub(super) fn draw_feature(&mut self, probability: f64) -> bool {
        self.clients.has_conditions && self.rng.random_bool(probability)
    }

    /// Searches the log of a request's node for the key of its batch. `None` if the batch has no such condition.
    ///
    /// The search begins when the request is sent, and is usually continued when it arrives. Appends, truncations and
    /// elections can therefore make it stale.
    pub(super) fn scan_for_key(
        &mut self,
        request: &ProduceRequest,
        continues: bool,
    ) -> Option<KeyScan> {
        let producer = &self.clients.producers[request.client];
        let since = request.expected_end.filter(|_| producer.checks_keys)?;
        let replica = self.replica(request.node, producer.partition);
        let source = replica.map(|replica| (replica.read_view(), replica.log().reader()));

        let mut batches = self.clients.producers[request.client].batches.iter_mut();
        let pending = batches.find(|pending| pending.batch_id == request.batch_id)?;
        let view = source.as_ref().map(|(view, _)| *view).unwrap_or_default();
        let scanner = pending.scanner.get_or_insert_with(|| {
            KeyScanner::new(&pending.batch, since, view.leader_epoch, view.generation)
                .expect("all records have the same key")
        });
        // A search that fails stays behind, and the leader does not accept it.
        if continues && let Some((_, reader)) = source {
            let _failed = scanner.advance(&reader, view.log_end);
        }
        Some(scanner.result())
    }

    /// The condition of a producer's next batch. The last batches of a run have none, because they must be appended (I9).
    pub(super) fn draw_expected_end(&mut self, client: usize, acks: Acks) -> Option<Offset> {
        let producer = &self.clients.producers[client];
        if !producer.is_conditional || acks == Acks::None || self.clients.have_stopped {
            return None;
        }

        let end = producer.known_end;
        let expected_end = match self.rng.random_range(0..10) {
            0 => return None,
            1 => end.saturating_sub(self.rng.random_range(1..=4)),
            2 | 3 => end + self.rng.random_range(1..=4),
            _ => end,
        };
        Some(Offset::new(expected_end))
    }

    /// Tells the checker that a request is about to reach a replica.
    pub(super) fn deliver_condition(&mut self, partition: TopicPartition, id: RequestId) {
        let request = self.clients.requests.get_mut(&id);
        let (Some(request), Some(monitor)) = (request, self.partitions.get_mut(&partition)) else {
            return;
        };

        monitor.conditions.on_delivered(request.batch_id);
        request.follows_success = monitor.conditions.is_acknowledged(request.batch_id);
    }

    /// Records the end offset that a replica's answer reports, and passes the answer to the checker.
    pub(super) fn record_reported_end(
        &mut self,
        node: NodeId,
        partition: TopicPartition,
        id: RequestId,
        result: &Result<Produced, ProduceError>,
    ) {
        let Some(request) = self.clients.requests.get_mut(&id) else {
            return;
        };
        let batch_id = request.batch_id;

        match result {
            Ok(produced) => {
                let end = |base: Offset| ReportedEnd::Appended(base.get() + request.records);
                request.reported_end = produced.base_offset.map(end);
                if request.expected_end.is_some()
                    && let Some(monitor) = self.partitions.get_mut(&partition)
                {
                    monitor.conditions.on_acknowledged(batch_id);
                    self.counts.conditional_appends += 1;
                    self.counts.conditional_retries += u64::from(request.follows_success);
                }
            }
            Err(ProduceError::OffsetBeyondEnd { end, .. }) => {
                request.reported_end = Some(ReportedEnd::Refused(end.get()));
            }
            // The simulated producer does not read, so it tries higher offsets until an error reports the log end.
            Err(ProduceError::OffsetTooOld { since }) => {
                request.reported_end = Some(ReportedEnd::Refused(since.get() + 1_000));
            }
            Err(
                error @ (ProduceError::UnexpectedEnd { end, .. }
                | ProduceError::KeyChanged { offset: end }),
            ) => {
                let is_key = matches!(error, ProduceError::KeyChanged { .. });
                let end = end.get() + u64::from(is_key);
                self.counts.key_conflicts += u64::from(is_key);
                request.reported_end = Some(ReportedEnd::Refused(end));
                self.counts.conditional_refusals += 1;
                let refusal = ProduceRefusal { batch_id, end };
                self.step_events.push(StepEvent::ProduceRefused(refusal));

                // Only a former leader may refuse this request, and the quorum must not confirm it (R18).
                if request.follows_success {
                    let answer = FinalAnswer::Producer {
                        client: request.client,
                        batch_id,
                        reason: error.to_string(),
                    };
                    self.answer_as_leader(node, partition, answer);
                }
            }
            Err(_) => {}
        }
    }

    /// Lets a producer learn from an answer. Returns whether it has given up a refused batch.
    pub(super) fn learn_end(&mut self, request: &ProduceRequest) -> bool {
        let producer = &mut self.clients.producers[request.client];
        match request.reported_end {
            None => false,
            Some(ReportedEnd::Appended(end)) => {
                producer.known_end = end;
                false
            }
            Some(ReportedEnd::Refused(end)) => {
                producer.known_end = end;
                producer.is_idempotent && producer.give_up(request.batch_id)
            }
        }
    }
}
