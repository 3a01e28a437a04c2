//! Admission control (load shedding) of a port, which gRPC and the HTTP API share. It limits the requests in progress, the long-lived
//! streams, and the bytes of requests that are being received. A request is in progress until its
//! response has been handed to the connection.
//!
//! A call is admitted after it has been authenticated, and each tenant (principal) gets a share of every limit
//! (SEC-31). Callers without any permission have a small limit of their own instead (SEC-32).
//!
//! When a limit is reached, requests are rejected immediately with a typed error, so that no queue grows without bound.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::HeaderMap;
use http::header::AUTHORIZATION;
use quorate_auth::Tenant;
use quorate_config::{NodeSettings, OTHER_REQUEST_BYTES};
use quorate_macros::boxed;
use quorate_net::{Peer, SharedLimit, SharedPermit};
use quorate_types::{ErrorCode, RequestError};
use quorate_wire::{FORWARDED, FORWARDED_LOGIN, FORWARDED_TENANT, NO_FORWARD};
use tokio::sync::Semaphore;

use crate::caller::Caller;
use crate::gateway::Gateway;
use crate::security::clients::tracking::Clients;
use crate::security::logins::Logins;

/// Maximum number of calls in progress from callers without any permission.
const MAX_UNAUTHORIZED_CALLS: usize = 64;
/// Maximum number of calls that are waiting to be authenticated, in addition to a few for each connection.
pub const MAX_UNIDENTIFIED_CALLS: usize = 1_024;
/// How long received bytes may wait for memory.
pub const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);
/// The header in which a client may send its client ID, for quotas and the audit log.
const CLIENT_ID: &str = "client-id";
/// Client IDs are truncated to this many bytes.
const MAX_CLIENT_ID: usize = 255;

/// The limit toward which a request counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// `max-requests`, from its headers to the end of its response.
    Single,
    /// `max-streams`, because it is long-lived.
    Stream,
}

/// The error for a request that was rejected by a limit. Clients retry it later.
pub fn overloaded(what: &str, why: &str) -> RequestError {
    let message = format!("{what}; try again later ({why})");
    RequestError::new(ErrorCode::ThrottlingQuotaExceeded, message)
}

/// The current usage of a port's limits.
pub struct Admission {
    requests: SharedLimit,
    streams: SharedLimit,
    request_bytes: SharedLimit,
    other_bytes: SharedLimit,
    unauthorized: SharedLimit,
    unidentified: Arc<Semaphore>,
    receive_timeout: Duration,
    port: &'static str,
}

impl Admission {
    /// Creates the limits of a port. `port` is its name in metrics.
    pub fn new(port: &'static str, settings: &NodeSettings) -> Self {
        Self {
            requests: SharedLimit::new(settings.max_requests),
            streams: SharedLimit::new(settings.max_streams),
            request_bytes: SharedLimit::new(settings.request_bytes),
            other_bytes: SharedLimit::new(OTHER_REQUEST_BYTES),
            unauthorized: SharedLimit::new(MAX_UNAUTHORIZED_CALLS),
            unidentified: Arc::new(Semaphore::new(MAX_UNIDENTIFIED_CALLS)),
            receive_timeout: settings.receive_timeout,
            port,
        }
    }

    /// The port's name in metrics.
    pub fn port(&self) -> &'static str {
        self.port
    }

    /// Authenticates a request by its connection and its headers. Returns the caller, and the tenant whose share of the
    /// limits the request uses. A caller without any permission has none. The request is counted in [`Caller::usage`].
    ///
    /// # Errors
    /// The login's error; `THROTTLING_QUOTA_EXCEEDED` if too many logins are waiting.
    #[boxed]
    pub async fn identify(
        &self,
        gateway: &Gateway,
        peer: &Peer,
        headers: &HeaderMap,
    ) -> Result<(Caller, Option<Tenant>), RequestError> {
        self.limit_login(peer, log_in(gateway, peer, headers))
            .await?
    }

    /// Runs a login. It usually completes immediately. If it has to wait, for a password check or for the
    /// quorum, it needs a permit.
    async fn limit_login<F: Future>(
        &self,
        peer: &Peer,
        login: F,
    ) -> Result<F::Output, RequestError> {
        let mut login = pin!(login);
        if let Poll::Ready(outcome) = futures::poll!(&mut login) {
            return Ok(outcome);
        }

        let Some(_permit) = peer.begin_unidentified_call(&self.unidentified) else {
            self.count_shed_request("logins");
            let why = "too many calls are waiting for their authentication";
            return Err(overloaded("the call was not authenticated", why));
        };
        Ok(login.await)
    }

    /// Acquires the permit for a request, which must be held until the response has been sent. `tenant` is `None` for a
    /// caller without any permission.
    ///
    /// # Errors
    /// `THROTTLING_QUOTA_EXCEEDED` if the limit or the tenant's share is used up.
    pub fn permit(
        &self,
        tenant: Option<&Tenant>,
        kind: RequestKind,
    ) -> Result<SharedPermit, RequestError> {
        match tenant {
            Some(tenant) => self.acquire_permit(tenant, kind),
            None => self.acquire_unauthorized_permit(),
        }
    }

    /// The memory for produce requests that are being received or decoded.
    pub fn request_bytes(&self) -> &SharedLimit {
        &self.request_bytes
    }

    /// The memory for all other requests, which is separate so that producers cannot block them.
    pub fn other_bytes(&self) -> &SharedLimit {
        &self.other_bytes
    }

    /// How long a message may take from its first byte to its last.
    pub fn receive_timeout(&self) -> Duration {
        self.receive_timeout
    }

    fn count_shed_request(&self, limit: &'static str) {
        metrics::counter!("quorate_requests_shed_total", "port" => self.port, "limit" => limit)
            .increment(1);
    }

    fn acquire_permit(
        &self,
        tenant: &Tenant,
        kind: RequestKind,
    ) -> Result<SharedPermit, RequestError> {
        let (permits, name, what) = match kind {
            RequestKind::Stream => (&self.streams, "streams", "too many streams"),
            RequestKind::Single => (&self.requests, "requests", "too many requests in progress"),
        };

        permits.try_acquire(tenant, 1).ok_or_else(|| {
            self.count_shed_request(name);
            let limit = permits.capacity();
            let why = match tenant {
                Tenant::Privileged => format!("the limit is {limit}"),
                Tenant::Principal(name) => {
                    format!("{name} has used up its share of the limit of {limit}")
                }
            };
            overloaded(what, &why)
        })
    }

    fn acquire_unauthorized_permit(&self) -> Result<SharedPermit, RequestError> {
        // These callers cannot be told apart, so they have no shares, and any one of them may use the whole limit.
        let permit = self.unauthorized.try_acquire(&Tenant::Privileged, 1);
        permit.ok_or_else(|| {
            self.count_shed_request("unauthenticated");
            overloaded(
                "too many unauthenticated calls",
                "authenticate with --tls-dir, as a user who has a permission",
            )
        })
    }
}

