//! A transactional producer. It has one request in flight, which it abandons by closing the connection.

use quorate_metadata::{
    CommittedPosition, Committer, OffsetToCommit, TransactionChange, TransactionOffsets,
};
use quorate_record::{BatchBuilder, Compression, ProducerTag};
use quorate_replication::RequestId;
use quorate_types::{NodeId, Offset, Sequence, TransactionKey};
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::oracle::{AckedRecord, Attempt, pipeline_group};
use super::{
    Answer, ClientKind, Decision, Request, TransactionCall, TransactionEvent, init_change,
};
use crate::environment::clock::{BEFORE_START, ms, us};
use crate::trace::note;
use crate::world::World;

/// How many times a client tries a write before it aborts.
const MAX_WRITE_TRIES: u32 = 8;

impl World {
    /// Plans a transaction: some writes, the commit of the pipeline's next input offset, and the end.
    fn begin_transaction(&mut self, number: usize, named: TransactionKey) {
        let image = self.quorum.latest().clone();
        let decision = if self.rng.random_bool(0.7) {
            Decision::Commit
        } else {
            Decision::Abort
        };
        let writes = (0..self.rng.random_range(1..=3)).filter_map(|_| {
            let to = self.partitions.keys().choose(&mut self.rng)?;
            Some((*to, self.rng.random_range(100..104_u8)))
        });
        let writes: Vec<_> = writes.collect();
        let transactions = self.transaction_state();
        let client = &mut transactions.clients[number];
        client.attempt = transactions.oracle.attempts.len();

        if client.kind == ClientKind::KeepsEpoch {
            // The node that receives the request replaces this with its own ID.
            let coordinator = NodeId::new(1);
            let begin = TransactionChange::Begin {
                client_key: named,
                coordinator,
            };
            client.calls.push(TransactionCall::Change(begin));
        }

        for (write, (to, key)) in writes.into_iter().enumerate() {
            let mut builder = BatchBuilder::new(Compression::None);
            let value = format!("t{}/{write}", client.attempt);
            builder.push(BEFORE_START, Some(&[key]), Some(value.as_bytes()), &[]);
            let sequence = client.sequences.entry(to).or_default();
            let batch = builder
                .build()
                .in_transaction(ProducerTag::of(named, Sequence::new(*sequence)));
            *sequence += 1;
            client.calls.push(TransactionCall::Produce(to, batch));
        }

        let owner = image
            .consumer_members(&pipeline_group())
            .zip(client.member.as_ref());
        let epoch = owner.and_then(|(members, id)| Some(members.members.get(id)?.epoch));
        let mut input = None;
        if let (Some(partition), Some(member), Some(epoch)) =
            (transactions.input, client.member.clone(), epoch)
        {
            let next = match image
                .offsets(&pipeline_group())
                .get(&partition)
                .map(|commit| commit.offset)
            {
                Some(CommittedPosition::Offset(offset)) => offset,
                _ => Offset::ZERO,
            };
            input = Some(next.get());

            let offset = OffsetToCommit {
                partition,
                offset: Some(next.next().into()),
                leader_epoch: None,
                metadata: String::new(),
            };
            let committer = Some(Committer {
                member,
                epoch,
                sequence: None,
            });
            let offsets = TransactionOffsets {
                receiving_node: None,
                group: pipeline_group(),
                committer,
                offsets: vec![offset],
                claim: None,
            };
            client
                .calls
                .push(TransactionCall::Change(TransactionChange::Stage(
                    named, offsets,
                )));
        }

        client.calls.push(client.end(named, decision));
        client.calls.reverse();
        // A fenced client's transaction has no key.
        let producer = image
            .transactions()
            .producer(named.id)
            .filter(|producer| producer.client_key == named);
        let writer =
            (client.kind == ClientKind::Writer).then(|| (client.name.clone(), client.number));
        transactions.oracle.begin(Attempt::new(
            producer.map(|producer| producer.open),
            input,
            writer,
        ));
    }

    pub(super) fn transaction_client_turn(&mut self, number: usize, step: u64) {
        let client = &self.transaction_state().clients[number];
        if client.step != step {
            return;
        }

        if let Some(named) = client.named
            && client.calls.is_empty()
        {
            self.begin_transaction(number, named);
        }

        let random_node = NodeId::new(self.rng.random_range(1..=self.plan.nodes));
        let image = self.quorum.latest().clone();
        let transactions = self.transaction_state();
        let client = &transactions.clients[number];
        let call = client.calls.last().cloned().expect("a client has a call");
        let responsible_node = match &call {
            TransactionCall::Produce(to, _) => image
                .partition(to)
                .and_then(|registration| registration.leader),
            TransactionCall::Change(TransactionChange::Stage(..)) => {
                image.coordinator(&pipeline_group()).coordinator
            }
            TransactionCall::Change(_) => image.transaction_coordinator(&client.name),
        };
        if matches!(&call, TransactionCall::Change(TransactionChange::End(end)) if end.is_commit) {
            transactions.oracle.attempts[client.attempt].asked_to_commit = true;
        }

        // TX-13 relies on a client sending its ends only to the nodes that it was directed to.
        let is_end = matches!(&call, TransactionCall::Change(TransactionChange::End(end)) if end.keeps_epoch);
        let node = match responsible_node {
            Some(node) if is_end || self.rng.random_bool(0.95) => node,
            None if is_end => return self.schedule_client_turn(number, 10_000),
            _ => random_node,
        };
        self.send_transaction_request(number, node, call);
    }

