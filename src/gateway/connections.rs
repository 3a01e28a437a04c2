//! Ties a client's connections and streams to its login: they count toward its share (SEC-32), and end with it (SEC-33).

use std::time::Duration;

use quorate_auth::{LoginMethod, Mode, Tenant};
use quorate_macros::boxed;
use quorate_net::{LoginWatch, Peer, aligned_interval};
use quorate_types::{ErrorCode, RequestError};

use crate::caller::Caller;
use crate::gateway::Gateway;

/// How often a node checks for logins that have ended.
const SWEEP_INTERVAL: Duration = Duration::from_millis(200);

/// A connection, as one caller uses it.
#[derive(Clone, Copy)]
pub struct CallerConnection<'a> {
    caller: &'a Caller,
    peer: &'a Peer,
}

impl Caller {
    /// The connection on which the caller's request has arrived.
    pub fn on<'a>(&'a self, peer: &'a Peer) -> CallerConnection<'a> {
        CallerConnection { caller: self, peer }
    }
}

impl CallerConnection<'_> {
    /// Makes the connection the caller's: it counts toward the caller's share, and ends with the caller's login. Returns the
    /// tenant that the caller's requests are charged to.
    ///
    /// Returns `None` for a caller that has no permission at all, or that is not served. Such a caller keeps the limits of a
    /// client that has not logged in, and does not take a connection over from another caller.
    ///
    /// # Errors
    /// `THROTTLING_QUOTA_EXCEEDED` if the caller has used up its share of the connections.
    pub fn claim(self) -> Result<Option<Tenant>, RequestError> {
        let Self { caller, peer } = self;
        let (security, mode) = caller.gateway.security();
        if caller.decide(&security, mode, None).is_err() {
            return Ok(None);
        }

        let logins = &caller.gateway.access().open_logins;
        if mode == Mode::On && !security.has_rights(caller.login()) {
            if peer.is_pending() {
                peer.end_with(logins, &caller.login);
            }
            return Ok(None);
        }

        let tenant = caller.tenant();
        // A node's connection carries the requests of many clients.
        if peer.is_internal {
            return Ok(Some(tenant));
        }

        if !peer.admit_as(&tenant) {
            let message = format!(
                "{} has too many connections to node {}; close some, or raise `max-connections`",
                caller.login().principal,
                caller.gateway.me()
            );
            let audit = &caller.gateway.access().audit;
            audit.note_refusal(&security, caller.login(), &message);
            return Err(RequestError::new(
                ErrorCode::ThrottlingQuotaExceeded,
                message,
            ));
        }
        peer.end_with(logins, &caller.login);
        Ok(Some(tenant))
    }

    /// [`Self::claim`] for a request. It also notes the caller among the clients that this node has seen (SEC-4).
    ///
    /// # Errors
    /// As for [`Self::claim`].
    pub fn arrive(self) -> Result<Option<Tenant>, RequestError> {
        if !self.peer.is_internal {
            let gateway = &self.caller.gateway;
            let (security, _) = gateway.security();
            let audit = &gateway.access().audit;
            audit.note_client(&security, self.caller.login());
        }
        self.claim()
    }

    /// [`Self::arrive`] for a call that keeps its limits for as long as it lasts. Before it limits a caller with a login, it
    /// confirms that no permission has just been granted (SEC-18).
    ///
    /// # Errors
    /// As for [`Self::claim`].
    pub async fn arrive_confirmed(self) -> Result<Option<Tenant>, RequestError> {
        let tenant = self.arrive()?;
        if tenant.is_some() || self.caller.login().method == LoginMethod::None {
            return Ok(tenant);
        }

        let _unconfirmed = self.caller.gateway.confirm_rights(None).await;
        self.claim()
    }

    /// The same caller, but `tenant` is charged for its use of the shared limits (SEC-25). Returns `None` unless the connection
    /// is on the port for nodes, because a client must not choose who is charged.
    pub fn charged_to(self, tenant: Tenant) -> Option<Caller> {
        if !self.peer.is_internal {
            return None;
        }

        let mut caller = self.caller.clone();
        caller.charged_to = Some(tenant);
        Some(caller)
    }

    /// Watches the caller's login for a stream. The stream must end when the login does, or else the connection is closed.
    pub fn watch_login(self) -> LoginWatch {
        let logins = &self.caller.gateway.access().open_logins;
        self.peer.watch_login(logins, &self.caller.login)
    }
}

/// Ends the connections and streams of logins that have ended. Runs until it is dropped.
#[boxed]
pub async fn sweep_logins(gateway: Gateway) {
    let mut ticks = aligned_interval(SWEEP_INTERVAL);
    loop {
        ticks.tick().await;
        let logins = &gateway.access().open_logins;
        logins.sweep(|| gateway.security(), gateway.time());
    }
}