async fn log_in(
    gateway: &Gateway,
    peer: &Peer,
    headers: &HeaderMap,
) -> Result<(Caller, Option<Tenant>), RequestError> {
    let header = |name: &str| headers.get(name).map(http::HeaderValue::as_bytes);
    let logins = Logins::new(gateway, peer);
    let is_forwarded = peer.is_internal && header(FORWARDED).is_some();

    let login = match header(FORWARDED_LOGIN) {
        Some(forwarded_login) if peer.is_internal => {
            quorate_wire::parse_forwarded_login(forwarded_login)?
        }
        Some(_) => {
            return Err(logins.refuse(
                None,
                "only nodes may send the header `quorate-forwarded-bin`",
            ));
        }
        None => {
            let mut login = logins
                .by_header(peer, header(AUTHORIZATION.as_str()))
                .await?;
            if let Some(name) = header(CLIENT_ID) {
                login.client_id =
                    String::from_utf8_lossy(&name[..name.len().min(MAX_CLIENT_ID)]).into();
            }
            login
        }
    };

    let mut caller = gateway.caller(login);
    if !is_forwarded && header(NO_FORWARD).is_none() {
        caller = caller.forwarding();
    }
    if let Some(tenant) = header(FORWARDED_TENANT) {
        let charged_caller = caller
            .on_connection(peer)
            .charged_to(quorate_wire::parse_forwarded_tenant(tenant)?);
        let why = "only nodes may send the header `quorate-tenant-bin`";
        caller = charged_caller.ok_or_else(|| logins.refuse(None, why))?;
    }

    caller.check_login().await?;
    caller.usage = Clients::new(gateway).track_request(peer, caller.login(), headers);
    // Count the connection toward the caller's share of connections.
    let arrival = caller.on_connection(peer).arrive_confirmed().await;
    let tenant = arrival.inspect_err(|_| caller.usage.count_error())?;
    Ok((caller, tenant))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use quorate_auth::Principal;

    use super::*;

    fn admission(calls: usize) -> Admission {
        Admission {
            requests: SharedLimit::new(calls),
            streams: SharedLimit::new(calls),
            request_bytes: SharedLimit::new(1),
            other_bytes: SharedLimit::new(1),
            unauthorized: SharedLimit::new(MAX_UNAUTHORIZED_CALLS),
            unidentified: Arc::new(Semaphore::new(MAX_UNIDENTIFIED_CALLS)),
            receive_timeout: Duration::ZERO,
            port: "test",
        }
    }

    #[test]
    fn each_tenant_gets_its_share_and_strangers_get_none() {
        let admission = admission(32);
        let tenant = |name| Some(Tenant::Principal(Principal::new(name).unwrap()));
        let mut held = Vec::new();

        for kind in [RequestKind::Single, RequestKind::Stream] {
            for (tenant, expected) in [(tenant("eve"), 23), (tenant("bob"), 6)]
                .into_iter()
                .chain([
                    (None, MAX_UNAUTHORIZED_CALLS),
                    (Some(Tenant::Privileged), 3),
                ])
            {
                let admit = || admission.permit(tenant.as_ref(), kind).ok();
                let calls: Vec<_> = std::iter::from_fn(admit).collect();
                assert_eq!(calls.len(), expected, "{kind:?} of {tenant:?}");
                held.push(calls);
            }
            held.clear();
        }
    }

    #[tokio::test]
    async fn logins_that_wait_keep_no_other_connection_out() {
        let admission = admission(1);
        let connect = || Peer::new(([10, 0, 0, 1], 1).into(), [10, 0, 0, 2].into(), true);
        let flooding = connect();
        let newcomer = connect();
        let log_in = |peer| Box::pin(admission.limit_login(peer, std::future::pending::<()>()));

        let mut waiting = Vec::new();
        loop {
            let mut login = log_in(&flooding);
            if (&mut login).now_or_never().is_some() {
                break;
            }
            waiting.push(login);
        }

        assert_eq!(waiting.len(), MAX_UNIDENTIFIED_CALLS + 4);
        assert!(log_in(&newcomer).now_or_never().is_none(), "it may wait");
        assert!(admission.limit_login(&flooding, async {}).await.is_ok());
    }
}
