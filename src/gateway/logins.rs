//! Finds out who calls: by a certificate, a password or a token (SEC-13 to SEC-20).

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
use crate::login_queue::QueueFull;

/// How long a password may wait for its check and for its refusal. Clients give a login 10 s or more.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a waiting attempt looks whether it is its turn.
const TURN_INTERVAL: Duration = Duration::from_millis(20);
/// How long a SCRAM login waits for the quorum. Known users must get in while the quorum elects a leader.
const SALT_TIMEOUT: Duration = Duration::from_millis(250);
/// Users whose right password is remembered.
const MAX_REMEMBERED: usize = 10_000;
/// The same for an unknown user and a wrong password.
const WRONG_PASSWORD: &str = "the user name or the password is wrong";

/// The logins of one connection. Each method fails with `SASL_AUTHENTICATION_FAILED` if the login is wrong, and with a
/// retriable code if this node cannot tell at present.
pub struct Logins {
    gateway: Gateway,
    /// The caller before it has shown a password or a token.
    connection: Login,
}

/// A SCRAM login that waits for the client's proof.
pub struct ScramLogin {
    user: Principal,
    /// The keys that the challenge was made with, and the user's version.
    known: (ScramKeys, RaftIndex),
    challenge: ScramChallenge,
}

fn busy<E>(_: E) -> RequestError {
    let why = "too many concurrent authentication attempts; try again later";
    RequestError::new(ErrorCode::ThrottlingQuotaExceeded, why)
}

impl Logins {
    /// The logins on a connection to this node.
    pub fn new(gateway: &Gateway, peer: &Peer) -> Self {
        let host = peer.address.ip();
        let nobody = Login::anonymous(host, peer.is_encrypted, is_nearby(host, peer.local));
        let connection = match &peer.certificate {
            // While security is on, only nodes reach this port. Before, whoever reaches it can change the metadata log.
            _ if peer.is_internal => Login {
                host,
                ..Login::node()
            },
            Some((certificate, role)) => {
                let fingerprint = certificate.fingerprint.clone();
                match nobody.certified(
                    &certificate.subject,
                    &certificate.name,
                    fingerprint,
                    certificate.ends,
                ) {
                    Some(login) => Login {
                        has_super_certificate: *role != CertificateRole::Client,
                        ..login
                    },
                    None => nobody,
                }
            }
            None => nobody,
        };
        Self {
            gateway: gateway.clone(),
            connection,
        }
    }

    /// The caller as its certificate names it, or else `ANONYMOUS`.
    pub fn by_connection(&self) -> Login {
        self.connection.clone()
    }

    /// Counts a new connection, and waits if its address exceeds its `connection_creation_rate` (SEC-30).
    ///
    /// # Errors
    /// `THROTTLING_QUOTA_EXCEEDED` if it would have to wait for more than 10 s.
    #[boxed]
    pub async fn throttle_connection(&self) -> Result<(), RequestError> {
        let caller = self.gateway.caller(self.by_connection(), false);
        caller
            .quotas()
            .spend(QuotaKind::ConnectionCreationRate, 1.0)
            .await
    }

    /// Whether passwords and tokens may be sent as they are (SEC-15).
    pub fn takes_plain_secrets(&self) -> bool {
        self.connection.is_encrypted || self.gateway.security().0.policy.is_tls_optional
    }

    /// Notes a failed login, and returns its error.
    pub fn refuse(&self, user: Option<&Principal>, why: impl Into<String>) -> RequestError {
        let error = RequestError::new(ErrorCode::SaslAuthenticationFailed, why);
        let principal = user.cloned().unwrap_or_else(Principal::anonymous);
        let claimed = self.connection.named(principal, LoginMethod::None, None);
        self.gateway.caller(claimed, false).note_refusal(&error);
        error
    }

    async fn check_encrypted(&self) -> Result<(), RequestError> {
        if !self.takes_plain_secrets() {
            self.gateway.confirm_rights(None).await?;
        }
        let why = "password and token authentication require TLS; connect with https, --tls-dir or \
             security.protocol=SASL_SSL";
        self.takes_plain_secrets()
            .then_some(())
            .ok_or_else(|| self.refuse(None, why))
    }