    fn send_transaction_request(&mut self, number: usize, node: NodeId, call: TransactionCall) {
        self.clients.next_request += 1;
        let id = RequestId(self.clients.next_request);
        let process_id = self.process_id(node);
        let connection = self.transaction_state().clients[number]
            .connections
            .remove(&node);
        let connection = connection
            .filter(|connection| connection.process_id == process_id)
            .or_else(|| self.open_connection(node));
        let transactions = self.transaction_state();
        let client = &mut transactions.clients[number];
        let step = client.step;
        let keeps_epoch = client.kind == ClientKind::KeepsEpoch;
        let Some(connection) = connection else {
            return self.schedule_client_turn(number, 10_000);
        };

        client.connections.insert(node, connection);
        let request = Request {
            client: number,
            step,
            node,
            connection,
            call,
            keeps_epoch,
            arrived_at: None,
        };
        transactions.requests.insert(id, request);

        let is_late = self.rng.random_bool(0.05);
        let wait = if is_late {
            ms(self.rng.random_range(20..60))
        } else {
            self.draw_delay()
        };
        self.schedule_transaction_event(wait, TransactionEvent::Arrives { id, waits: 0 });
        self.schedule_transaction_event(
            ms(20),
            TransactionEvent::Answered {
                id,
                answer: Answer::Retry,
            },
        );
    }

    /// Abandons the client's transaction, and initializes its producer again.
    pub(super) fn restart_client(&mut self, number: usize) {
        let client = &mut self.transaction_state().clients[number];
        client.calls = vec![TransactionCall::Change(init_change(&client.name, None))];
        self.schedule_client_turn(number, 10_000);
    }

    fn schedule_client_turn(&mut self, number: usize, max_wait_us: u64) {
        // A long pause lets the client's transaction time out.
        let max_wait_us = if self.rng.random_bool(0.02) {
            200_000
        } else {
            max_wait_us
        };
        let wait = us(self.rng.random_range(0..max_wait_us));
        let client = &mut self.transaction_state().clients[number];
        client.step += 1;

        let step = client.step;
        self.schedule_transaction_event(
            wait,
            TransactionEvent::Turn {
                client: number,
                step,
            },
        );
    }

    pub(super) fn on_transaction_answer(&mut self, id: RequestId, answer: Answer) {
        let transactions = self
            .transactions
            .as_mut()
            .expect("the run has transactions");
        let Request {
            client: sender,
            step,
            node,
            call,
            ..
        } = &transactions.requests[&id];

        let number = *sender;
        let client = &mut transactions.clients[*sender];
        if client.step != *step {
            return;
        }

        let mut max_wait_us = 500;
        let mut reported_outcome = None;
        let attempt = client.attempt;
        client.tries += 1;

        match (call, answer) {
            (_, Answer::Retry) => {
                client.connections.remove(node);
                let is_write = matches!(call, TransactionCall::Produce(..));
                if is_write && client.tries >= MAX_WRITE_TRIES
                    || !is_write && client.kind == ClientKind::Writer
                {
                    client.abandon_transaction();
                }
                max_wait_us = 5_000;
            }
            (_, Answer::Repeat) => {}
            (TransactionCall::Produce(to, batch), Answer::Written(offset)) => {
                transactions.oracle.attempts[attempt]
                    .writes
                    .push(AckedRecord::new(*to, offset, batch));
            }
            (
                TransactionCall::Change(
                    TransactionChange::Begin { .. } | TransactionChange::Stage(..),
                ),
                Answer::Done(_),
            ) => {}
            (TransactionCall::Change(change), Answer::Done(next)) => {
                if let TransactionChange::End(end) = change {
                    // A writer's answer may be the outcome of an earlier attempt with the same number.
                    if client.kind != ClientKind::Writer {
                        reported_outcome = Some(end.is_commit);
                    }
                    client.number += u64::from(end.is_commit);
                }
                if client.named.replace(next) != Some(next) {
                    client.sequences.clear();
                }
            }
            _ => {
                // Back off, because two instances with the same ID would otherwise only fence each other.
                max_wait_us = 30_000;
                client.abandon_transaction();
            }
        }

        if matches!(answer, Answer::Written(_) | Answer::Done(_)) {
            client.calls.pop();
            client.tries = 0;
        }

        let result = reported_outcome.map_or(Ok(()), |commits| {
            transactions.oracle.check_reported_outcome(attempt, commits)
        });
        note!(
            self,
            None,
            "transactional client {number}, attempt {attempt}: request {} {answer:?}",
            id.0
        );

        if let Err(reason) = result {
            self.report_violation(None, reason);
        }
        self.schedule_client_turn(number, max_wait_us);
    }
}
