//! Limits the open connections of a port, so that a client that keeps reconnecting cannot lock out all others.
//!
//! At the limit, a new connection *displaces* another one, which is closed. The first choice is the oldest *silent*
//! connection, which has not sent a request yet. If no connection is silent, an address that holds more than half of
//! the slots loses its oldest connection to a client from another address. It cannot take that slot back, so two
//! addresses never keep displacing each other. A [protected](Peer::protect_for) connection is never displaced.
//!
//! While security is on, a connection remains silent until it has logged in, and silent connections may use only a
//! quarter of the slots (SEC-20). They are kept in two queues, depending on whether they have begun a TLS handshake,
//! and the oldest connection of the longer queue is displaced first. With a single queue, the retries of many clients
//! would displace every connection before its login completes. After its login, a connection is charged to its
//! principal, which may use only a share of the slots (SEC-31).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use crate::metrics::{OpenGauge, count_refused_connection};
use crate::open_connections::{ConnectionEntry, OpenConnections};
use crate::peer::Peer;

/// How long a new connection waits for a displaced one to release its slot.
const DISPLACE_TIMEOUT: Duration = Duration::from_secs(1);

/// A limit on the open connections of one or more listeners.
pub struct ConnectionQuota {
    pub(crate) port: &'static str,
    pub(crate) limit: usize,
    permits: Arc<Semaphore>,
    open: Arc<Mutex<OpenConnections>>,
}

/// A connection's slot in a [`ConnectionQuota`]. Dropping it releases the slot.
pub struct OpenConnection {
    entry: ConnectionEntry,
    peer: Peer,
    is_silent: AtomicBool,
    _gauge: OpenGauge,
    _permit: OwnedSemaphorePermit,
}

/// Resolves when the connection must be closed, because a newer one takes its slot or its login has ended.
pub type Displaced = oneshot::Receiver<()>;

impl ConnectionQuota {
    /// Allows `limit` connections at a time. `port` is the port's name in metrics and logs.
    pub fn new(port: &'static str, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            port,
            limit,
            permits: Arc::new(Semaphore::new(limit)),
            open: Arc::new(Mutex::new(OpenConnections::new(limit))),
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.permits.available_permits() == 0
    }

    /// Takes a slot for a new connection, displacing another one if necessary. Returns `None` if no slot becomes free.
    pub(crate) async fn admit(&self, peer: &Peer) -> Option<(OpenConnection, Displaced)> {
        let address = peer.address.ip();
        let max_silent = self.limit.div_ceil(4);
        if peer.is_pending() && self.open.lock().close_silent_if_at_limit(max_silent) {
            count_refused_connection(self.port);
        }

        let mut permit = Arc::clone(&self.permits).try_acquire_owned().ok();
        if permit.is_none() && self.open.lock().make_room(address) {
            count_refused_connection(self.port);
            let acquire = Arc::clone(&self.permits).acquire_owned();
            permit = timeout(DISPLACE_TIMEOUT, acquire)
                .await
                .ok()
                .and_then(Result::ok);
        }
        let permit = permit?;

        let (end, displaced) = oneshot::channel();
        let entry = ConnectionEntry {
            table: Arc::clone(&self.open),
            number: self.open.lock().add(address, end),
            address,
        };
        peer.set_entry(entry.clone());

        let open = OpenConnection {
            entry,
            peer: peer.clone(),
            is_silent: AtomicBool::new(true),
            _gauge: OpenGauge::connection(self.port),
            _permit: permit,
        };
        Some((open, displaced))
    }
}

impl OpenConnection {
    /// Records that the client has sent a request, so that the connection is no longer silent. Has no effect if the
    /// client still has to log in.
    pub fn on_request(&self) {
        if self.is_silent.load(Ordering::Relaxed) && !self.peer.is_pending() {
            self.is_silent.store(false, Ordering::Relaxed);
            self.entry.table.lock().remove_silent(self.entry.number);
        }
    }

    /// Records that the connection has begun its TLS handshake.
    pub(crate) fn on_handshake(&self) {
        self.entry.table.lock().on_handshake(self.entry.number);
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.entry.close();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::net::IpAddr;

    use quorate_auth::{Principal, Tenant};
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn peer(address: IpAddr) -> Peer {
        Peer::new((address, 1).into(), address, false)
    }

    /// Opens connections that need a login to a port with 16 places, calls `step` for each, and lists those that stay.
    async fn staying(count: usize, step: impl Fn(usize, &OpenConnection)) -> Vec<usize> {
        let quota = ConnectionQuota::new("test", 16);
        let address = IpAddr::from([10, 0, 0, 1]);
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

    /// Logs in on new connections until one is refused. Returns the others.
    async fn fill_share(
        quota: &ConnectionQuota,
        tenant: &Tenant,
        others: &mut Vec<(OpenConnection, Displaced)>,
    ) -> Vec<(OpenConnection, Displaced)> {
        let address = IpAddr::from([10, 0, 0, 1]);
        let mut connections = Vec::new();
        loop {
            let peer = Peer::new((address, 1).into(), address, true);
            match quota.admit(&peer).await {
                Some((open, displaced)) if peer.admit_as(tenant) => {
                    open.on_request();
                    connections.push((open, displaced));
                }
                _ => return connections,
            }
            others.retain_mut(|(_, displaced)| displaced.try_recv() == Err(TryRecvError::Empty));
        }
    }

    #[tokio::test]
    async fn the_principal_with_the_most_connections_gives_way() {
        let quota = ConnectionQuota::new("test", 32);
        let [eve, bob] =
            ["eve", "bob"].map(|name| Tenant::Principal(Principal::new(name).unwrap()));

        let mut of_eve = fill_share(&quota, &eve, &mut Vec::new()).await;
        assert_eq!(of_eve.len(), 23);

        let mut of_bob = fill_share(&quota, &bob, &mut of_eve).await;
        assert_eq!((of_eve.len(), of_bob.len()), (15, 14));
        assert!(fill_share(&quota, &eve, &mut of_bob).await.is_empty());

        let of_admins = fill_share(&quota, &Tenant::Privileged, &mut of_bob).await;
        assert_eq!(of_admins.len(), 3);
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

    /// Admits a new connection, and closes `old` as soon as it is displaced.
    async fn admit_instead(
        quota: &Arc<ConnectionQuota>,
        address: IpAddr,
        old: (OpenConnection, Displaced),
    ) -> (OpenConnection, Displaced) {
        let (open, displaced) = old;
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
