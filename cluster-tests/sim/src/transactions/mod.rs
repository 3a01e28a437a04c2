//! Transactional producers, which every fourth run has.
//!
//! The clients share transactional IDs, repeat requests, lose answers, reconnect and pause. Together they form a
//! read-process-write pipeline, whose input moves between them as a group rebalances (I25).

mod checks;
mod client;
mod oracle;
mod run;
mod shell;

use std::collections::BTreeMap;

use quorate_metadata::{EndTransaction, InitTransactions, Tenant, TransactionChange};
use quorate_record::Batch;
use quorate_replication::{ClientConnection, RequestId};
use quorate_types::{MemberId, NodeId, Offset, TopicPartition, TransactionKey, TransactionalId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::oracle::Oracle;
use super::plan::Plan;
use crate::environment::clock::ms;
use crate::remote::state::REMOTE_SEEDS;

/// The timeout of every transaction.
const TIMEOUT_MS: u32 = 90;

pub(super) enum TransactionEvent {
    /// A client sends its next request, unless it has taken another step since this was scheduled.
    Turn {
        client: usize,
        step: u64,
    },
    /// A request arrives at its node, or tries again after it has waited `waits` times for the node's image.
    Arrives {
        id: RequestId,
        waits: u32,
    },
    Answered {
        id: RequestId,
        answer: Answer,
    },
    /// The pipeline's input gets a new owner.
    Rebalance,
}

pub(super) struct Transactions {
    clients: Vec<Client>,
    requests: BTreeMap<RequestId, Request>,
    /// The partition that the clients pretend to read as members of a group, one record in each transaction.
    input: Option<TopicPartition>,
    members: u64,
    /// What the nodes know of the clients' connections.
    connections: Vec<ClientConnection>,
    pub(super) oracle: Oracle,
    /// Whether replicas expire idle producers within the run.
    pub(super) forgets_producers: bool,
}

pub(super) fn has_transactions(seed: u64) -> bool {
    seed % 4 == 1 || (REMOTE_SEEDS.contains(&seed) && seed % 4 == 3)
}

fn init_change(name: &TransactionalId, from: Option<TransactionKey>) -> TransactionChange {
    TransactionChange::Init(InitTransactions {
        name: name.clone(),
        timeout_ms: TIMEOUT_MS,
        client: String::new(),
        previous_key: from,
        live_index: None,
        node: None,
        tenant: Tenant::Privileged,
    })
}

impl Transactions {
    /// Draws the clients of the seed's run, and adapts the plan to them. Returns `None` for most seeds.
    pub(super) fn draw(seed: u64, plan: &mut Plan) -> Option<Box<Self>> {
        if !has_transactions(seed) {
            return None;
        }

        let mut rng = StdRng::seed_from_u64(seed ^ 0x7478);
        let forgets_producers = rng.random_bool(0.2);
        plan.has_pulses = true;
        plan.step_factor = 2;
        plan.max_pause_us *= 8;
        plan.max_fault_gap *= 2;
        if forgets_producers {
            plan.timing.producer_id_expiration = ms(240);
        }

        let clients = (0..rng.random_range(1..=3)).map(|number| {
            // A client that keeps its epoch relies on being remembered after its transaction, like an idempotent one.
            let kinds = [
                ClientKind::Writer,
                ClientKind::EpochPerTransaction,
                ClientKind::KeepsEpoch,
                ClientKind::KeepsEpoch,
            ];
            let kind = kinds[rng.random_range(0..if forgets_producers { 2 } else { 4 })];
            let shares_id = kind != ClientKind::Writer && rng.random_bool(0.3);
            let name = format!("id-{}-{}", if shares_id { 9 } else { number }, seed / 4 % 7);
            Client::new(
                TransactionalId::new(&name).expect("the name is valid"),
                kind,
            )
        });
        Some(Box::new(Self {
            clients: clients.collect(),
            requests: BTreeMap::new(),
            input: None,
            members: 0,
            connections: Vec::new(),
            oracle: Oracle::default(),
            forgets_producers,
        }))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientKind {
    /// Gets a new producer epoch for each transaction.
    EpochPerTransaction,
    /// Keeps its producer epoch across transactions, like older Kafka clients.
    KeepsEpoch,
    /// Numbers its transactions. Without an answer it starts over with the same number, as through another node (TX-14).
    Writer,
}

/// How a client ends a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Decision {
    Commit,
    Abort,
}

#[derive(Debug, Clone)]
enum TransactionCall {
    Produce(TopicPartition, Batch),
    Change(TransactionChange),
}

#[derive(Clone, Copy)]
struct NodeConnection {
    /// The node's process that accepted the connection.
    process_id: u64,
    /// The index in [`Transactions::connections`].
    index: usize,
}

#[derive(Clone)]
struct Request {
    client: usize,
    step: u64,
    node: NodeId,
    connection: NodeConnection,
    call: TransactionCall,
    keeps_epoch: bool,
    /// The last entry of the metadata log when it arrived.
    arrived_at: Option<usize>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Answer {
    Written(Offset),
    Done(TransactionKey),
    /// Send the request again on a new connection.
    Retry,
    /// Send the request again, and keep the connection.
    Repeat,
    Refused,
}

struct Client {
    name: TransactionalId,
    kind: ClientKind,
    member: Option<MemberId>,
    /// The producer ID and epoch that the client sends. `None` until it is initialized.
    named: Option<TransactionKey>,
    sequences: BTreeMap<TopicPartition, u32>,
    connections: BTreeMap<NodeId, NodeConnection>,
    /// The remaining calls of its transaction, in reverse order.
    calls: Vec<TransactionCall>,
    /// The index of its current transaction in the oracle.
    attempt: usize,
    /// The number of a writer's current transaction.
    number: u64,
    /// Counts its requests. Only the answer to the last one reaches it.
    step: u64,
    tries: u32,
}

impl Client {
    fn new(name: TransactionalId, kind: ClientKind) -> Self {
        Self {
            calls: vec![TransactionCall::Change(init_change(&name, None))],
            name,
            kind,
            member: None,
            named: None,
            sequences: BTreeMap::new(),
            connections: BTreeMap::new(),
            attempt: 0,
            number: 1,
            step: 0,
            tries: 0,
        }
    }

    fn end(&self, key: TransactionKey, decision: Decision) -> TransactionCall {
        TransactionCall::Change(TransactionChange::End(EndTransaction {
            keeps_epoch: self.kind == ClientKind::KeepsEpoch,
            number: (self.kind == ClientKind::Writer).then_some(self.number),
            ..EndTransaction::new(key, decision == Decision::Commit)
        }))
    }

    /// Abandons the transaction after its current call has failed.
    fn abandon_transaction(&mut self) {
        let is_init = matches!(
            self.calls.last(),
            Some(TransactionCall::Change(TransactionChange::Init(_)))
        );
        let is_end = matches!(
            self.calls.last(),
            Some(TransactionCall::Change(TransactionChange::End(_)))
        );
        self.calls = vec![match (self.kind, self.named) {
            (ClientKind::EpochPerTransaction, Some(key)) if !is_init && !is_end => {
                self.end(key, Decision::Abort)
            }
            (ClientKind::EpochPerTransaction | ClientKind::KeepsEpoch, from) if !is_init => {
                TransactionCall::Change(init_change(&self.name, from))
            }
            _ => TransactionCall::Change(init_change(&self.name, None)),
        }];
    }
}
