//! Authorization: the only place that decides what a caller may do (SEC-22).
//!
//! Most clients treat a denial as final, so the node first confirms with the quorum that its image is current (SEC-18).

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_auth::{Denial, Login, LoginMethod, Mode, Operation, Resource, Security, Tenant};
use quorate_macros::boxed;
use quorate_types::{ErrorCode, RequestError};
use tokio::time::{Instant, sleep_until};

use crate::caller::Caller;
use crate::gateway::{Confirmation, Gateway};

impl Gateway {
    /// The security settings in this node's image, and the effective security mode.
    pub fn security(&self) -> (Arc<Security>, Mode) {
        let image = self.image();
        let mode = match image.cluster_id() {
            Some(_) => image.security().policy.mode,
            None => self.config().tls.mode(),
        };
        (Arc::clone(image.security()), mode)
    }

    /// The security settings in this node's image.
    pub fn security_settings(&self) -> Arc<Security> {
        let (settings, _) = self.security();
        settings
    }

    /// The effective security mode.
    pub fn security_mode(&self) -> Mode {
        let (_, mode) = self.security();
        mode
    }

    /// Waits until this node's image includes every change that was committed before `since`, which defaults to now.
    /// Concurrent callers share one confirmation, and confirmations are rate-limited.
    ///
    /// # Errors
    /// `LEADER_NOT_AVAILABLE`, which clients retry, if the quorum does not respond.
    pub(crate) fn confirm_permissions(
        &self,
        since: Option<Instant>,
    ) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let since = since.unwrap_or_else(Instant::now);
            let mut last = self.access().last_confirmation.lock().await;

            if last.is_none_or(|last| last.started_at <= since) {
                let interval = self.config().confirm_interval;
                sleep_until(last.map_or(since, |last| last.started_at + interval)).await;
                let started_at = Instant::now();
                let succeeded = self.fresh_image().await.is_some();
                *last = Some(Confirmation {
                    started_at,
                    succeeded,
                });
            }
            if last.is_some_and(|last| last.succeeded) {
                return Ok(());
            }

            let me = self.me();
            let why = format!(
                "node {me} cannot verify users and permissions because the metadata quorum is not responding; \
                 try again"
            );
            Err(RequestError::new(ErrorCode::LeaderNotAvailable, why))
        })
    }
}

fn is_anonymous_without_permissions(login: &Login, security: &Security) -> bool {
    login.method == LoginMethod::None && !security.has_rights(login)
}

impl Caller {
    /// Decides whether the cluster would admit the caller in `mode`. If `permission` is set, the caller must also have it.
    pub(crate) fn decide(
        &self,
        security: &Security,
        mode: Mode,
        permission: Option<(Operation, Resource<'_>)>,
    ) -> Result<(), Denial> {
        security.admit(mode, self.login(), || self.gateway.time())?;
        match permission {
            Some((operation, resource)) if mode == Mode::On => {
                security.authorize(self.login(), operation, resource)
            }
            _ => Ok(()),
        }
    }

    /// Whether this node's image allows the caller an operation. Use it to filter lists: a denial is neither confirmed
    /// with the quorum nor logged.
    pub fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        let (security, mode) = self.gateway.security();
        self.decide(&security, mode, Some((operation, resource)))
            .is_ok()
    }

    /// Whether the caller may do everything that ACLs can allow.
    pub fn may_do_everything(&self) -> bool {
        let (security, mode) = self.gateway.security();
        self.decide(&security, mode, None).is_ok()
            && (mode != Mode::On || security.is_super(self.login()))
    }

    /// Whether the caller has any permission at all. If not, no expensive work may be done for it (SEC-34).
    pub fn has_permissions(&self) -> bool {
        let (security, mode) = self.gateway.security();
        mode != Mode::On || security.has_rights(self.login())
    }

    /// The account that the caller's use of shared limits is charged to (SEC-31).
    pub fn tenant(&self) -> Tenant {
        if let Some(tenant) = &self.charged_to {
            return tenant.clone();
        }

        let (security, mode) = self.gateway.security();
        if mode != Mode::On || security.is_super(self.login()) {
            return Tenant::Privileged;
        }
        Tenant::Principal(self.login().principal.clone())
    }

