//! A transactional producer. It has one request in flight, and gives it up by closing the connection.

use quorate_metadata::{
    CommittedPosition, Committer, OffsetToCommit, TransactionChange, TransactionOffsets,
};
use quorate_record::{BatchBuilder, Compression, ProducerTag};
use quorate_replication::RequestId;
use quorate_types::{NodeId, Offset, Sequence, TransactionKey};
use rand::Rng;
use rand::seq::IteratorRandom;

use super::oracle::{Attempt, Written, group};
use super::{Answer, Kind, Request, TransactionEvent, TxnCall, init_of};
use crate::environment::clock::BEFORE_START;
use crate::environment::clock::{ms, us};
use crate::trace::trace;
use crate::world::World;

/// How often a client tries a write before it aborts.
const TRIES: u32 = 8;

impl World {
    /// Plans a transaction: some writes, the next input of the chain, and the end.
    fn begin_transaction(&mut self, number: usize, named: TransactionKey) {
        let image = self.quorum.latest().clone();
        let commits = self.rng.random_bool(0.7);
        let each = (0..self.rng.random_range(1..=3)).filter_map(|_| {
            let to = self.partitions.keys().choose(&mut self.rng)?;
            Some((*to, self.rng.random_range(100..104_u8)))
        });
        let writes: Vec<_> = each.collect();
        let all = self.txns();
        let client = &mut all.clients[number];
        client.attempt = all.oracle.attempts.len();
        if client.kind == Kind::KeepsEpoch {
            // The node that receives it enters its own id.
            let coordinator = NodeId::new(1);
            let begin = TransactionChange::Begin { named, coordinator };
            client.calls.push(TxnCall::Change(begin));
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
            client.calls.push(TxnCall::Produce(to, batch));
        }
        let owner = image.consumer_members(&group()).zip(client.member.as_ref());
        let epoch = owner.and_then(|(members, id)| Some(members.members.get(id)?.epoch));
        let mut input = None;
        if let (Some(partition), Some(member), Some(at)) = (all.input, client.member.clone(), epoch)
        {
            let next = match image.offsets(&group()).get(&partition).map(|it| it.offset) {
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
            let by = Some(Committer {
                member,
                epoch: at,
                seq: None,
            });
            let offsets = TransactionOffsets {
                via: None,
                group: group(),
                by,
                offsets: vec![offset],
                claim: None,
            };
            client
                .calls
                .push(TxnCall::Change(TransactionChange::Stage(named, offsets)));
        }
        client.calls.push(client.end(named, commits));
        client.calls.reverse();
        // A fenced client's transaction has no key.
        let present = image
            .transactions()
            .producer(named.id)
            .filter(|it| it.named == named);
        let writer = (client.kind == Kind::Writer).then(|| (client.name.clone(), client.number));
        all.oracle
            .begin(Attempt::new(present.map(|it| it.open), input, writer));
    }

    pub(super) fn client_turn(&mut self, number: usize, step: u64) {
        let client = &self.txns().clients[number];
        if client.step != step {
            return;
        }
        if let Some(named) = client.named.filter(|_| client.calls.is_empty()) {
            self.begin_transaction(number, named);
        }
        let anyone = NodeId::new(self.rng.random_range(1..=self.plan.nodes));
        let image = self.quorum.latest().clone();
        let all = self.txns();
        let client = &all.clients[number];
        let call = client.calls.last().cloned().expect("a client has a call");
        let right = match &call {
            TxnCall::Produce(to, _) => image.partition(to).and_then(|it| it.leader),
            TxnCall::Change(TransactionChange::Stage(..)) => {
                image.coordinator(&group()).coordinator
            }
            TxnCall::Change(_) => image.transaction_coordinator(&client.name),
        };
        if matches!(&call, TxnCall::Change(TransactionChange::End(end)) if end.commits) {
            all.oracle.attempts[client.attempt].asked_to_commit = true;
        }
        // TX-13 relies on a client sending its ends only to the nodes that it was directed to.
        let is_end =
            matches!(&call, TxnCall::Change(TransactionChange::End(end)) if end.keeps_epoch);
        let node = match right {
            Some(node) if is_end || self.rng.random_bool(0.95) => node,
            None if is_end => return self.next_turn(number, 10_000),
            _ => anyone,
        };
        self.send(number, node, call);
    }

    fn send(&mut self, number: usize, node: NodeId, call: TxnCall) {
        self.clients.next_request += 1;
        let (id, process_id) = (RequestId(self.clients.next_request), self.process_id(node));
        let known = self.txns().clients[number].connections.remove(&node);
        let open = known
            .filter(|connection| connection.process_id == process_id)
            .or_else(|| self.connect(node));
        let all = self.txns();
        let client = &mut all.clients[number];
        let (step, keeps_epoch) = (client.step, client.kind == Kind::KeepsEpoch);
        let Some(connection) = open else {
            return self.next_turn(number, 10_000);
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
        all.requests.insert(id, request);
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
        let client = &mut self.txns().clients[number];
        client.calls = vec![TxnCall::Change(init_of(&client.name, None))];
        self.next_turn(number, 10_000);
    }

    fn next_turn(&mut self, number: usize, longest_us: u64) {
        // A client that stands still lets its transaction time out.
        let longest = if self.rng.random_bool(0.02) {
            200_000
        } else {
            longest_us
        };
        let wait = us(self.rng.random_range(0..longest));
        let client = &mut self.txns().clients[number];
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

    pub(super) fn on_answer(&mut self, id: RequestId, answer: Answer) {
        let all = self
            .transactions
            .as_mut()
            .expect("the run has transactions");
        let Request {
            client: sender,
            step,
            node,
            call,
            ..
        } = &all.requests[&id];
        let (number, client) = (*sender, &mut all.clients[*sender]);
        if client.step != *step {
            return;
        }
        let (mut pause, mut told, attempt) = (500, None, client.attempt);
        client.tries += 1;
        match (call, answer) {
            (_, Answer::Retry) => {
                client.connections.remove(node);
                let is_write = matches!(call, TxnCall::Produce(..));
                if is_write && client.tries >= TRIES || !is_write && client.kind == Kind::Writer {
                    client.recover();
                }
                pause = 5_000;
            }
            (_, Answer::Repeat) => {}
            (TxnCall::Produce(to, batch), Answer::Written(offset)) => {
                all.oracle.attempts[attempt]
                    .writes
                    .push(Written::new(*to, offset, batch));
            }
            (
                TxnCall::Change(TransactionChange::Begin { .. } | TransactionChange::Stage(..)),
                Answer::Done(_),
            ) => {}
            (TxnCall::Change(change), Answer::Done(next)) => {
                if let TransactionChange::End(end) = change {
                    // A writer's answer stands for an earlier attempt, too.
                    told = Some(end.commits).filter(|_| client.kind != Kind::Writer);
                    client.number += u64::from(end.commits);
                }
                if client.named.replace(next) != Some(next) {
                    client.sequences.clear();
                }
            }
            _ => {
                // Two instances would only fence each other.
                pause = 30_000;
                client.recover();
            }
        }
        if matches!(answer, Answer::Written(_) | Answer::Done(_)) {
            client.calls.pop();
            client.tries = 0;
        }
        let checked = told.map_or(Ok(()), |commits| all.oracle.on_told(attempt, commits));
        trace!(
            self,
            None, "transactional client {number}, attempt {attempt}: request {} {answer:?}", id.0
        );
        if let Err(why) = checked {
            self.report_violation(None, why);
        }
        self.next_turn(number, pause);
    }
}
