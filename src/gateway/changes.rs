//! Proposes changes of the metadata for a caller, among them those of users, rights and the mode.

use std::time::Duration;

use quorate_auth::{
    Login, LoginMethod, Mode, Operation, Resource, Secret, Security, SecurityChange, SecurityReport,
};
use quorate_macros::boxed;
use quorate_metadata::{Command, Outcome};
use quorate_types::{ErrorCode, RaftIndex, RequestError};
use tokio::time::{Instant, sleep, timeout};

use crate::caller::Caller;
use crate::gateway::Gateway;

/// How long the quorum may take to decide a change of security.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Changes in one entry of the metadata log.
const CHANGES_PER_COMMAND: usize = 1_000;

impl Gateway {
    /// This node's callers and refusals, and what is wrong with the issuer of tokens. The rest is left empty.
    pub fn security_report(&self) -> SecurityReport {
        let (security, _) = self.security();
        let (clients, refusals) = self.access().audit.report(&security);
        let issuer = security.issuer.as_ref();
        let problem = issuer.and_then(|(known, _)| self.access().issuer_keys.problem(known));
        SecurityReport {
            problems: problem.into_iter().collect(),
            clients,
            refusals,
            ..SecurityReport::default()
        }
    }

    /// Fetches the keys of the issuer of tokens if that is due. The node calls it every few seconds.
    #[boxed]
    pub async fn refresh_issuer_keys(&self) {
        if let Some((issuer, _)) = &self.security().0.issuer {
            self.access().issuer_keys.refresh(issuer).await;
        }
    }
}

impl Caller {
    /// Returns when this node's image is as new as this call.
    async fn catch_up(&self, limit: Duration) -> Result<(), RequestError> {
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

    /// Proposes a command if the caller has a right. The image that says so is as new as this call: a node that has been
    /// away may not know that security is on.
    pub(crate) async fn propose(
        &self,
        (operation, resource): (Operation, Resource<'_>),
        command: Command,
        timeout: Duration,
    ) -> Result<Outcome, RequestError> {
        let began = Instant::now();
        self.catch_up(timeout).await?;
        self.check(operation, resource)
            .inspect_err(|error| self.note_refusal(error))?;
        self.propose_by_name(command, timeout.saturating_sub(began.elapsed()))
            .await
    }

    /// The events of the command name the caller (SEC-28).
    async fn propose_by_name(
        &self,
        command: Command,
        timeout: Duration,
    ) -> Result<Outcome, RequestError> {
        let is_named =
            self.login().method != LoginMethod::None || self.gateway.security().1 == Mode::On;
        let requester = is_named.then(|| Command::RequestedBy {
            who: self.login().to_string(),
        });
        self.gateway
            .propose(requester.into_iter().chain([command]).collect(), timeout)
            .await
    }

    /// Ends all sessions of the caller's user in the console, on all nodes (SEC-16). Does nothing unless the caller has shown
    /// a cookie.
    ///
    /// # Errors
    /// `REQUEST_TIMED_OUT` if the quorum does not decide in time. The sessions may then continue.
    #[boxed]
    pub async fn log_out(&self) -> Result<(), RequestError> {
        let login = self.login();
        if login.cookie_version.is_none() {
            return Ok(());
        }

        let _turn = timeout(DECISION_TIMEOUT, self.gateway.access().logout.lock())
            .await
            .map_err(|_| {
                RequestError::new(
                    ErrorCode::RequestTimedOut,
                    "other logouts are waiting for the metadata quorum",
                )
            })?;
        if self.gateway.security().0.has_outdated_cookie(login) {
            return Ok(());
        }

        let changes = vec![SecurityChange::LogOut(login.principal.clone())];
        let command = Command::AlterSecurity { changes };
        self.gateway
            .propose(vec![command], DECISION_TIMEOUT)
            .await?;

        // The sessions have ended, even if this node's image lags.
        let _lag = self.gateway.fresh_image().await;
        Ok(())
    }

    /// Users, ACLs and the mode are guarded in every mode, or somebody could plant a user before the switch (SEC-14).
    fn check_change(
        &self,
        security: &Security,
        change: &SecurityChange,
    ) -> Result<(), RequestError> {
        let login = self.login();
        let operation = match change {
            SecurityChange::SetQuota(..) => {
                return self.check(Operation::AlterConfigs, Resource::CLUSTER);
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
        let allowed = security.authorize(login, operation, Resource::CLUSTER);
        allowed.map_err(|denial| denial.explain(login, operation, Resource::CLUSTER))
    }

    /// What would become of each change of security, in their order. Nothing is changed.
    ///
    /// # Errors
    /// For each change those of [`Security::apply`], and `CLUSTER_AUTHORIZATION_FAILED`. For all of them
    /// `REQUEST_TIMED_OUT`, and those of [`Self::check_login`].
    #[boxed]
    pub async fn check_security_changes(
        &self,
        changes: &[SecurityChange],
    ) -> Result<Vec<Result<(), RequestError>>, RequestError> {
        self.catch_up(DECISION_TIMEOUT).await?;
        self.check_login().await?;
        let (before, _) = self.gateway.security();
        let mut after = Security::clone(&before);
        let outcomes = changes.iter().map(|change| {
            self.check_change(&before, change)
                .inspect_err(|error| self.note_refusal(error))?;
            after.apply(change, RaftIndex::ZERO)
        });
        Ok(outcomes.collect())
    }

    /// Makes the changes of security that are valid and allowed, and returns the outcome of each. This node's image shows
    /// them afterwards.
    ///
    /// # Errors
    /// As for [`Self::check_security_changes`]. After `REQUEST_TIMED_OUT`, changes may have been made.
    #[boxed]
    pub async fn alter_security(
        &self,
        changes: &[SecurityChange],
    ) -> Result<Vec<Result<(), RequestError>>, RequestError> {
        let mut outcomes = self.check_security_changes(changes).await?;
        let valid: Vec<usize> = (0..changes.len())
            .filter(|index| outcomes[*index].is_ok())
            .collect();
        for indexes in valid.chunks(CHANGES_PER_COMMAND) {
            let mut proposed: Vec<_> = indexes
                .iter()
                .map(|index| changes[*index].clone())
                .collect();
            if !self.gateway.security().0.has_key() {
                proposed.push(SecurityChange::InitKey(Secret::new(
                    rand::random::<[u8; 32]>(),
                )));
            }
            let command = Command::AlterSecurity { changes: proposed };
            if let Outcome::Judged { refused } =
                self.propose_by_name(command, DECISION_TIMEOUT).await?
            {
                let failed = refused
                    .iter()
                    .filter_map(|item| Some((*indexes.get(item.group as usize)?, item.code)));
                for (index, code) in failed {
                    outcomes[index] = Err(RequestError::new(
                        code,
                        "a concurrent change was applied first",
                    ));
                }
            }
        }

        // The changes are made, even if this node's image lags. If they have ended the caller's own login, its connection
        // is about to be closed (SEC-33), and the response must not wait for the quorum.
        tokio::select! {
            _lag = self.fresh_metadata() => {}
            () = wait_for_end_of_login(&self.gateway, self.login()) => {}
        }
        Ok(outcomes)
    }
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
