//! The open connections of a port, and which of them makes room for a new one.
//!
//! A program that connects again and again must not lock all others out. At the limit, the oldest connection without a
//! request is closed. If each has sent one, an address with more than half of the connections loses its oldest one to
//! another address. It cannot win the place back, so nobody takes places from each other in turn.
//!
//! While security is on, a connection counts as one without a request until its login, and such connections may take a
//! quarter of the places (SEC-20). Those that have had their turn for a TLS handshake form a queue of their own, and the
//! longer queue makes room. In a single queue, the retries of a crowd would displace each login before it is complete.

use std::cmp::max_by_key;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use crate::metrics::{OpenGauge, count_refused_connection};
use crate::peer::Peer;

/// How long a connection may take to make room for another.
const ROOM_TIMEOUT: Duration = Duration::from_secs(1);

/// The open connections of one or several listeners, up to a limit.
pub struct ConnectionQuota {
    pub(crate) port: &'static str,
    pub(crate) limit: usize,
    permits: Arc<Semaphore>,
    open: Mutex<OpenConnections>,
}

/// Connections are numbered in the order in which they were accepted. A connection ends when its sender is dropped.
#[derive(Default)]
struct OpenConnections {
    next: u64,
    by_address: BTreeMap<IpAddr, BTreeMap<u64, oneshot::Sender<()>>>,
    /// Those without a request whose handshake has not begun, or that have none.
    waiting: BTreeMap<u64, IpAddr>,
    /// Those without a request whose handshake has begun.
    advanced: BTreeMap<u64, IpAddr>,
    /// The last address that had more than half of the connections.
    largest: Option<IpAddr>,
}

/// Counts an open connection for as long as it exists.
pub struct OpenConnection {
    quota: Arc<ConnectionQuota>,
    number: u64,
    peer: Peer,
    is_silent: AtomicBool,
    _gauge: OpenGauge,
    _permit: OwnedSemaphorePermit,
}

/// Resolves when the connection must end, because another one gets its place.
pub type Displaced = oneshot::Receiver<()>;

impl ConnectionQuota {
    /// Allows `limit` connections at a time. `port` is the port's name in metrics and logs.
    pub fn new(port: &'static str, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            port,
            limit,
            permits: Arc::new(Semaphore::new(limit)),
            open: Mutex::default(),
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.permits.available_permits() == 0
    }

    /// Takes a place for a connection from this address. `None` if none becomes free.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        peer: &Peer,
    ) -> Option<(OpenConnection, Displaced)> {
        let address = peer.address.ip();
        if peer.is_pending() && self.open.lock().limit_silent(self.limit.div_ceil(4)) {
            count_refused_connection(self.port);
        }
        let mut acquired = Arc::clone(&self.permits).try_acquire_owned().ok();
        if acquired.is_none() && self.open.lock().make_room(address, self.limit) {
            count_refused_connection(self.port);
            let free = Arc::clone(&self.permits).acquire_owned();
            acquired = timeout(ROOM_TIMEOUT, free).await.ok().and_then(Result::ok);
        }
        let permit = acquired?;
        let (end, displaced) = oneshot::channel();
        let open = OpenConnection {
            quota: Arc::clone(self),
            number: self.open.lock().add(address, end, self.limit),
            peer: peer.clone(),
            is_silent: AtomicBool::new(true),
            _gauge: OpenGauge::connection(self.port),
            _permit: permit,
        };
        Some((open, displaced))
    }
}

impl OpenConnections {
    fn add(&mut self, address: IpAddr, end: oneshot::Sender<()>, limit: usize) -> u64 {
        let number = self.next;
        self.next += 1;
        self.waiting.insert(number, address);
        let same = self.by_address.entry(address).or_default();
        same.insert(number, end);
        if same.len() > limit / 2 {
            self.largest = Some(address);
        }
        number
    }

    /// Ends a connection, if it is still open.
    fn remove(&mut self, number: u64, address: IpAddr) {
        self.remove_silent(number);
        if let Some(same) = self.by_address.get_mut(&address) {
            same.remove(&number);
            if same.is_empty() {
                self.by_address.remove(&address);
            }
        }
    }

    fn remove_silent(&mut self, number: u64) {
        self.waiting.remove(&number);
        self.advanced.remove(&number);
    }

    /// The connection without a request that is the next to make room.
    fn next_silent(&self) -> Option<(u64, IpAddr)> {
        let longer = max_by_key(&self.advanced, &self.waiting, |queue| queue.len());
        let oldest = longer.first_key_value();
        oldest.map(|(number, address)| (*number, *address))
    }

    /// Ends a connection without a request if there are `most` of them. Returns whether it did.
    fn limit_silent(&mut self, most: usize) -> bool {
        let is_full = self.waiting.len() + self.advanced.len() >= most;
        let Some((number, address)) = self.next_silent().filter(|_| is_full) else {
            return false;
        };
        self.remove(number, address);
        true
    }

    /// Ends a connection in favour of a new one from `address`. `false` if none has to make room.
    fn make_room(&mut self, address: IpAddr, limit: usize) -> bool {
        let of_largest = || {
            let largest = self.largest.filter(|largest| *largest != address)?;
            let same = self.by_address.get(&largest)?;
            let oldest = same.first_key_value().filter(|_| same.len() > limit / 2);
            oldest.map(|(number, _)| (*number, largest))
        };
        let Some((number, address)) = self.next_silent().or_else(of_largest) else {
            return false;
        };
        self.remove(number, address);
        true
    }
}

