//! The remote end of an accepted connection, and its login state.
//!
//! While security is on, a new peer is *pending* until it logs in: it may send only a limited number of bytes, and its
//! connection may be closed to make room for another. *Admitting* the peer lifts these restrictions.

use std::any::Any;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use quorate_auth::{CertificateRole, Login, Secret, Tenant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::open_connections::ConnectionEntry;
use crate::open_logins::{LoginWatch, OpenLogins};
use crate::tls::Certificate;

/// The number of concurrent calls that each connection may always make before its caller is identified.
const UNIDENTIFIED_CALLS: usize = 4;

/// The remote end of a connection. Each HTTP request has it as an extension. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The remote address.
    pub address: SocketAddr,
    /// The local address to which the peer connected.
    pub local: IpAddr,
    /// Whether the peer connected to the internal port.
    pub is_internal: bool,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The peer's verified certificate, and the role that it grants in this cluster.
    pub certificate: Option<(Arc<Certificate>, CertificateRole)>,
    state: Arc<LoginState>,
}

#[derive(Debug)]
struct LoginState {
    is_pending: AtomicBool,
    is_unresponsive: AtomicBool,
    reader: AtomicWaker,
    /// The `authorization` header of the last call, and the login that it resulted in.
    last_login: Mutex<Option<(Secret, Login)>>,
    entry: OnceLock<ConnectionEntry>,
    /// The account, usually the peer's principal, to which this connection is charged.
    tenant: Mutex<Option<Tenant>>,
    /// Closes the connection when its login ends.
    watch: Mutex<Option<LoginWatch>>,
    unidentified_calls: Arc<Semaphore>,
    attachment: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl Peer {
    /// Creates a peer without TLS. If it `needs_login`, its connection is restricted until [`Self::admit_as`] (SEC-20).
    pub fn new(address: SocketAddr, local: IpAddr, needs_login: bool) -> Self {
        let state = LoginState {
            is_pending: needs_login.into(),
            is_unresponsive: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            last_login: Mutex::default(),
            entry: OnceLock::new(),
            tenant: Mutex::default(),
            watch: Mutex::default(),
            unidentified_calls: Arc::new(Semaphore::new(UNIDENTIFIED_CALLS)),
            attachment: OnceLock::new(),
        };
        Self {
            address: SocketAddr::new(address.ip().to_canonical(), address.port()),
            local: local.to_canonical(),
            is_internal: false,
            is_encrypted: false,
            certificate: None,
            state: Arc::new(state),
        }
    }

    /// State of a higher layer that is created on first use, and dropped with the connection and its last request.
    ///
    /// # Panics
    /// If an earlier call has asked for another type.
    pub fn attachment<T: Any + Default + Send + Sync>(&self) -> &T {
        let slot = &self.state.attachment;
        let attachment = slot.get_or_init(|| Box::new(T::default()));
        attachment
            .downcast_ref()
            .expect("a connection has one type of attachment")
    }

    pub(crate) fn set_entry(&self, entry: ConnectionEntry) {
        self.state.entry.get_or_init(|| entry);
    }

    /// Charges the connection to a tenant (SEC-31), and lifts the restrictions that apply before a login. Returns
    /// `false`, and changes nothing, if the tenant has used up its share of the port's connections.
    pub fn admit_as(&self, tenant: &Tenant) -> bool {
        let mut current = self.state.tenant.lock();
        if current.as_ref() == Some(tenant) {
            return true;
        }

        let entry = self.state.entry.get();
        if entry.is_some_and(|entry| !entry.charge_to(tenant)) {
            return false;
        }

        *current = Some(tenant.clone());
        self.admit();
        true
    }

    /// Closes the connection when this login ends. Replaces any login that was set before (SEC-33).
    pub fn end_with(&self, logins: &OpenLogins, login: &Arc<Login>) {
        let mut watch = self.state.watch.lock();
        if watch.as_ref().is_none_or(|watch| watch.login() != login) {
            *watch = Some(self.watch_login(logins, login));
        }
    }

    /// Watches the login of a stream on this connection. If the login ends and the watch is not dropped within a second,
    /// the connection is closed (SEC-33).
    pub fn watch_login(&self, logins: &OpenLogins, login: &Arc<Login>) -> LoginWatch {
        logins.watch(login, self.state.entry.get().cloned())
    }

    /// Keeps the connection open for at least `duration`, because a worker's locks depend on it (Q16). It is then not
    /// closed to make room, for unanswered pings or for an expired login, but still if its login is revoked.
    pub fn protect_for(&self, duration: Duration) {
        if let Some(entry) = self.state.entry.get() {
            entry.protect_until(Instant::now() + duration);
        }
    }

    /// Whether the time of a call to [`Self::protect_for`] is still running.
    pub fn is_protected(&self) -> bool {
        let entry = self.state.entry.get();
        entry.is_some_and(ConnectionEntry::is_protected)
    }

    /// Whether the peer has stopped answering pings, so that its connection is open only because it is protected.
    pub fn is_unresponsive(&self) -> bool {
        self.state.is_unresponsive.load(Ordering::Relaxed)
    }

    pub(crate) fn set_unresponsive(&self, is_unresponsive: bool) {
        let flag = &self.state.is_unresponsive;
        flag.store(is_unresponsive, Ordering::Relaxed);
    }

    /// Takes a permit for a call whose caller has not been identified yet. It is one of the connection's own four
    /// permits, or else one from `shared`. A new client can therefore log in even if other clients have used up
    /// `shared`. Returns `None` if no permit is available.
    pub fn begin_unidentified_call(&self, shared: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
        [&self.state.unidentified_calls, shared]
            .into_iter()
            .find_map(|permits| Arc::clone(permits).try_acquire_owned().ok())
    }

    /// Lifts the restrictions that apply before a login.
    pub(crate) fn admit(&self) {
        if self.is_pending() {
            self.state.is_pending.store(false, Ordering::Release);
            self.state.reader.wake();
        }
    }

    /// Whether the connection is still restricted because the peer has not logged in.
    pub fn is_pending(&self) -> bool {
        self.state.is_pending.load(Ordering::Acquire)
    }

    pub(crate) fn wake_on_admission(&self, reader: &Waker) {
        self.state.reader.register(reader);
    }

    /// Caches the login for an `authorization` header, so that the next call need not check a password or a signature.
    pub fn remember(&self, header: Secret, login: Login) {
        *self.state.last_login.lock() = Some((header, login));
    }

    /// The cached login, if it is for the same header. The login may have ended since it was cached.
    pub fn cached_login(&self, header: &Secret) -> Option<Login> {
        let last = self.state.last_login.lock();
        let (last_header, login) = last.as_ref()?;
        (last_header == header).then(|| login.clone())
    }
}
