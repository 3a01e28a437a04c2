//! The one place that decides what a caller may do (SEC-22). A refusal is final for most clients, so a quorum confirms the
//! image first (SEC-18).

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_auth::{Denial, Login, LoginMethod, Mode, Operation, Resource, Security, Tenant};
use quorate_macros::boxed;
use quorate_types::{ErrorCode, RequestError};
use tokio::time::{Instant, sleep_until};

use crate::caller::Caller;
use crate::gateway::Gateway;

impl Gateway {
    /// The security settings in this node's image, and the mode in force.
    pub fn security(&self) -> (Arc<Security>, Mode) {
        let image = self.image();
        let mode = match image.cluster_id() {
            Some(_) => image.security().policy.mode,
            None => self.config().tls.mode(),
        };
        (Arc::clone(image.security()), mode)
    }

    /// Returns when this node's image is as new as `since`, or else as this call. One confirmation serves all callers that
    /// wait for it.
    ///
    /// # Errors
    /// `LEADER_NOT_AVAILABLE`, which clients retry, if no quorum confirms that.
    pub(crate) fn confirm_rights(
        &self,
        since: Option<Instant>,
    ) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let asked = since.unwrap_or_else(Instant::now);
            let mut last = self.access().last_confirmation.lock().await;
            if last.is_none_or(|(begun, _)| begun <= asked) {
                let interval = self.config().confirm_interval;
                sleep_until(last.map_or(asked, |(begun, _)| begun + interval)).await;
                let begun = Instant::now();
                *last = Some((begun, self.fresh_image().await.is_some()));
            }
            if last.is_some_and(|(_, is_confirmed)| is_confirmed) {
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

fn is_unknown(login: &Login, security: &Security) -> bool {
    login.method == LoginMethod::None && !security.has_rights(login)
}

impl Caller {
    /// What security would say in a mode.
    pub(crate) fn decide(
        &self,
        security: &Security,
        mode: Mode,
        right: Option<(Operation, Resource<'_>)>,
    ) -> Result<(), Denial> {
        security.admit(mode, self.login(), || self.gateway.time())?;
        match right.filter(|_| mode == Mode::On) {
            Some((operation, resource)) => security.authorize(self.login(), operation, resource),
            None => Ok(()),
        }
    }

    /// Whether the caller may do something now. For the items of lists: nothing is confirmed or noted.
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

    /// Whether the caller may do anything at all. If not, nothing expensive must be done for it (SEC-34).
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

    /// Decides by this node's image, which may be old. In the mode `trial`, it notes what `on` would refuse.
    ///
    /// # Errors
    /// As for [`Self::authorize`], but not confirmed.
    pub fn check(&self, operation: Operation, resource: Resource<'_>) -> Result<(), RequestError> {
        let ((security, mode), right) = (self.gateway.security(), Some((operation, resource)));
        let explain = |denial: Denial| denial.explain(self.login(), operation, resource);
        self.decide(&security, mode, right).map_err(explain)?;
        if mode == Mode::Trial
            && let Err(denial) = self.decide(&security, Mode::On, right)
        {
            let audit = &self.gateway.access().audit;
            audit.note_trial(
                &security,
                self.login(),
                (operation, resource),
                explain(denial).message,
            );
        }
        Ok(())
    }

    /// Checks that the caller may do something.
    ///
    /// # Errors
    /// `TOPIC_`, `GROUP_` or `CLUSTER_AUTHORIZATION_FAILED`; `SASL_AUTHENTICATION_FAILED` if the login has ended or the
    /// connection is not served; `LEADER_NOT_AVAILABLE` if no quorum confirms one of these.
    pub async fn authorize(
        &self,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Result<(), RequestError> {
        self.confirm_refusal(|| self.check(operation, resource))
            .await
    }

    /// Runs a check. If it refuses the caller, runs it again on a confirmed image, and notes a second refusal.
    pub(crate) async fn confirm_refusal<T>(
        &self,
        check: impl Fn() -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        match check() {
            Err(error) if error.code.is_access_refused() => {}
            other => return other,
        }
        self.gateway.confirm_rights(self.request_time).await?;
        check().inspect_err(|error| self.note_refusal(error))
    }

    /// Writes a refusal to the audit log, if it is one of access (SEC-28).
    pub fn note_refusal(&self, error: &RequestError) {
        if error.code.is_access_refused() {
            let (security, _) = self.gateway.security();
            self.gateway
                .access()
                .audit
                .note_refusal(&security, self.login(), &error.message);
        }
    }

    /// Checks that the cluster serves this caller at all. An edge calls it before each request.
    ///
    /// # Errors
    /// `SASL_AUTHENTICATION_FAILED` if the login has ended, lacks TLS, or comes from too far; `LEADER_NOT_AVAILABLE` if no
    /// quorum confirms that.
    pub async fn check_login(&self) -> Result<(), RequestError> {
        let check = || {
            let (security, mode) = self.gateway.security();
            let decided = self.decide(&security, mode, None);
            decided.map_err(|denial| {
                denial.explain(self.login(), Operation::Describe, Resource::CLUSTER)
            })
        };
        self.confirm_refusal(check).await
    }

    /// Checks that the caller may ask for a list, of which it gets what it [`Self::may`] describe. A caller without a login
    /// and without rights gets an error: an empty list would hide that the login is missing (SEC-26).
    ///
    /// # Errors
    /// As for [`Self::authorize`].
    #[boxed]
    pub async fn authorize_list(&self) -> Result<(), RequestError> {
        let (security, mode) = self.gateway.security();
        if is_unknown(self.login(), &security) {
            return self.authorize(Operation::Describe, Resource::CLUSTER).await;
        }
        if mode == Mode::On && !security.is_super(self.login()) {
            // A right that was just granted shows in the list. Without a quorum, the rights that this node knows count.
            let _unconfirmed = self.gateway.confirm_rights(self.request_time).await;
        }
        Ok(())
    }

    /// The operations that the caller may do to a resource, as bits (KIP-430). Those on the cluster need Describe on it.
    pub fn operations_on(&self, resource: Resource<'_>) -> i32 {
        if resource == Resource::CLUSTER && !self.may(Operation::Describe, resource) {
            return 0;
        }

        let all = resource.kind.operations().iter();
        let allowed = all.filter(|operation| self.may(**operation, resource));
        allowed.fold(0, |bits, operation| bits | 1 << *operation as i32)
    }
}
