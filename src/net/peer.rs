//! The other end of an accepted connection.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use quorate_auth::{CertificateRole, Login, Secret};

use crate::tls::Certificate;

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

#[derive(Debug, Default)]
struct LoginState {
    is_pending: AtomicBool,
    reader: AtomicWaker,
    last: Mutex<Option<(Secret, Login)>>,
}

impl Peer {
    /// A caller without TLS. If it `needs_login`, its connection has limits until [`Self::admit`] (SEC-20).
    pub fn new(address: SocketAddr, local: IpAddr, needs_login: bool) -> Self {
        let state = LoginState {
            is_pending: needs_login.into(),
            ..LoginState::default()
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

    /// Lifts the limits of a connection without a login.
    pub fn admit(&self) {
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