impl OpenConnection {
    /// The client has sent a request.
    pub fn on_request(&self) {
        if self.is_silent.load(Ordering::Relaxed) && !self.peer.is_pending() {
            self.is_silent.store(false, Ordering::Relaxed);
            self.quota.open.lock().remove_silent(self.number);
        }
    }

    /// The connection has its turn for a TLS handshake.
    pub(crate) fn on_handshake(&self) {
        let mut open = self.quota.open.lock();
        if let Some(address) = open.waiting.remove(&self.number) {
            open.advanced.insert(self.number, address);
        }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        let mut open = self.quota.open.lock();
        open.remove(self.number, self.peer.address.ip());
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn peer(address: IpAddr) -> Peer {
        Peer::new((address, 1).into(), address, false)
    }

    /// Opens connections that need a login to a port with 16 places, calls `step` for each, and lists those that stay.
    async fn staying(count: usize, step: impl Fn(usize, &OpenConnection)) -> Vec<usize> {
        let (quota, address) = (
            ConnectionQuota::new("test", 16),
            IpAddr::from([10, 0, 0, 1]),
        );
        let mut all = Vec::new();
        for number in 0..count {
            let caller = Peer::new((address, 1).into(), address, true);
            let (open, displaced) = quota.admit(&caller).await.unwrap();
            step(number, &open);
            open.on_request();
            all.push((open, displaced));
        }
        let stays = |number: &usize| all[*number].1.try_recv() == Err(TryRecvError::Empty);
        (0..count).filter(stays).collect()
    }

    #[tokio::test]
    async fn connections_without_a_login_take_a_quarter_of_the_places() {
        let first_logs_in = |number, open: &OpenConnection| {
            if number == 0 {
                open.peer.admit();
            }
        };
        assert_eq!(staying(7, first_logs_in).await, [0, 3, 4, 5, 6]);
    }

    #[tokio::test]
    async fn a_crowd_that_waits_displaces_no_login() {
        let two_begin = |number, open: &OpenConnection| {
            if number < 2 {
                open.on_handshake();
            }
        };
        assert_eq!(staying(12, two_begin).await, [0, 1, 10, 11]);
    }

    #[tokio::test]
    async fn handshakes_without_a_login_displace_nobody_who_waits() {
        let others_begin = |number, open: &OpenConnection| {
            if number != 5 {
                open.on_handshake();
            }
        };
        assert_eq!(staying(12, others_begin).await, [5, 9, 10, 11]);
    }

    /// Opens connections from an address as a client that sends a request on each.
    async fn speaking(
        quota: &Arc<ConnectionQuota>,
        address: IpAddr,
        count: usize,
    ) -> Vec<(OpenConnection, Displaced)> {
        let mut open = Vec::new();
        for _ in 0..count {
            let admitted = quota.admit(&peer(address)).await.unwrap();
            admitted.0.on_request();
            open.push(admitted);
        }
        open
    }

    /// Admits a connection while `open` ends as soon as it is displaced.
    async fn admit_instead(
        quota: &Arc<ConnectionQuota>,
        address: IpAddr,
        (open, displaced): (OpenConnection, Displaced),
    ) -> (OpenConnection, Displaced) {
        let ending = async {
            let _dropped = displaced.await;
            drop(open);
        };
        let new = peer(address);
        tokio::join!(quota.admit(&new), ending).0.unwrap()
    }

    #[tokio::test]
    async fn the_oldest_connection_without_a_request_makes_room() {
        let quota = ConnectionQuota::new("test", 3);
        let address = IpAddr::from([10, 0, 0, 1]);
        let _speaking = speaking(&quota, address, 1).await;
        let oldest = quota.admit(&peer(address)).await.unwrap();
        let mut newer = quota.admit(&peer(address)).await.unwrap();
        let (newest, _) = admit_instead(&quota, address, oldest).await;
        assert!(
            newer
                .1
                .try_recv()
                .is_err_and(|error| error == TryRecvError::Empty)
        );
        newer.0.on_request();
        newest.on_request();
        assert!(
            quota.admit(&peer(address)).await.is_none(),
            "each has sent a request"
        );
        drop(newest);
        assert!(quota.admit(&peer(address)).await.is_some());
    }

    #[tokio::test]
    async fn an_address_with_most_of_the_connections_makes_room_for_others() {
        let quota = ConnectionQuota::new("test", 5);
        let [many, few, new] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let mut of_many = speaking(&quota, many, 4).await;
        let mut others = speaking(&quota, few, 1).await;
        assert!(quota.admit(&peer(many)).await.is_none(), "it has enough");
        for _ in 0..2 {
            let admitted = admit_instead(&quota, new, of_many.remove(0)).await;
            admitted.0.on_request();
            others.push(admitted);
        }
        assert!(
            quota.admit(&peer(new)).await.is_none(),
            "nobody has most of them now"
        );
        assert!(quota.admit(&peer(many)).await.is_none());
    }
}
