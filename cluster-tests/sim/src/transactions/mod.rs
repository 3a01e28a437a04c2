//! Transactional producers in every fourth run: clients with an epoch for each transaction, clients that keep theirs, and
//! writers. They share transactional ids, repeat requests, lose answers, reconnect, and stand still.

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
use rand::{Rng, SeedableRng};

use self::oracle::Oracle;
use super::plan::Plan;
use crate::environment::clock::ms;
use crate::remote::state::REMOTE_SEEDS;

/// The timeout of every transaction.
const TIMEOUT_MS: u32 = 90;

pub(super) enum TransactionEvent {
    /// A client sends its next request, unless it has gone on since.
    Turn {
        client: usize,
        step: u64,
    },
    /// A request is at its node, which may have waited for its image before.
    Arrives {
        id: RequestId,
        waits: u32,
    },
    Answered {
        id: RequestId,
        answer: Answer,
    },
    /// A node reports what it has settled.
    ReportSettlement {
        node: NodeId,
    },
    /// The input of the chain gets another owner.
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
    /// Replicas forget silent producers within the run.
    pub(super) forgets_producers: bool,
}

pub(super) fn has_transactions(seed: u64) -> bool {
    seed % 4 == 1 || (REMOTE_SEEDS.contains(&seed) && seed % 4 == 3)
}

fn init_of(name: &TransactionalId, from: Option<TransactionKey>) -> TransactionChange {
    let (client, timeout_ms) = (String::new(), TIMEOUT_MS);
    TransactionChange::Init(InitTransactions {
        name: name.clone(),
        timeout_ms,
        client,
        from,
        live_index: None,
        node: None,
        tenant: Tenant::Privileged,
    })
}

impl Transactions {
    /// The clients of the seed's run; none for most seeds. Makes room for them in the plan.
    pub(super) fn draw(seed: u64, plan: &mut Plan) -> Option<Box<Self>> {
        let mut rng = has_transactions(seed).then(|| StdRng::seed_from_u64(seed ^ 0x7478))?;
        let forgets_producers = rng.random_bool(0.2);
        (plan.has_pulses, plan.step_factor) = (true, 2);
        plan.max_pause_us *= 8;
        plan.max_fault_gap *= 2;
        if forgets_producers {
            plan.timing.producer_id_expiration = ms(240);
        }
        let each = (0..rng.random_range(1..=3)).map(|number| {
            // A client that keeps its epoch relies on being remembered after its transaction, like an idempotent one.
            let kinds = [
                Kind::Writer,
                Kind::NewEpochs,
                Kind::KeepsEpoch,
                Kind::KeepsEpoch,
            ];
            let kind = kinds[rng.random_range(0..if forgets_producers { 2 } else { 4 })];
            let shares = kind != Kind::Writer && rng.random_bool(0.3);
            let name = format!("id-{}-{}", if shares { 9 } else { number }, seed / 4 % 7);
            Client::new(TransactionalId::new(&name).expect("a good name"), kind)
        });
        Some(Box::new(Self {
            clients: each.collect(),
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
enum Kind {
    NewEpochs,
    KeepsEpoch,
    /// Numbers its transactions. Without an answer it starts over with the same number, as through another node (TX-14).
    Writer,
}

#[derive(Debug, Clone)]
enum TxnCall {
    Produce(TopicPartition, Batch),
    Change(TransactionChange),
}

#[derive(Clone, Copy)]
struct NodeConnection {
    /// The number of the node's process.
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
    call: TxnCall,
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
    kind: Kind,
    member: Option<MemberId>,
    /// What it calls its transaction; `None` before its init.
    named: Option<TransactionKey>,
    sequences: BTreeMap<TopicPartition, u32>,
    connections: BTreeMap<NodeId, NodeConnection>,
    /// The calls that are left of its transaction, the next one last.
    calls: Vec<TxnCall>,
    /// Its transaction in the oracle.
    attempt: usize,
    number: u64,
    /// Counts its requests. Only the answer to the last one reaches it.
    step: u64,
    tries: u32,
}

impl Client {
    fn new(name: TransactionalId, kind: Kind) -> Self {
        Self {
            calls: vec![TxnCall::Change(init_of(&name, None))],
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

    fn end(&self, key: TransactionKey, commits: bool) -> TxnCall {
        TxnCall::Change(TransactionChange::End(EndTransaction {
            keeps_epoch: self.kind == Kind::KeepsEpoch,
            number: (self.kind == Kind::Writer).then_some(self.number),
            ..EndTransaction::new(key, commits)
        }))
    }

    /// Gives up the transaction after an error of its first call.
    fn recover(&mut self) {
        let is_init = matches!(
            self.calls.last(),
            Some(TxnCall::Change(TransactionChange::Init(_)))
        );
        let is_end = matches!(
            self.calls.last(),
            Some(TxnCall::Change(TransactionChange::End(_)))
        );
        self.calls = vec![match (self.kind, self.named) {
            (Kind::NewEpochs, Some(key)) if !is_init && !is_end => self.end(key, false),
            (Kind::NewEpochs | Kind::KeepsEpoch, from) if !is_init => {
                TxnCall::Change(init_of(&self.name, from))
            }
            _ => TxnCall::Change(init_of(&self.name, None)),
        }];
    }
}
