//! The table of a port's open connections. It decides which connection to close when the port is at its limit.
//!
//! To close a connection, the table only removes it. The connection's task notices the removal and ends.
//!
//! After its login, a connection is charged to a *tenant*: its principal, or one account for all privileged callers.
//! Each tenant may use only a share of the port's limit.
//!
//! A connection is *protected* while a worker's locks may depend on it (Q16). It is then never closed to make room.

use std::cmp::max_by_key;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_auth::Tenant;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The open connections of a port, numbered in the order in which they were accepted. Dropping a connection's sender
/// closes it. A connection is *silent* until its first request, or until its login if it needs one.
#[derive(Debug, Default)]
pub(crate) struct OpenConnections {
    limit: usize,
    next_number: u64,
    by_address: BTreeMap<IpAddr, BTreeMap<u64, oneshot::Sender<()>>>,
    /// The silent connections that have not begun a TLS handshake.
    waiting: BTreeMap<u64, IpAddr>,
    /// The silent connections that have begun a TLS handshake.
    handshaking: BTreeMap<u64, IpAddr>,
    /// The address that most recently had more than half of `limit` connections. It may have fewer by now.
    majority_address: Option<IpAddr>,
    /// The tenant of each connection that has one.
    tenants: HashMap<u64, Tenant>,
    /// The inverse of `tenants`. A tenant without connections has no entry.
    by_tenant: HashMap<Tenant, BTreeMap<u64, IpAddr>>,
    /// When the protection ends, for each connection that has ever been protected.
    protected_until: HashMap<u64, Instant>,
}

/// A connection's row in the table of its port.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionEntry {
    pub(crate) table: Arc<Mutex<OpenConnections>>,
    pub(crate) number: u64,
    pub(crate) address: IpAddr,
}

impl ConnectionEntry {
    /// Ends the connection, if it is still open.
    pub(crate) fn close(&self) {
        self.table.lock().remove(self.number, self.address);
    }

    /// Charges the connection to a tenant. Returns `false`, and changes nothing, if the tenant has used up its share of
    /// the connections or if the connection is closed.
    pub(crate) fn charge_to(&self, tenant: &Tenant) -> bool {
        let mut table = self.table.lock();
        table.charge(self.number, self.address, tenant)
    }

    /// Protects the connection at least until `deadline`, if it is still open.
    pub(crate) fn protect_until(&self, deadline: Instant) {
        let mut table = self.table.lock();
        if table.is_open(self.number, self.address) {
            let until = table.protected_until.entry(self.number).or_insert(deadline);
            *until = deadline.max(*until);
        }
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.table.lock().is_protected(self.number, Instant::now())
    }
}

impl OpenConnections {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, address: IpAddr, end: oneshot::Sender<()>) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.waiting.insert(number, address);

        let connections = self.by_address.entry(address).or_default();
        connections.insert(number, end);
        if connections.len() > self.limit / 2 {
            self.majority_address = Some(address);
        }
        number
    }

    fn is_open(&self, number: u64, address: IpAddr) -> bool {
        let same_address = self.by_address.get(&address);
        same_address.is_some_and(|connections| connections.contains_key(&number))
    }

    fn is_protected(&self, number: u64, now: Instant) -> bool {
        let until = self.protected_until.get(&number);
        until.is_some_and(|until| now < *until)
    }

    /// Ends a connection, if it is still open.
    fn remove(&mut self, number: u64, address: IpAddr) {
        self.protected_until.remove(&number);
        self.remove_silent(number);
        self.remove_tenant(number);
        if let Some(connections) = self.by_address.get_mut(&address) {
            connections.remove(&number);
            if connections.is_empty() {
                self.by_address.remove(&address);
            }
        }
    }

    /// Records that a connection is no longer silent.
    pub(crate) fn remove_silent(&mut self, number: u64) {
        self.waiting.remove(&number);
        self.handshaking.remove(&number);
    }

    /// Records that a connection has begun its TLS handshake.
    pub(crate) fn on_handshake(&mut self, number: u64) {
        if let Some(address) = self.waiting.remove(&number) {
            self.handshaking.insert(number, address);
        }
    }

    fn remove_tenant(&mut self, number: u64) -> Option<Tenant> {
        let tenant = self.tenants.remove(&number)?;
        if let Some(connections) = self.by_tenant.get_mut(&tenant) {
            connections.remove(&number);
            if connections.is_empty() {
                self.by_tenant.remove(&tenant);
            }
        }
        Some(tenant)
    }

    fn charge(&mut self, number: u64, address: IpAddr, tenant: &Tenant) -> bool {
        if !self.is_open(number, address) {
            return false;
        }

        let previous = self.remove_tenant(number);
        let has_room = self.make_room_for_tenant(tenant);
        let owner = if has_room {
            Some(tenant.clone())
        } else {
            previous
        };

        if let Some(owner) = owner {
            let connections = self.by_tenant.entry(owner.clone()).or_default();
            connections.insert(number, address);
            self.tenants.insert(number, owner);
        }
        has_room
    }

    /// Returns whether a tenant may have one more connection (SEC-31). If the tenant has used up its share, this makes
    /// room by closing the newest connection of the principal that has the most connections. That principal must have
    /// at least two more connections than the tenant, so that the two cannot keep closing each other's connections.
    /// A principal whose connections are all protected is passed over.
    fn make_room_for_tenant(&mut self, tenant: &Tenant) -> bool {
        let count = self.by_tenant.get(tenant).map_or(0, BTreeMap::len);
        if tenant.headroom(self.limit as u64, self.tenants.len() as u64, count as u64) > 0 {
            return true;
        }

        let now = Instant::now();
        let newest_of_largest = self
            .by_tenant
            .iter()
            .filter(|(other, connections)| {
                **other != Tenant::Privileged && connections.len() > count + 1
            })
            .filter_map(|(_, connections)| {
                let mut entries = connections.iter();
                let newest = entries.rfind(|(number, _)| !self.is_protected(**number, now))?;
                Some((connections.len(), newest))
            })
            .max_by_key(|(count, _)| *count);
        let Some((_, (&number, &address))) = newest_of_largest else {
            return false;
        };

        self.remove(number, address);
        true
    }

    /// The silent connection to close next: the oldest one in `handshaking` or `waiting`, whichever is longer.
    fn next_silent(&self) -> Option<(u64, IpAddr)> {
        let longer = max_by_key(&self.handshaking, &self.waiting, |queue| queue.len());
        let oldest = longer.first_key_value();
        oldest.map(|(number, address)| (*number, *address))
    }

    /// Closes a silent connection if there are at least `max` of them. Returns whether it closed one.
    pub(crate) fn close_silent_if_at_limit(&mut self, max: usize) -> bool {
        if self.waiting.len() + self.handshaking.len() < max {
            return false;
        }

        let Some((number, address)) = self.next_silent() else {
            return false;
        };
        self.remove(number, address);
        true
    }

    /// Closes a connection in favor of a new one from `address`. Returns `false` if none may be closed.
    pub(crate) fn make_room(&mut self, address: IpAddr) -> bool {
        let oldest_of_largest = || {
            let largest = self.majority_address?;
            let connections = self.by_address.get(&largest)?;
            if largest == address || connections.len() <= self.limit / 2 {
                return None;
            }
            let now = Instant::now();
            let mut numbers = connections.keys();
            let number = numbers.find(|number| !self.is_protected(**number, now))?;
            Some((*number, largest))
        };

        let Some((number, address)) = self.next_silent().or_else(oldest_of_largest) else {
            return false;
        };
        self.remove(number, address);
        true
    }
}
