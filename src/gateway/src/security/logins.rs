//! Authentication: identifies a caller by its certificate, password or token (SEC-13 to SEC-20).

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_auth::{
    CertificateRole, Failures, Login, LoginMethod, Mode, Principal, QuotaKind, ScramChallenge,
    ScramKeys, ScramMechanism, ScramRequest, Secret, TokenError, is_nearby,
};
use quorate_macros::boxed;
use quorate_net::Peer;
use quorate_types::{ErrorCode, RaftIndex, RequestError};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, sleep_until, timeout};

use crate::gateway::Gateway;
use crate::security::login_queue::QueueFull;

/// The maximum time for checking a password and delaying its rejection. Clients wait at least 10 s for a login.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval of an attempt that is waiting for its budget of password checks, or for a slot in a queue.
const TURN_INTERVAL: Duration = Duration::from_millis(20);
/// How long a SCRAM login waits for the quorum. It is short, so that existing users can log in during an election.
const SALT_TIMEOUT: Duration = Duration::from_millis(250);
/// The maximum number of users whose correct password is cached.
const MAX_CACHED_PASSWORDS: usize = 10_000;
/// The message for both an unknown user and a wrong password, so that it does not reveal which users exist.
const WRONG_PASSWORD: &str = "the user name or the password is wrong";

/// Authenticates the callers on one connection. Each method fails with `SASL_AUTHENTICATION_FAILED` if the credentials
/// are wrong, and with a retriable code if this node cannot verify them right now.
pub struct Logins {
    gateway: Gateway,
    /// The identity of the connection itself, before any password or token is presented.
    connection: Login,
}

/// A SCRAM login that waits for the client's proof.
pub struct ScramLogin {
    user: Principal,
    /// The keys that the challenge was created with.
    keys: ScramKeys,
    /// The version of the user's credentials: the metadata log index at which the keys were set.
    version: RaftIndex,
    challenge: ScramChallenge,
}

fn busy_error<E>(_: E) -> RequestError {
    let why = "too many concurrent authentication attempts; try again later";
    RequestError::new(ErrorCode::ThrottlingQuotaExceeded, why)
}

impl Logins {
    /// Creates the authenticator for a connection to this node.
    pub fn new(gateway: &Gateway, peer: &Peer) -> Self {
        let host = peer.address.ip();
        let anonymous = Login {
            is_encrypted: peer.is_encrypted,
            is_local_network: is_nearby(host, peer.local),
            ..Login::anonymous(host)
        };

        let connection = match &peer.certificate {
            // With security on, only nodes can reach the internal port. With it off, anyone who reaches that port can
            // already change the metadata log.
            _ if peer.is_internal => Login {
                host,
                ..Login::node()
            },
            Some((certificate, role)) => {
                let fingerprint = certificate.fingerprint.clone();
                match anonymous.with_certificate(
                    &certificate.subject,
                    &certificate.name,
                    fingerprint,
                    certificate.ends,
                ) {
                    Some(login) => Login {
                        has_super_certificate: *role != CertificateRole::Client,
                        ..login
                    },
                    None => anonymous,
                }
            }
            None => anonymous,
        };

        Self {
            gateway: gateway.clone(),
            connection,
        }
    }

    /// The identity in the connection's certificate, or `ANONYMOUS` if there is none.
    pub fn by_connection(&self) -> Login {
        self.connection.clone()
    }

    /// Counts a new connection, and waits if its address exceeds its `connection_creation_rate` (SEC-30).
    ///
    /// # Errors
    /// `THROTTLING_QUOTA_EXCEEDED` if it would have to wait for more than 10 s.
    #[boxed]
    pub async fn throttle_connection(&self) -> Result<(), RequestError> {
        let caller = self.gateway.caller(self.by_connection());
        caller
            .quotas()
            .spend(QuotaKind::ConnectionCreationRate, 1.0)
            .await
    }

    /// Whether the client may send a password or token itself, as opposed to a SCRAM proof (SEC-15).
    pub fn accepts_plain_secrets(&self) -> bool {
        self.connection.is_encrypted || self.gateway.security_settings().policy.is_tls_optional
    }

