//! Proposes metadata changes on behalf of a caller, including changes to users, ACLs and the security mode.

use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{
    Login, LoginMethod, Mode, Operation, Resource, Security, SecurityChange, SecurityReport,
};
use quorate_macros::boxed;
use quorate_metadata::{Command, MetadataImage, Outcome};
use quorate_types::{ErrorCode, RaftIndex, RequestError};
use tokio::time::{Instant, sleep, timeout};

use crate::caller::Caller;
use crate::gateway::Gateway;

/// How long the quorum may take to decide a security change.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the quorum may take to confirm that a caller is a super user.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The maximum number of security changes in one entry of the metadata log.
const CHANGES_PER_COMMAND: usize = 1_000;

impl Gateway {
    /// A report with this node's recent clients and denials, and any problem with the token issuer. Other fields are empty.
    pub fn security_report(&self) -> SecurityReport {
        let security = self.security_settings();
        let (clients, refusals) = self.access().audit.report(&security);
        let issuer = security.issuer.as_ref();
        let problem = issuer.and_then(|(issuer, _)| self.access().issuer_keys.problem(issuer));
        SecurityReport {
            problems: problem.into_iter().collect(),
            clients,
            refusals,
            ..SecurityReport::default()
        }
    }

    /// Fetches the token issuer's keys if a refresh is due. The node calls it every few seconds.
    #[boxed]
    pub async fn refresh_issuer_keys(&self) {
        if let Some((issuer, _)) = &self.security_settings().issuer {
            self.access().issuer_keys.refresh(issuer).await;
        }
    }
}

