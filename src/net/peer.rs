//! The other end of an accepted connection.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use quorate_auth::{CertificateRole, Login, Secret, Tenant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::open_connections::ConnectionEntry;
use crate::open_logins::{LoginWatch, OpenLogins};
use crate::tls::Certificate;

/// Calls of unknown callers that each connection may always have in progress.
const UNIDENTIFIED_CALLS: usize = 4;

/// What a connection shows of its caller. Requests of HTTP ports have it in their extensions. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The caller's address.
    pub address: SocketAddr,
    /// The address that it has called.
    pub local: IpAddr,
    /// Whether it has called the port for nodes.
    pub is_internal: bool,
    /// Whether it uses TLS.
    pub is_encrypted: bool,
    /// Its verified certificate, and what that makes it in this cluster.
    pub certificate: Option<(Arc<Certificate>, CertificateRole)>,
    state: Arc<LoginState>,
}

#[derive(Debug)]
struct LoginState {
    is_pending: AtomicBool,
    reader: AtomicWaker,
    last: Mutex<Option<(Secret, Login)>>,
    entry: OnceLock<ConnectionEntry>,
    /// The tenant whose share of the connections this one counts toward.
    tenant: Mutex<Option<Tenant>>,
    /// The login with which the connection ends.
    watch: Mutex<Option<LoginWatch>>,
    unidentified_calls: Arc<Semaphore>,
}

impl Peer {
    /// A caller without TLS. If it `needs_login`, its connection has limits until [`Self::admit_as`] (SEC-20).
    pub fn new(address: SocketAddr, local: IpAddr, needs_login: bool) -> Self {
        let state = LoginState {
            is_pending: needs_login.into(),
            reader: AtomicWaker::new(),
            last: Mutex::default(),
            entry: OnceLock::new(),
            tenant: Mutex::default(),
            watch: Mutex::default(),
            unidentified_calls: Arc::new(Semaphore::new(UNIDENTIFIED_CALLS)),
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

    pub(crate) fn set_entry(&self, entry: ConnectionEntry) {
        self.state.entry.get_or_init(|| entry);
    }

    /// Counts the connection toward a tenant's share (SEC-31), and lifts the limits of a connection without a login.
    /// Returns `false`, and changes nothing, if the tenant has used up its share.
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

    /// Makes the connection end with this login, instead of the one that was set before (SEC-33).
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

    /// Takes a permit for a call whose caller is not known yet: one of the connection's own four, or else one of `shared`.
    /// So others can use up `shared` without keeping a new client from logging in. Returns `None` if there is neither.
    pub fn begin_unidentified_call(&self, shared: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
        [&self.state.unidentified_calls, shared]
            .into_iter()
            .find_map(|permits| Arc::clone(permits).try_acquire_owned().ok())
    }

    /// Lifts the limits of a connection without a login.
    pub(crate) fn admit(&self) {
        if self.is_pending() {
            self.state.is_pending.store(false, Ordering::Release);
            self.state.reader.wake();
        }
    }

    /// Whether the connection still has the limits of one without a login.
    pub fn is_pending(&self) -> bool {
        self.state.is_pending.load(Ordering::Acquire)
    }

    pub(crate) fn wake_on_admission(&self, reader: &Waker) {
        self.state.reader.register(reader);
    }

    /// Remembers the login that a header stands for, so that the next call need not check a password or a signature.
    pub fn remember(&self, header: Secret, login: Login) {
        *self.state.last.lock() = Some((header, login));
    }

    /// The login of the last call, if it had the same header. It may have ended since.
    pub fn remembered(&self, header: &Secret) -> Option<Login> {
        let last = self.state.last.lock();
        let same = last.as_ref().filter(|(known, _)| known == header);
        same.map(|(_, login)| login.clone())
    }
}