    /// Writes a failed login to the audit log, and returns its error.
    pub fn refuse(&self, user: Option<&Principal>, why: impl Into<String>) -> RequestError {
        let error = RequestError::new(ErrorCode::SaslAuthenticationFailed, why);
        let principal = user.cloned().unwrap_or_else(Principal::anonymous);
        let login = self.connection.named(principal, LoginMethod::None, None);
        self.gateway.caller(login).note_refusal(&error);
        error
    }

    async fn check_encrypted(&self) -> Result<(), RequestError> {
        if !self.accepts_plain_secrets() {
            self.gateway.confirm_permissions(None).await?;
        }
        if self.accepts_plain_secrets() {
            return Ok(());
        }

        let why = "password and token authentication require TLS; connect with https, --tls-dir or \
             security.protocol=SASL_SSL";
        Err(self.refuse(None, why))
    }

    /// Authenticates an HTTP request by its `authorization` header or, if it has none, by its connection (SEC-16).
    #[boxed]
    pub async fn by_header(
        &self,
        peer: &Peer,
        header: Option<&[u8]>,
    ) -> Result<Login, RequestError> {
        let Some(header) = header.map(Secret::new) else {
            return Ok(self.by_connection());
        };

        let (security, mode) = self.gateway.security();
        let is_valid = |login: &Login| security.admit(mode, login, || self.gateway.time()).is_ok();
        if let Some(login) = peer.cached_login(&header).filter(is_valid) {
            return Ok(login);
        }

        let text = str::from_utf8(header.expose()).unwrap_or_default();
        let (scheme, value) = text.split_once(' ').unwrap_or_default();
        let credentials = STANDARD
            .decode(value.trim())
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok());

        let login = match (
            &*scheme.to_ascii_lowercase(),
            credentials.as_ref().and_then(|pair| pair.split_once(':')),
        ) {
            ("basic", Some((user, password)))
                if mode != Mode::Off || !security.users.is_empty() =>
            {
                self.by_password(user, Secret::new(password)).await?
            }
            ("bearer", _) if security.issuer.is_some() || mode != Mode::Off => {
                self.by_token(&Secret::new(value.trim())).await?
            }
            // With security off, ignore the header: it may belong to a proxy in front of the cluster.
            _ if mode == Mode::Off => return Ok(self.by_connection()),
            _ => {
                return Err(self.refuse(
                    None,
                    "the `authorization` header must use the Basic or Bearer scheme",
                ));
            }
        };

