//! The list of clients, and how the lists of several nodes are combined and sorted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use quorate_auth::{Principal, QuotaEntity, QuotaName, shell_word};
use quorate_link::printable;
use quorate_types::NodeId;

/// The maximum number of clients, and of principals, in a list.
pub const MAX_LISTED_CLIENTS: usize = 2_000;
/// The maximum number of programs that are named for a client.
pub(super) const MAX_SOFTWARE: usize = 3;
/// Transferring this many bytes takes a node about as long as a small request.
const BYTES_PER_REQUEST: f64 = 10_000.0;

/// A quantity that is counted for each client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Measure {
    /// Requests. Each message that a client sends on a stream is one.
    Requests,
    /// Requests that failed, entirely or in part.
    Errors,
    /// Delays and rejections by a quota.
    Throttled,
    /// Bytes of batches that were charged to `producer_byte_rate`, whether or not such a quota exists.
    WrittenBytes,
    /// The same for `consumer_byte_rate`.
    ReadBytes,
}

/// A value for each [`Measure`], in the order of its variants.
pub type Measures<T> = [T; 5];

/// The load that a client or a principal causes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClientLoad {
    /// The open connections.
    pub connections: u64,
    /// The amounts per second, over the last 5 to 10 s.
    pub rates: Measures<f64>,
    /// The amounts since the client was first seen, or returned after it had been forgotten.
    pub totals: Measures<u64>,
}

impl ClientLoad {
    /// The amount per second.
    pub fn rate(&self, measure: Measure) -> f64 {
        self.rates[measure as usize]
    }

    fn add(&mut self, other: &Self) {
        self.connections = self.connections.saturating_add(other.connections);
        for (rate, other) in self.rates.iter_mut().zip(other.rates) {
            *rate += other;
        }
        for (total, other) in self.totals.iter_mut().zip(other.totals) {
            *total = total.saturating_add(other);
        }
    }

    /// The requests, the written bytes and the read bytes per second, each as a number of requests.
    fn costs(&self) -> [f64; 3] {
        [
            self.rate(Measure::Requests),
            self.rate(Measure::WrittenBytes) / BYTES_PER_REQUEST,
            self.rate(Measure::ReadBytes) / BYTES_PER_REQUEST,
        ]
    }
}

/// The value by which a list is sorted, largest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientOrder {
    /// Requests and bytes together. A request counts as much as 10 kB.
    Load,
    /// The open connections.
    Connections,
    /// One of the rates.
    Rate(Measure),
}

impl ClientOrder {
    fn value(self, load: &ClientLoad) -> f64 {
        match self {
            Self::Load => load.costs().iter().sum(),
            Self::Connections => load.connections as f64,
            Self::Rate(measure) => load.rate(measure),
        }
    }
}

/// Selects and sorts clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientQuery {
    /// The order of the clients and of the principals.
    pub order: ClientOrder,
    /// Selects the clients of one principal.
    pub principal: Option<Principal>,
    /// The maximum number of clients, and of principals. It is reduced to [`MAX_LISTED_CLIENTS`].
    pub limit: usize,
}

/// Identifies a client.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClientKey {
    /// `*` stands for the principals that did not fit into a node's table.
    pub principal: Principal,
    /// The client chooses it, so it may contain control characters.
    pub client_id: Arc<str>,
    /// `None` stands for all clients of the principal that did not fit into a node's table.
    pub address: Option<IpAddr>,
}

/// A client and its load.
#[derive(Debug, Clone, PartialEq)]
pub struct ListedClient {
    /// Its identity.
    pub key: ClientKey,
    /// `kafka`, `grpc` or `http`.
    pub protocols: BTreeSet<String>,
    /// The names and versions of up to three programs, which are safe to print.
    pub software: BTreeSet<String>,
    /// Its load.
    pub load: ClientLoad,
}

