//! Associates a client's connections and streams with its login. The connections count toward the client's share of the
//! node's connection limit (SEC-32), and are closed when the login expires or is revoked (SEC-33).

use std::time::Duration;

use quorate_auth::{LoginMethod, Mode, Tenant};
use quorate_macros::boxed;
use quorate_net::{LoginWatch, Peer, aligned_interval};
use quorate_types::{ErrorCode, RequestError};

use crate::caller::Caller;
use crate::gateway::Gateway;
use crate::security::audit::DEFERRED_INTERVAL;

/// The interval at which a node checks for logins that are no longer valid.
const SWEEP_INTERVAL: Duration = Duration::from_millis(200);

/// A connection, as one caller uses it.
#[derive(Clone, Copy)]
pub struct CallerConnection<'a> {
    caller: &'a Caller,
    peer: &'a Peer,
}

impl Caller {
    /// The connection on which the caller's request arrived.
    pub fn on_connection<'a>(&'a self, peer: &'a Peer) -> CallerConnection<'a> {
        CallerConnection { caller: self, peer }
    }
}

impl CallerConnection<'_> {
    /// Assigns the connection to the caller, so that it counts toward the caller's share of the connection limit and is
    /// closed when the login ends. Returns the tenant that the caller's requests are charged to.
    ///
    /// Returns `None` if the caller is not admitted or has no permissions. Such a caller keeps the limits of an
    /// unauthenticated client, and does not take over a connection from another caller.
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
            // If nobody else has logged in on the connection, it is still closed when this login ends.
            if peer.is_pending() {
                peer.end_with(logins, &caller.login);
            }
            return Ok(None);
        }

        let tenant = caller.tenant();
        // A connection from another node carries the requests of many clients, so it belongs to none of them.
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

    /// Calls [`Self::claim`] for a new request, and records the caller in this node's list of recent clients (SEC-4).
    ///
    /// # Errors
    /// As for [`Self::claim`].
    pub fn arrive(self) -> Result<Option<Tenant>, RequestError> {
        if !self.peer.is_internal {
            let gateway = &self.caller.gateway;
            let security = gateway.security_settings();
            let audit = &gateway.access().audit;
            audit.record_client(&security, self.caller.login());
        }
        self.claim()
    }

    /// Like [`Self::arrive`], for a call whose limits are fixed when it starts. If an authenticated caller seems to have
    /// no permissions, this first confirms with the quorum that none has just been granted (SEC-18).
    ///
    /// # Errors
    /// As for [`Self::claim`].
    pub async fn arrive_confirmed(self) -> Result<Option<Tenant>, RequestError> {
        let tenant = self.arrive()?;
        if tenant.is_some() || self.caller.login().method == LoginMethod::None {
            return Ok(tenant);
        }

        let _unconfirmed = self.caller.gateway.confirm_permissions(None).await;
        self.claim()
    }

    /// The same caller, except that `tenant` is charged for its use of shared limits (SEC-25). Returns `None` unless
    /// the connection is on the internal port, because a client must not choose who is charged.
    pub fn charged_to(self, tenant: Tenant) -> Option<Caller> {
        if !self.peer.is_internal {
            return None;
        }

        let mut caller = self.caller.clone();
        caller.charged_to = Some(tenant);
        Some(caller)
    }

    /// Watches the caller's login for a stream. If the stream outlives the login, the whole connection is closed.
    pub fn watch_login(self) -> LoginWatch {
        let logins = &self.caller.gateway.access().open_logins;
        self.peer.watch_login(logins, &self.caller.login)
    }
}

/// Closes the connections and streams whose logins are no longer valid, and writes the deferred lines of the audit log.
/// Runs until it is dropped.
#[boxed]
pub async fn sweep_logins(gateway: Gateway) {
    let mut sweeps = aligned_interval(SWEEP_INTERVAL);
    let mut audit_ticks = aligned_interval(DEFERRED_INTERVAL);
    let access = gateway.access();
    loop {
        tokio::select! {
            _ = sweeps.tick() => access.open_logins.sweep(|| gateway.security(), gateway.time()),
            _ = audit_ticks.tick() => access.audit.log_deferred(),
        }
    }
}
