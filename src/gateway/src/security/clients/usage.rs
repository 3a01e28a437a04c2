//! The counters of one client. Counting takes only that client's lock and allocates nothing, and no timer updates the
//! rates (OPS-60).

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_link::printable;

use crate::security::clients::list::{
    ClientKey, ClientLoad, ListedClient, MAX_SOFTWARE, Measure, Measures,
};

/// A rate covers the current period and the one before it.
const PERIOD_SECONDS: u64 = 5;
/// The name and version of a program are cut to this many characters.
const MAX_SOFTWARE_CHARS: usize = 64;

/// The counters of all clients of a principal. They never fall, except for the connections.
#[derive(Default)]
pub(super) struct PrincipalCounters {
    pub(super) connections: AtomicU64,
    pub(super) totals: Measures<AtomicU64>,
}

#[derive(Default)]
struct ClientState {
    connections: u64,
    totals: Measures<u64>,
    /// The period of the latest count, from the creation of the counters.
    period: u64,
    /// The amounts in `period`, and in the period before it.
    latest: Measures<u64>,
    previous: Measures<u64>,
    protocols: BTreeSet<&'static str>,
    /// Oldest first.
    software: VecDeque<String>,
}

impl ClientState {
    /// The amounts in `period` and in the period before it.
    fn amounts(&self, period: u64) -> (Measures<u64>, Measures<u64>) {
        match period.saturating_sub(self.period) {
            0 => (self.latest, self.previous),
            1 => (Measures::default(), self.latest),
            _ => Default::default(),
        }
    }
}

/// A row of a node's table of clients.
pub(super) struct ClientCounters {
    pub(super) key: ClientKey,
    principal: Arc<PrincipalCounters>,
    created_at: Instant,
    state: Mutex<ClientState>,
}

impl ClientCounters {
    pub(super) fn new(key: ClientKey, principal: Arc<PrincipalCounters>, now: Instant) -> Self {
        Self {
            key,
            principal,
            created_at: now,
            state: Mutex::default(),
        }
    }

    fn period_at(&self, now: Instant) -> u64 {
        now.duration_since(self.created_at).as_secs() / PERIOD_SECONDS
    }

    pub(super) fn add(&self, measure: Measure, amount: u64, now: Instant) {
        let index = measure as usize;
        self.principal.totals[index].fetch_add(amount, Ordering::Relaxed);

        let period = self.period_at(now);
        let state = &mut *self.state.lock();
        if period > state.period {
            (state.latest, state.previous) = state.amounts(period);
            state.period = period;
        }
        state.latest[index] += amount;
        state.totals[index] += amount;
    }

    /// The time since the latest count, in whole periods.
    pub(super) fn idle_time(&self, now: Instant) -> Duration {
        let periods = self.period_at(now).saturating_sub(self.state.lock().period);
        Duration::from_secs(periods * PERIOD_SECONDS)
    }

    /// Counts a connection until [`Self::disconnect`]. `software` may be any text.
    pub(super) fn connect(&self, protocol: &'static str, software: &str) {
        let software: String = software.trim().chars().take(MAX_SOFTWARE_CHARS).collect();
        let software = printable(&software);
        self.principal.connections.fetch_add(1, Ordering::Relaxed);

        let mut state = self.state.lock();
        state.connections += 1;
        state.protocols.insert(protocol);
        if !software.is_empty() && !state.software.contains(&software) {
            if state.software.len() == MAX_SOFTWARE {
                state.software.pop_front();
            }
            state.software.push_back(software);
        }
    }

    /// Adds the protocols and the software to the result of [`Self::describe`].
    pub(super) fn add_names(&self, client: &mut ListedClient) {
        let state = self.state.lock();
        client.protocols = state.protocols.iter().copied().map(str::to_owned).collect();
        client.software = state.software.iter().cloned().collect();
    }

    pub(super) fn disconnect(&self) {
        self.principal.connections.fetch_sub(1, Ordering::Relaxed);
        self.state.lock().connections -= 1;
    }

    /// The client without its protocols and software, which would need allocations.
    pub(super) fn describe(&self, now: Instant) -> ListedClient {
        let period = self.period_at(now);
        let window_start = Duration::from_secs(period.saturating_sub(1) * PERIOD_SECONDS);
        let window = now.duration_since(self.created_at + window_start);
        // Without a minimum, the first request of a new client would be a huge rate.
        let seconds = window.as_secs_f64().max(PERIOD_SECONDS as f64);

        let state = self.state.lock();
        let (latest, previous) = state.amounts(period);
        ListedClient {
            key: self.key.clone(),
            protocols: BTreeSet::new(),
            software: BTreeSet::new(),
            load: ClientLoad {
                connections: state.connections,
                rates: std::array::from_fn(|index| {
                    (latest[index] + previous[index]) as f64 / seconds
                }),
                totals: state.totals,
            },
        }
    }
}

/// The counters to which a caller's work is added. The default counts nothing. Cheap to clone.
#[derive(Clone, Default)]
pub struct Usage {
    pub(super) client: Option<Arc<ClientCounters>>,
    /// Whether the client is connected to another node, which counts its requests and errors.
    pub(super) is_forwarded: bool,
}

impl Usage {
    /// Whether anything is counted.
    pub fn is_tracked(&self) -> bool {
        self.client.is_some()
    }

    /// Counts requests, unless another node has forwarded them.
    pub fn count_requests(&self, count: u64) {
        if !self.is_forwarded {
            self.add(Measure::Requests, count);
        }
    }

    /// Counts a request that has failed entirely or in part, unless another node has forwarded it.
    pub fn count_error(&self) {
        if !self.is_forwarded {
            self.add(Measure::Errors, 1);
        }
    }

    pub(crate) fn add(&self, measure: Measure, amount: u64) {
        if let Some(client) = &self.client
            && amount > 0
        {
            client.add(measure, amount, Instant::now());
        }
    }
}