impl ListedClient {
    /// The user and client ID of a quota that limits this client. If its client ID is empty or cannot be typed, the quota
    /// is for the whole principal. `None` if the principal is not known.
    pub fn quota_entity(&self) -> Option<QuotaEntity> {
        let ClientKey {
            principal,
            client_id,
            ..
        } = &self.key;
        if principal == Principal::wildcard() {
            return None;
        }

        let client_id = if !client_id.is_empty() && printable(client_id) == **client_id {
            QuotaName::Named(Arc::clone(client_id))
        } else {
            QuotaName::Absent
        };
        let user = QuotaName::Named(principal.as_str().into());
        Some(QuotaEntity::client(user, client_id))
    }

    /// A shell command that limits what the client does most, with a quota for its [`Self::quota_entity`].
    pub fn quota_command(&self) -> Option<String> {
        let entity = self.quota_entity()?;

        // With `=`, a name that begins with a dash is not taken for a flag.
        let user = shell_word(&printable(self.key.principal.as_str()));
        let mut command = format!("quorate quota set --user={user}");
        if let QuotaName::Named(client_id) = &entity.client_id {
            command += &format!(" --client-id={}", shell_word(client_id));
        }

        let [requests, written, read] = self.load.costs();
        let limit = if requests >= written.max(read) {
            "--request-percentage 10"
        } else if written >= read {
            "--producer-byte-rate 1MiB"
        } else {
            "--consumer-byte-rate 1MiB"
        };
        Some(format!("{command} {limit}"))
    }
}

/// The busiest clients and principals of one node or of the cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClientList {
    /// The clients.
    pub clients: Vec<ListedClient>,
    /// The sums for each principal, which include the clients that are not listed.
    pub principals: Vec<(Principal, ClientLoad)>,
    /// Whether clients were left out because of the limit.
    pub is_truncated: bool,
    /// The nodes whose part of the load is missing.
    pub unresponsive_nodes: Vec<NodeId>,
}

impl ClientList {
    /// The list of one node's clients.
    pub(super) fn of(clients: Vec<ListedClient>, query: &ClientQuery) -> Self {
        let mut principals = BTreeMap::<Principal, ClientLoad>::new();
        for client in &clients {
            let sum = principals.entry(client.key.principal.clone()).or_default();
            sum.add(&client.load);
        }

        let mut list = Self {
            clients,
            principals: principals.into_iter().collect(),
            ..Self::default()
        };
        list.keep_first(query);
        list
    }

    /// Adds up the lists of several nodes.
    pub(super) fn merge(parts: Vec<Self>, query: &ClientQuery) -> Self {
        let mut clients = BTreeMap::<ClientKey, ListedClient>::new();
        let mut principals = BTreeMap::<Principal, ClientLoad>::new();
        let is_truncated = parts.iter().any(|part| part.is_truncated);

        for part in parts {
            for (principal, load) in part.principals {
                principals.entry(principal).or_default().add(&load);
            }
            for client in part.clients {
                let Some(sum) = clients.get_mut(&client.key) else {
                    clients.insert(client.key.clone(), client);
                    continue;
                };
                sum.load.add(&client.load);
                sum.protocols.extend(client.protocols);
                sum.software.extend(client.software);
                while sum.software.len() > MAX_SOFTWARE {
                    sum.software.pop_last();
                }
            }
        }

        let mut list = Self {
            clients: clients.into_values().collect(),
            principals: principals.into_iter().collect(),
            is_truncated,
            unresponsive_nodes: Vec::new(),
        };
        list.keep_first(query);
        list
    }

    /// Sorts the list, with ties broken by load and then by name, and cuts it to the limit.
    fn keep_first(&mut self, query: &ClientQuery) {
        let compare = |first: &ClientLoad, second: &ClientLoad| {
            let by = |order: ClientOrder| order.value(second).total_cmp(&order.value(first));
            by(query.order).then_with(|| by(ClientOrder::Load))
        };
        self.clients.sort_unstable_by(|first, second| {
            compare(&first.load, &second.load).then_with(|| first.key.cmp(&second.key))
        });
        self.principals
            .sort_by(|first, second| compare(&first.1, &second.1));

        let limit = query.limit.min(MAX_LISTED_CLIENTS);
        self.is_truncated |= self.clients.len() > limit;
        self.clients.truncate(limit);
        self.principals.truncate(limit);
    }
}
