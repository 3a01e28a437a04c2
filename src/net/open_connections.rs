//! The table of a port's open connections. It decides which connection makes room for another, and closes it.
//!
//! Closing a connection only removes it from this table. Its task notices that and ends.

use std::cmp::max_by_key;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_auth::Tenant;
use tokio::sync::oneshot;

/// Connections are numbered in the order in which they were accepted. A connection ends when its sender is dropped.
#[derive(Debug, Default)]
pub(crate) struct OpenConnections {
    limit: usize,
    next: u64,
    by_address: BTreeMap<IpAddr, BTreeMap<u64, oneshot::Sender<()>>>,
    /// Those without a request whose handshake has not begun, or that have none.
    waiting: BTreeMap<u64, IpAddr>,
    /// Those without a request whose handshake has begun.
    advanced: BTreeMap<u64, IpAddr>,
    /// The last address that had more than half of the connections.
    largest: Option<IpAddr>,
    /// The tenant of each connection that has one.
    tenants: HashMap<u64, Tenant>,
    /// The same by tenant. Has no entry for a tenant without connections.
    by_tenant: HashMap<Tenant, BTreeMap<u64, IpAddr>>,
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

    /// Counts the connection toward a tenant's share. Returns `false`, and changes nothing, if the share is used up or the
    /// connection is closed.
    pub(crate) fn charge_to(&self, tenant: &Tenant) -> bool {
        let mut table = self.table.lock();
        table.charge(self.number, self.address, tenant)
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
        let number = self.next;
        self.next += 1;
        self.waiting.insert(number, address);

        let same = self.by_address.entry(address).or_default();
        same.insert(number, end);
        if same.len() > self.limit / 2 {
            self.largest = Some(address);
        }
        number
    }

    /// Ends a connection, if it is still open.
    fn remove(&mut self, number: u64, address: IpAddr) {
        self.remove_silent(number);
        self.remove_tenant(number);
        if let Some(same) = self.by_address.get_mut(&address) {
            same.remove(&number);
            if same.is_empty() {
                self.by_address.remove(&address);
            }
        }
    }

    pub(crate) fn remove_silent(&mut self, number: u64) {
        self.waiting.remove(&number);
        self.advanced.remove(&number);
    }

    /// Notes that a connection has its turn for a TLS handshake.
    pub(crate) fn advance(&mut self, number: u64) {
        if let Some(address) = self.waiting.remove(&number) {
            self.advanced.insert(number, address);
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
        let same_address = self.by_address.get(&address);
        if !same_address.is_some_and(|connections| connections.contains_key(&number)) {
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

    /// Whether a tenant may have one more connection (SEC-31). Beyond its share, it takes the place of the newest connection
    /// of the principal that has the most. That principal must have at least two more, so it cannot win the place back.
    fn make_room_for_tenant(&mut self, tenant: &Tenant) -> bool {
        let held = self.by_tenant.get(tenant).map_or(0, BTreeMap::len);
        if tenant.headroom(self.limit as u64, self.tenants.len() as u64, held as u64) > 0 {
            return true;
        }

        let newest_of_largest = self
            .by_tenant
            .iter()
            .filter(|(other, connections)| {
                **other != Tenant::Privileged && connections.len() > held + 1
            })
            .max_by_key(|(_, connections)| connections.len())
            .and_then(|(_, connections)| connections.last_key_value());
        let Some((&number, &address)) = newest_of_largest else {
            return false;
        };

        self.remove(number, address);
        true
    }

    /// The connection without a request that is the next to make room.
    fn next_silent(&self) -> Option<(u64, IpAddr)> {
        let longer = max_by_key(&self.advanced, &self.waiting, |queue| queue.len());
        let oldest = longer.first_key_value();
        oldest.map(|(number, address)| (*number, *address))
    }

    /// Ends a connection without a request if there are `most` of them. Returns whether it did.
    pub(crate) fn limit_silent(&mut self, most: usize) -> bool {
        let is_full = self.waiting.len() + self.advanced.len() >= most;
        let Some((number, address)) = self.next_silent().filter(|_| is_full) else {
            return false;
        };
        self.remove(number, address);
        true
    }

    /// Ends a connection in favor of a new one from `address`. `false` if none has to make room.
    pub(crate) fn make_room(&mut self, address: IpAddr) -> bool {
        let of_largest = || {
            let largest = self.largest.filter(|largest| *largest != address)?;
            let same = self.by_address.get(&largest)?;
            let oldest = same
                .first_key_value()
                .filter(|_| same.len() > self.limit / 2);
            oldest.map(|(number, _)| (*number, largest))
        };
        let Some((number, address)) = self.next_silent().or_else(of_largest) else {
            return false;
        };
        self.remove(number, address);
        true
    }
}