    /// Checks a permission against this node's image, which may be stale. In the security mode `trial`, the request is
    /// allowed, but it is recorded in the audit log if the mode `on` would deny it.
    ///
    /// # Errors
    /// As for [`Self::authorize`], except that denials are not confirmed with the quorum.
    pub fn check(&self, operation: Operation, resource: Resource<'_>) -> Result<(), RequestError> {
        let (security, mode) = self.gateway.security();
        let permission = Some((operation, resource));
        let explain = |denial: Denial| denial.explain(self.login(), operation, resource);
        self.decide(&security, mode, permission).map_err(explain)?;

        if mode == Mode::Trial
            && let Err(denial) = self.decide(&security, Mode::On, permission)
        {
            let audit = &self.gateway.access().audit;
            audit.record_trial(
                &security,
                self.login(),
                operation,
                resource,
                explain(denial).message,
            );
        }
        Ok(())
    }

    /// Checks that the caller may perform an operation on a resource.
    ///
    /// # Errors
    /// `TOPIC_`, `GROUP_` or `CLUSTER_AUTHORIZATION_FAILED`; `SASL_AUTHENTICATION_FAILED` if the login is no longer
    /// valid or the connection is not admitted; `LEADER_NOT_AVAILABLE` if the quorum cannot confirm the denial.
    pub async fn authorize(
        &self,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Result<(), RequestError> {
        self.confirm_refusal(|| self.check(operation, resource))
            .await
    }

    /// Runs an access check. If it denies the caller, repeats it on an image that the quorum has confirmed. If the caller
    /// is denied again, writes that denial to the audit log.
    pub(crate) async fn confirm_refusal<T>(
        &self,
        check: impl Fn() -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        match check() {
            Err(error) if error.code.is_access_refused() => {}
            other => return other,
        }

        self.gateway.confirm_permissions(self.request_time).await?;
        check().inspect_err(|error| self.note_refusal(error))
    }

    /// Writes an error to the audit log if it is an authentication or authorization failure (SEC-28).
    pub fn note_refusal(&self, error: &RequestError) {
        if error.code.is_access_refused() {
            let security = self.gateway.security_settings();
            self.gateway
                .access()
                .audit
                .note_refusal(&security, self.login(), &error.message);
        }
    }

    /// Checks that the cluster admits this caller at all. A frontend calls it before each request.
    ///
    /// # Errors
    /// `SASL_AUTHENTICATION_FAILED` if the login is no longer valid, does not use TLS, or comes from a network that is
    /// not allowed; `LEADER_NOT_AVAILABLE` if the quorum cannot confirm the denial.
    pub async fn check_login(&self) -> Result<(), RequestError> {
        let check = || {
            let (security, mode) = self.gateway.security();
            let decision = self.decide(&security, mode, None);
            decision.map_err(|denial| {
                denial.explain(self.login(), Operation::Describe, Resource::CLUSTER)
            })
        };
        self.confirm_refusal(check).await
    }

    /// Checks that the caller may request a list, which must then be filtered with [`Self::may`]. An anonymous caller
    /// without permissions gets an error, because an empty list would hide that it has not logged in (SEC-26).
    ///
    /// # Errors
    /// As for [`Self::authorize`].
    #[boxed]
    pub async fn authorize_list(&self) -> Result<(), RequestError> {
        let (security, mode) = self.gateway.security();
        if is_anonymous_without_permissions(self.login(), &security) {
            return self.authorize(Operation::Describe, Resource::CLUSTER).await;
        }

        if mode == Mode::On && !security.is_super(self.login()) {
            // Make the list reflect permissions that were just granted. Without a quorum, this node's image decides.
            let _unconfirmed = self.gateway.confirm_permissions(self.request_time).await;
        }
        Ok(())
    }

    /// The operations that the caller may perform on a resource, as a bit set (KIP-430). For the cluster, the set is
    /// empty unless the caller may describe it.
    pub fn operations_on(&self, resource: Resource<'_>) -> i32 {
        if resource == Resource::CLUSTER && !self.may(Operation::Describe, resource) {
            return 0;
        }

        let operations = resource.kind.operations().iter();
        operations
            .filter(|operation| self.may(**operation, resource))
            .fold(0, |bits, operation| bits | 1 << *operation as i32)
    }
}