    /// The caller of an HTTP request, by its header `authorization` or else by its connection (SEC-16).
    #[boxed]
    pub async fn by_header(
        &self,
        peer: &Peer,
        header: Option<&[u8]>,
    ) -> Result<Login, RequestError> {
        let Some(whole) = header.map(Secret::new) else {
            return Ok(self.by_connection());
        };
        let (security, mode) = self.gateway.security();
        let lasts = |login: &Login| security.admit(mode, login, || self.gateway.time()).is_ok();
        if let Some(login) = peer.remembered(&whole).filter(lasts) {
            return Ok(login);
        }
        let text = str::from_utf8(whole.expose()).unwrap_or_default();
        let (scheme, value) = text.split_once(' ').unwrap_or_default();
        let decoded = STANDARD
            .decode(value.trim())
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok());
        let login = match (
            &*scheme.to_ascii_lowercase(),
            decoded.as_ref().and_then(|pair| pair.split_once(':')),
        ) {
            ("basic", Some((user, password)))
                if mode != Mode::Off || !security.users.is_empty() =>
            {
                self.by_password(user, Secret::new(password)).await?
            }
            ("bearer", _) if security.issuer.is_some() || mode != Mode::Off => {
                self.by_token(&Secret::new(value.trim())).await?
            }
            // A proxy in front of an open cluster may have a header of its own.
            _ if mode == Mode::Off => return Ok(self.by_connection()),
            _ => {
                return Err(self.refuse(
                    None,
                    "the `authorization` header must use the Basic or Bearer scheme",
                ));
            }
        };
        peer.remember(whole, login.clone());
        Ok(login)
    }

    fn with_failures<T>(
        &self,
        user: &Principal,
        look: impl FnOnce(&mut Failures, Instant) -> T,
    ) -> T {
        let mut checks = self.gateway.access().passwords.lock();
        let now = Instant::now();
        look(
            checks.guesses.failures(user, self.connection.host, now),
            now,
        )
    }

    /// Takes a check from the budget of this user and network, and waits for one if necessary (SEC-20). Returns `false`,
    /// and takes nothing, if the password with this hash is already known to be wrong.
    ///
    /// The check is taken before the outcome is known, or a caller could abandon each attempt that is not accepted at once.
    async fn begin_check(
        &self,
        user: &Principal,
        hash: Option<&Secret>,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let mut place = None;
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
                return Err(busy(()));
            }
            if place.is_none() {
                let queue = &self.gateway.access().budget_queue;
                place = Some(queue.enter(self.connection.host, user).map_err(busy)?);
            }
            sleep(TURN_INTERVAL).await;
        }
    }

    fn delays_refusals(&self, user: &Principal) -> bool {
        self.with_failures(user, |failures, now| failures.delays_refusals(now))
    }

    /// Delays the error of an attempt after repeated failures, which slows down clients that retry (SEC-20). A refusal waits
    /// for its turn. Without a turn before `deadline`, the attempt ends like one that could not be checked.
    async fn delay_failure(
        &self,
        user: &Principal,
        error: RequestError,
        deadline: Instant,
    ) -> RequestError {
        let is_delayed = self.delays_refusals(user);
        let mut turn = None;
        if !error.code.is_retriable() {
            turn = self.with_failures(user, |failures, now| {
                failures.schedule_refusal(now, deadline)
            });
        }
        match turn {
            Some(turn) => {
                sleep_until(turn.into()).await;
                error
            }
            None if is_delayed => {
                sleep_until(deadline.into()).await;
                busy(())
            }
            None => error,
        }
    }

    /// The keys of both mechanisms, each with the user's version. Kafka's API can give them different passwords.
    fn password_keys(&self, user: &Principal) -> [(ScramKeys, RaftIndex); 2] {
        let (security, _) = self.gateway.security();
        ScramMechanism::ALL.map(|mechanism| security.keys_of(user, mechanism))
    }

    /// The user's version if one of the keys accepts the password.
    async fn check_password(
        &self,
        user: &Principal,
        password: &Secret,
        keys: [(ScramKeys, RaftIndex); 2],
        deadline: Instant,
    ) -> Result<Option<RaftIndex>, RequestError> {
        let access = self.gateway.access();
        let [(first, first_version), (second, second_version)] = keys;
        // A missing mechanism has the version zero.
        let version = first_version.max(second_version);
        let parts = [&first.stored_key, &second.stored_key, password].map(Secret::expose);
        let hash = access.process_key.sign(user.as_str(), &parts.concat());

        if !self.begin_check(user, Some(&hash), deadline).await? {
            return Ok(None);
        }

        // The budget of checks bounds the attempts that wait here. One that is ahead may have the same password.
        let place = loop {
            if access.passwords.lock().right.get(user) == Some(&hash) {
                break None;
            }
            match access.password_queue.enter(self.connection.host, user) {
                Ok(place) => break Some(place),
                Err(QueueFull::ForUser) if Instant::now() < deadline => sleep(TURN_INTERVAL).await,
                Err(full) => return Err(busy(full)),
            }
        };

        if let Some(_place) = place {
            let turn = timeout(CHECK_TIMEOUT, Arc::clone(&access.hashing).lock_owned()).await;
            let turn = turn.map_err(busy)?;

            // Clients with the same outdated password may all have arrived before the first one was checked.
            if self.with_failures(user, |failures, _| failures.is_known_wrong(&hash)) {
                self.with_failures(user, |failures, _| failures.refund_check());
                return Ok(None);
            }

            let password = password.clone();
            let is_right = spawn_blocking(move || {
                // The thread keeps the turn, even if the caller goes away.
                let _turn = turn;
                first.accepts(&password) || second.accepts(&password)
            });
            if !is_right.await.map_err(busy)? {
                self.with_failures(user, |failures, _| failures.remember_wrong(hash));
                return Ok(None);
            }

            let mut checks = access.passwords.lock();
            if checks.right.len() >= MAX_REMEMBERED {
                checks.right.pop_first();
            }
            checks.right.insert(user.clone(), hash);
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
                self.gateway.confirm_rights(None).await?;
                let confirmed = self.password_keys(&user);
                if confirmed != keys {
                    outcome = self
                        .check_password(&user, &password, confirmed, deadline)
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
                // One gRPC connection can have many such attempts. SCRAM needs no place, because each has its own connection.
                let queue = &self.gateway.access().delay_queue;
                let _place = self
                    .delays_refusals(&user)
                    .then(|| queue.enter(self.connection.host, &user).map_err(busy))
                    .transpose()?;
                Err(self.delay_failure(&user, error, deadline).await)
            }
        }
    }

    /// Answers the first message of a SCRAM client.
    #[boxed]
    pub async fn begin_scram(
        &self,
        mechanism: ScramMechanism,
        message: &[u8],
    ) -> Result<(ScramLogin, String), RequestError> {
        let request = ScramRequest::parse(message).map_err(|why| self.refuse(None, why))?;
        let user = Principal::new(&request.user).map_err(|_| self.refuse(None, WRONG_PASSWORD))?;
        // The salt cannot be taken back later. Every login waits, so that the time does not tell who exists.
        let _unconfirmed = timeout(SALT_TIMEOUT, self.gateway.confirm_rights(None)).await;
        let known = self.gateway.security().0.keys_of(&user, mechanism);
        let nonce = quorate_auth::draw_password(rand::random());
        let (challenge, answer) = request.challenge(known.0.clone(), &nonce);
        Ok((
            ScramLogin {
                user,
                known,
                challenge,
            },
            answer,
        ))
    }

    /// Checks the proof of a SCRAM client. Also returns the node's own proof.
    #[boxed]
    pub async fn finish_scram(
        &self,
        begun: ScramLogin,
        message: &[u8],
    ) -> Result<(Login, String), RequestError> {
        let ScramLogin {
            user,
            known,
            challenge,
        } = begun;
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let has_changed = || self.gateway.security().0.keys_of(&user, known.0.mechanism) != known;

        // Each proof differs, so a repeated wrong password cannot be recognized.
        let attempt = async {
            self.begin_check(&user, None, deadline).await?;
            let answer = challenge.verify(message);
            if answer.is_some() {
                self.with_failures(&user, |failures, _| failures.refund_check());
            } else {
                self.gateway.confirm_rights(None).await?;
            }

            if has_changed() {
                let why = "the user's credentials have just changed; authenticate again";
                return Err(RequestError::new(ErrorCode::LeaderNotAvailable, why));
            }
            answer.ok_or_else(|| self.refuse(Some(&user), WRONG_PASSWORD))
        };

        match attempt.await {
            Ok(answer) => Ok((
                self.connection
                    .named(user, LoginMethod::Password(known.1), None),
                answer,
            )),
            Err(error) => Err(self.delay_failure(&user, error, deadline).await),
        }
    }

    /// Logs in with a token of the cluster's issuer (SEC-17). The login may already have ended, by up to 30 s.
    #[boxed]
    pub async fn by_token(&self, token: &Secret) -> Result<Login, RequestError> {
        self.check_encrypted().await?;
        let issuer = || self.gateway.security().0.issuer.clone();
        let before = issuer();
        let mut outcome = self.check_token(token).await?;
        if outcome.is_err() {
            self.gateway.confirm_rights(None).await?;
            if issuer() != before {
                outcome = self.check_token(token).await?;
            }
        }
        outcome.map_err(|error| self.refuse(None, error.to_string()))
    }

    async fn check_token(&self, token: &Secret) -> Result<Result<Login, TokenError>, RequestError> {
        let Some((issuer, version)) = self.gateway.security().0.issuer.clone() else {
            let why = "this cluster does not accept tokens; configure an issuer with `quorate security tokens`";
            return Ok(Err(TokenError::Invalid(why)));
        };
        let verified = self
            .gateway
            .access()
            .issuer_keys
            .verify(&issuer, token, self.gateway.time())
            .await?;
        Ok(verified.map(|(name, ends)| {
            self.connection
                .named(name, LoginMethod::Token(version), Some(ends))
        }))
    }
}
