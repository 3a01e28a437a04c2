//! A node's bounded table of clients. Work that gets no row of its own is added to a shared row, and never lost (OPS-61).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use quorate_auth::{Login, Principal};

use crate::security::clients::list::{ClientKey, ClientList, ClientQuery, Measures};
use crate::security::clients::usage::{ClientCounters, PrincipalCounters};

/// The rows that principals share. Each may have as many as remain free, so one alone gets half, which is the default of
/// `max-connections`.
pub(super) const SHARED_ROWS: usize = 24_000;
/// The rows that a principal gets even if the shared ones are used up.
pub(super) const GUARANTEED_ROWS: usize = 4;
/// The maximum number of principals with counters of their own, which bounds the series of the metrics.
pub(super) const MAX_PRINCIPALS: usize = 1_000;
/// A client without a connection or a call is forgotten after it has been idle for this long.
pub(super) const MAX_IDLE_TIME: Duration = Duration::from_secs(60);
/// The minimum time between two searches for such clients.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The counters of a principal on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrincipalTotals {
    /// `*` stands for the principals that did not fit into the table.
    pub principal: Principal,
    /// The open connections.
    pub connections: u64,
    /// The amounts, which never fall.
    pub totals: Measures<u64>,
}

#[derive(Default)]
struct ClientRows {
    clients: HashMap<ClientKey, Arc<ClientCounters>>,
    /// Each row holds one reference to the counters of its principal.
    principals: HashMap<Principal, Arc<PrincipalCounters>>,
    swept_at: Option<Instant>,
}

impl ClientRows {
    fn sweep_if_due(&mut self, now: Instant) {
        if self.swept_at.is_some_and(|at| now < at + SWEEP_INTERVAL) {
            return;
        }
        self.swept_at = Some(now);

        self.clients.retain(|_, client| {
            Arc::strong_count(client) > 1 || client.idle_time(now) <= MAX_IDLE_TIME
        });
        // While there is room, a principal keeps its series, so that Prometheus sees the work of a periodic job.
        if self.principals.len() > MAX_PRINCIPALS / 2 {
            self.principals
                .retain(|_, counters| Arc::strong_count(counters) > 1);
        }
    }

    fn insert(&mut self, mut key: ClientKey, now: Instant) -> Arc<ClientCounters> {
        let has_room = self.principals.len() < MAX_PRINCIPALS;
        let principal = if has_room || self.principals.contains_key(&key.principal) {
            key.principal.clone()
        } else {
            Principal::wildcard().clone()
        };
        let counters = self.principals.entry(principal.clone()).or_default();

        let own_rows = Arc::strong_count(counters) - 1;
        let free_rows = SHARED_ROWS.saturating_sub(self.clients.len());
        if own_rows >= free_rows.max(GUARANTEED_ROWS) && !self.clients.contains_key(&key) {
            key = ClientKey {
                principal,
                client_id: Arc::default(),
                address: None,
            };
        }

        let client = self.clients.entry(key).or_insert_with_key(|key| {
            Arc::new(ClientCounters::new(key.clone(), Arc::clone(counters), now))
        });
        Arc::clone(client)
    }
}

/// The clients that have recently used this node.
#[derive(Default)]
pub(crate) struct ClientTable(RwLock<ClientRows>);

impl ClientTable {
    /// Finds or adds the row for a caller. The row stays in the table for as long as the result is held.
    pub(super) fn row(&self, login: &Login, now: Instant) -> Arc<ClientCounters> {
        let key = ClientKey {
            principal: login.principal.clone(),
            client_id: Arc::clone(&login.client_id),
            address: Some(login.host),
        };
        let client = self.0.read().clients.get(&key).cloned();

        client.unwrap_or_else(|| {
            let mut rows = self.0.write();
            rows.sweep_if_due(now);
            rows.insert(key, now)
        })
    }

    pub(super) fn list(&self, query: &ClientQuery, now: Instant) -> ClientList {
        self.0.write().sweep_if_due(now);
        let rows: Vec<_> = self.0.read().clients.values().cloned().collect();

        let clients = rows.iter().filter(|client| {
            let principal = query.principal.as_ref();
            principal.is_none_or(|principal| *principal == client.key.principal)
        });
        let mut list = ClientList::of(clients.map(|client| client.describe(now)).collect(), query);

        let table = self.0.read();
        for client in &mut list.clients {
            if let Some(row) = table.clients.get(&client.key) {
                row.add_names(client);
            }
        }
        list
    }

    pub(super) fn principals(&self) -> Vec<PrincipalTotals> {
        let rows = self.0.read();
        let principals = rows.principals.iter();
        principals
            .map(|(principal, counters)| PrincipalTotals {
                principal: principal.clone(),
                connections: counters.connections.load(Ordering::Relaxed),
                totals: counters
                    .totals
                    .each_ref()
                    .map(|total| total.load(Ordering::Relaxed)),
            })
            .collect()
    }
}