impl Caller {
    /// Waits up to `limit` until this node's image includes every change that was committed before this call.
    pub(crate) async fn catch_up(&self, limit: Duration) -> Result<(), RequestError> {
        let deadline = Instant::now() + limit;
        while self.fresh_metadata().await.is_none() {
            if Instant::now() >= deadline {
                let why = "the metadata quorum did not respond, so nothing was changed";
                return Err(self
                    .gateway
                    .name_missing_nodes(RequestError::new(ErrorCode::RequestTimedOut, why)));
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Proposes a command if the caller may perform `operation` on `resource`. The permission is checked against a fresh
    /// image, because a node that was disconnected may not know that security has been turned on.
    pub(crate) async fn propose(
        &self,
        operation: Operation,
        resource: Resource<'_>,
        command: Command,
        timeout: Duration,
    ) -> Result<Outcome, RequestError> {
        assert!(
            !matches!(
                operation,
                Operation::Describe | Operation::DescribeConfigs | Operation::Read
            ),
            "the read-only permission {operation} must not authorize a metadata change"
        );

        let started_at = Instant::now();
        self.catch_up(timeout).await?;
        self.check(operation, resource)
            .inspect_err(|error| self.note_refusal(error))?;

        propose_with_requester(self, command, timeout.saturating_sub(started_at.elapsed())).await
    }

    /// Ends all console sessions of the caller's user, on all nodes (SEC-16). Does nothing unless the caller was
    /// authenticated by a cookie.
    ///
    /// # Errors
    /// `REQUEST_TIMED_OUT` if the quorum does not decide in time. The sessions may then continue.
    #[boxed]
    pub async fn log_out(&self) -> Result<(), RequestError> {
        let login = self.login();
        if login.cookie_version.is_none() {
            return Ok(());
        }

        let _guard = timeout(DECISION_TIMEOUT, self.gateway.access().logout.lock())
            .await
            .map_err(|_| {
                RequestError::new(
                    ErrorCode::RequestTimedOut,
                    "other logouts are waiting for the metadata quorum",
                )
            })?;
        // An earlier logout may already have ended this session.
        if self.gateway.security_settings().has_outdated_cookie(login) {
            return Ok(());
        }

        let changes = vec![SecurityChange::LogOut(login.principal.clone())];
        let command = Command::AlterSecurity { changes };
        self.gateway
            .propose(vec![command], DECISION_TIMEOUT)
            .await?;

        // The logout has succeeded even if this node's image lags behind.
        let _lag = self.gateway.fresh_image().await;
        Ok(())
    }

    /// Validates security changes without making them, and returns the result that each would have, in order.
    ///
    /// # Errors
    /// For a change: those of [`Security::apply`], and `CLUSTER_AUTHORIZATION_FAILED`. For the whole request:
    /// `REQUEST_TIMED_OUT`, and those of [`Self::check_login`].
    #[boxed]
    pub async fn check_security_changes(
        &self,
        changes: &[SecurityChange],
    ) -> Result<Vec<Result<(), RequestError>>, RequestError> {
        self.catch_up(DECISION_TIMEOUT).await?;
        self.check_login().await?;

        let before = self.gateway.security_settings();
        let mut after = Security::clone(&before);
        let outcomes = changes.iter().map(|change| {
            check_change(self, &before, change).inspect_err(|error| self.note_refusal(error))?;
            after.apply(change, RaftIndex::ZERO)
        });
        Ok(outcomes.collect())
    }

    /// Makes the security changes that are valid and authorized, and returns the result of each. This node's image
    /// normally shows them when the call returns.
    ///
    /// # Errors
    /// As for [`Self::check_security_changes`]. After `REQUEST_TIMED_OUT`, changes may have been made.
    #[boxed]
    pub async fn alter_security(
        &self,
        changes: &[SecurityChange],
    ) -> Result<Vec<Result<(), RequestError>>, RequestError> {
        let mut outcomes = self.check_security_changes(changes).await?;
        let valid_indexes: Vec<usize> = (0..changes.len())
            .filter(|index| outcomes[*index].is_ok())
            .collect();

        for indexes in valid_indexes.chunks(CHANGES_PER_COMMAND) {
            let batch: Vec<_> = indexes
                .iter()
                .map(|index| changes[*index].clone())
                .collect();

            let command = Command::AlterSecurity { changes: batch };
            if let Outcome::ItemResults { refused } =
                propose_with_requester(self, command, DECISION_TIMEOUT).await?
            {
                // `item.group` is the index of the rejected change in the command.
                let rejections = refused
                    .iter()
                    .filter_map(|item| Some((*indexes.get(item.group as usize)?, item.code)));
                for (index, code) in rejections {
                    outcomes[index] = Err(RequestError::new(
                        code,
                        "a concurrent change was applied first",
                    ));
                }
            }
        }

        // The changes have succeeded even if this node's image lags behind. If they have invalidated the caller's own
        // login, its connection is about to be closed (SEC-33), so the response must not wait for the quorum.
        tokio::select! {
            _lag = self.fresh_metadata() => {}
            () = wait_for_end_of_login(&self.gateway, self.login()) => {}
        }
        Ok(outcomes)
    }
}

/// Proposes a command together with the caller's identity, which then appears in the resulting cluster events (SEC-28).
async fn propose_with_requester(
    caller: &Caller,
    command: Command,
    timeout: Duration,
) -> Result<Outcome, RequestError> {
    let names_requester =
        caller.login().method != LoginMethod::None || caller.gateway.security_mode() == Mode::On;
    let requester = names_requester.then(|| Command::RequestedBy {
        client: caller.login().to_string(),
    });
    caller
        .gateway
        .propose(requester.into_iter().chain([command]).collect(), timeout)
        .await
}

/// Checks that the caller may make a security change. Changes to users, ACLs and the mode are authorized in every
/// mode. Otherwise, anyone could create a user for themselves before security is turned on (SEC-14).
fn check_change(
    caller: &Caller,
    security: &Security,
    change: &SecurityChange,
) -> Result<(), RequestError> {
    let login = caller.login();
    let operation = match change {
        SecurityChange::SetQuota(..) => {
            return caller.check(Operation::AlterConfigs, Resource::CLUSTER);
        }
        _ => Operation::Alter,
    };

    let lacks_login = login.method == LoginMethod::None && !security.has_rights(login);
    if (security.needs_super_user(change) || lacks_login) && !security.is_super(login) {
        let why = format!(
            "{} may not do this because it requires a super user; set --tls-dir to the credentials \
             directory of an administrator or a node",
            login.principal
        );
        return Err(RequestError::new(
            ErrorCode::ClusterAuthorizationFailed,
            why,
        ));
    }

    let result = security.authorize(login, operation, Resource::CLUSTER);
    result.map_err(|denial| denial.explain(login, operation, Resource::CLUSTER))
}

/// Checks that the caller is a super user, unless security is off and there are no users. Returns the current image.
/// `action` completes "may not" in the error.
///
/// # Errors
/// `CLUSTER_AUTHORIZATION_FAILED`; `REQUEST_TIMED_OUT` if the quorum does not confirm that the image is current.
#[boxed]
pub(crate) async fn authorize_super_user(
    caller: &Caller,
    action: &str,
) -> Result<Arc<MetadataImage>, RequestError> {
    caller.catch_up(CONFIRMATION_TIMEOUT).await?;
    caller.check_login().await?;

    let image = caller.metadata();
    let security = image.security();
    let is_open = security.policy.mode == Mode::Off && security.users.is_empty();
    if is_open || security.is_super(caller.login()) {
        return Ok(image);
    }

    let why = format!(
        "{} may not {action} because that requires a super user; set --tls-dir to the credentials directory \
         of an administrator or a node",
        caller.login().principal
    );
    let error = RequestError::new(ErrorCode::ClusterAuthorizationFailed, why);
    caller.note_refusal(&error);
    Err(error)
}

async fn wait_for_end_of_login(gateway: &Gateway, login: &Login) {
    loop {
        let (security, mode) = gateway.security();
        if security.admit(mode, login, || gateway.time()).is_err() {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}