        peer.remember(header, login.clone());
        Ok(login)
    }

    /// Runs `action` on the record of failed logins for this user and this connection's network.
    fn with_failures<T>(
        &self,
        user: &Principal,
        action: impl FnOnce(&mut Failures, Instant) -> T,
    ) -> T {
        let mut checks = self.gateway.access().passwords.lock();
        let now = Instant::now();
        action(
            checks.guesses.failures(user, self.connection.host, now),
            now,
        )
    }

    /// Takes one password check from the budget (a rate limit) of this user and network, waiting if necessary (SEC-20).
    /// Returns `false` without taking one if the password with this hash is already known to be wrong.
    ///
    /// The budget is charged before the outcome is known. Otherwise, an attacker could avoid the charge by abandoning
    /// each attempt that does not succeed immediately.
    async fn begin_check(
        &self,
        user: &Principal,
        hash: Option<&Secret>,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let mut slot = None;
        loop {
            let outcome = self.with_failures(user, |failures, now| {
                if hash.is_some_and(|hash| failures.is_known_wrong(hash)) {
                    return Some(false);
                }
                failures.begin_check(now).then_some(true)
            });
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }

            if Instant::now() >= deadline {
                return Err(busy_error(()));
            }
            if slot.is_none() {
                let queue = &self.gateway.access().budget_queue;
                slot = Some(
                    queue
                        .enter(self.connection.host, user)
                        .map_err(busy_error)?,
                );
            }
            sleep(TURN_INTERVAL).await;
        }
    }

    fn delays_refusals(&self, user: &Principal) -> bool {
        self.with_failures(user, |failures, now| failures.delays_refusals(now))
    }

    /// Delays the error of an attempt after repeated failures, which slows down clients that retry (SEC-20). If the
    /// rejection cannot be scheduled before `deadline`, the attempt fails as if the node had been too busy to check it.
    async fn delay_failure(
        &self,
        user: &Principal,
        error: RequestError,
        deadline: Instant,
    ) -> RequestError {
        let is_delayed = self.delays_refusals(user);
        let mut reject_at = None;
        if !error.code.is_retriable() {
            reject_at = self.with_failures(user, |failures, now| {
                failures.schedule_refusal(now, deadline)
            });
        }

        match reject_at {
            Some(reject_at) => {
                sleep_until(reject_at.into()).await;
                error
            }
            None if is_delayed => {
                sleep_until(deadline.into()).await;
                busy_error(())
            }
            None => error,
        }
    }

    /// The user's keys and version for each SCRAM mechanism. Kafka's API can set a different password for each.
    fn password_keys(&self, user: &Principal) -> [(ScramKeys, RaftIndex); 2] {
        let security = self.gateway.security_settings();
        ScramMechanism::ALL.map(|mechanism| security.keys_of(user, mechanism))
    }

    /// Returns the user's version if the keys of either mechanism accept the password.
    async fn check_password(
        &self,
        user: &Principal,
        password: &Secret,
        keys: [(ScramKeys, RaftIndex); 2],
        deadline: Instant,
    ) -> Result<Option<RaftIndex>, RequestError> {
        let access = self.gateway.access();
        let [(first, first_version), (second, second_version)] = keys;
        // A mechanism for which the user has no password has version zero.
        let version = first_version.max(second_version);
        let parts = [&first.stored_key, &second.stored_key, password].map(Secret::expose);
        let hash = access.process_key.sign(user.as_str(), &parts.concat());

        if !self.begin_check(user, Some(&hash), deadline).await? {
            return Ok(None);
        }

        // The budget of checks bounds the number of attempts that wait in this loop. An earlier attempt may verify the
        // same password in the meantime, in which case this attempt needs neither hashing nor a slot in the queue.
        let slot = loop {
            if access.passwords.lock().accepted.get(user) == Some(&hash) {
                break None;
            }
            match access.password_queue.enter(self.connection.host, user) {
                Ok(slot) => break Some(slot),
                Err(QueueFull::ForUser) if Instant::now() < deadline => sleep(TURN_INTERVAL).await,
                Err(full) => return Err(busy_error(full)),
            }
        };

        if let Some(_slot) = slot {
            let guard = timeout(CHECK_TIMEOUT, Arc::clone(&access.hashing_lock).lock_owned()).await;
            let guard = guard.map_err(busy_error)?;

            // Clients with the same outdated password may all have arrived before the first one was checked.
            if self.with_failures(user, |failures, _| failures.is_known_wrong(&hash)) {
                self.with_failures(user, |failures, _| failures.refund_check());
                return Ok(None);
            }

            let password = password.clone();
            let is_correct = spawn_blocking(move || {
                // The thread holds the lock until it has finished, even if the caller is canceled.
                let _guard = guard;
                first.accepts(&password) || second.accepts(&password)
            });
            if !is_correct.await.map_err(busy_error)? {
                self.with_failures(user, |failures, _| failures.remember_wrong(hash));
                return Ok(None);
            }

            let mut checks = access.passwords.lock();
            if checks.accepted.len() >= MAX_CACHED_PASSWORDS {
                checks.accepted.pop_first();
            }
            checks.accepted.insert(user.clone(), hash);
        }

        self.with_failures(user, |failures, _| failures.refund_check());
        Ok(Some(version))
    }

    /// Logs in with a password: SASL/PLAIN, HTTP Basic, or the console's form.
    #[boxed]
    pub async fn by_password(&self, name: &str, password: Secret) -> Result<Login, RequestError> {
        self.check_encrypted().await?;
        let user = Principal::new(name).map_err(|_| self.refuse(None, WRONG_PASSWORD))?;
        let deadline = Instant::now() + CHECK_TIMEOUT;

        let attempt = async {
            let keys = self.password_keys(&user);
            let mut outcome = self
                .check_password(&user, &password, keys.clone(), deadline)
                .await;
            if !matches!(outcome, Ok(Some(_))) {
                self.gateway.confirm_permissions(None).await?;
                let fresh_keys = self.password_keys(&user);
                if fresh_keys != keys {
                    outcome = self
                        .check_password(&user, &password, fresh_keys, deadline)
                        .await;
                }
            }
            outcome?.ok_or_else(|| self.refuse(Some(&user), WRONG_PASSWORD))
        };

        match attempt.await {
            Ok(version) => Ok(self
                .connection
                .named(user, LoginMethod::Password(version), None)),
            Err(error) => {
                // One gRPC connection can have many delayed attempts, so they are bounded here. SCRAM needs no slot,
                // because each of its attempts has its own connection.
                let queue = &self.gateway.access().delay_queue;
                let _slot = if self.delays_refusals(&user) {
                    Some(
                        queue
                            .enter(self.connection.host, &user)
                            .map_err(busy_error)?,
                    )
                } else {
                    None
                };
                Err(self.delay_failure(&user, error, deadline).await)
            }
        }
    }

    /// Responds to the first message of a SCRAM client with a challenge.
    #[boxed]
    pub async fn begin_scram(
        &self,
        mechanism: ScramMechanism,
        message: &[u8],
    ) -> Result<(ScramLogin, String), RequestError> {
        let request = ScramRequest::parse(message).map_err(|why| self.refuse(None, why))?;
        let user = Principal::new(&request.user).map_err(|_| self.refuse(None, WRONG_PASSWORD))?;

        // A salt cannot be corrected once it is sent, so refresh the image first. Every login waits for that, so that
        // the response time does not reveal which users exist.
        let _unconfirmed = timeout(SALT_TIMEOUT, self.gateway.confirm_permissions(None)).await;

        let (keys, version) = self.gateway.security_settings().keys_of(&user, mechanism);
        let nonce = quorate_auth::draw_password(rand::random());
        let (challenge, response) = request.challenge(keys.clone(), &nonce);
        let login = ScramLogin {
            user,
            keys,
            version,
            challenge,
        };
        Ok((login, response))
    }

    /// Verifies the proof of a SCRAM client. Returns the login and the server's final message, with its own proof.
    #[boxed]
    pub async fn finish_scram(
        &self,
        login: ScramLogin,
        message: &[u8],
    ) -> Result<(Login, String), RequestError> {
        let ScramLogin {
            user,
            keys,
            version,
            challenge,
        } = login;
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let has_changed = || {
            let security = self.gateway.security_settings();
            let (current_keys, current_version) = security.keys_of(&user, keys.mechanism);
            current_keys != keys || current_version != version
        };

        // A SCRAM proof differs in every attempt, so there is no hash by which to recognize a repeated wrong password.
        let attempt = async {
            self.begin_check(&user, None, deadline).await?;
            let response = challenge.verify(message);
            if response.is_some() {
                self.with_failures(&user, |failures, _| failures.refund_check());
            } else {
                self.gateway.confirm_permissions(None).await?;
            }

            if has_changed() {
                let why = "the user's credentials have just changed; authenticate again";
                return Err(RequestError::new(ErrorCode::LeaderNotAvailable, why));
            }
            response.ok_or_else(|| self.refuse(Some(&user), WRONG_PASSWORD))
        };

        match attempt.await {
            Ok(response) => Ok((
                self.connection
                    .named(user, LoginMethod::Password(version), None),
                response,
            )),
            Err(error) => Err(self.delay_failure(&user, error, deadline).await),
        }
    }

    /// Logs in with a token from the cluster's issuer (SEC-17). The returned login may have expired up to 30 s ago.
    #[boxed]
    pub async fn by_token(&self, token: &Secret) -> Result<Login, RequestError> {
        self.check_encrypted().await?;
        let issuer = || self.gateway.security_settings().issuer.clone();

        let old_issuer = issuer();
        let mut outcome = self.check_token(token).await?;
        if outcome.is_err() {
            self.gateway.confirm_permissions(None).await?;
            if issuer() != old_issuer {
                outcome = self.check_token(token).await?;
            }
        }

        outcome.map_err(|error| self.refuse(None, error.to_string()))
    }

    async fn check_token(&self, token: &Secret) -> Result<Result<Login, TokenError>, RequestError> {
        let Some((issuer, version)) = self.gateway.security_settings().issuer.clone() else {
            let why = "this cluster does not accept tokens; configure an issuer with `quorate security tokens`";
            return Ok(Err(TokenError::Invalid(why)));
        };

        let result = self
            .gateway
            .access()
            .issuer_keys
            .verify(&issuer, token, self.gateway.time())
            .await?;
        Ok(result.map(|(principal, expires_at)| {
            self.connection
                .named(principal, LoginMethod::Token(version), Some(expires_at))
        }))
    }
}
