//! Finds out who calls: by a certificate, a password or a token (SEC-13 to SEC-20).

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_auth::{
    CertificateRole, Login, LoginMethod, Mode, Principal, ScramChallenge, ScramKeys,
    ScramMechanism, ScramRequest, Secret, TokenError, is_nearby, network_of,
};
use quorate_net::Peer;
use quorate_types::{ErrorCode, RaftIndex, RequestError};
use tokio::sync::SemaphorePermit;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::gateway::{Gateway, PasswordChecks};

/// How long a password may wait until it is checked.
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
    let why = "too many logins at a time: try again later";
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
            Some((certificate, role)) => match Principal::new(&certificate.name) {
                Ok(name) => Login {
                    has_super_certificate: *role != CertificateRole::Client,
                    ..nobody.named(
                        name,
                        LoginMethod::Certificate(certificate.fingerprint.clone()),
                        Some(certificate.ends),
                    )
                },
                Err(_) => nobody,
            },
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
            self.gateway.confirm_rights().await?;
        }
        let why = "a password or a token needs TLS: connect with https, with --tls-dir, or with security.protocol=SASL_SSL";
        self.takes_plain_secrets()
            .then_some(())
            .ok_or_else(|| self.refuse(None, why))
    }

    /// The caller of an HTTP request, by its header `authorization` or else by its connection (SEC-16).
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
                return Err(self.refuse(None, "the header `authorization` must be Basic or Bearer"));
            }
        };
        peer.remember(whole, login.clone());
        Ok(login)
    }

    /// A place among those who wait for a check. Callers of one network cannot take all places.
    fn queue_up(&self) -> Result<SemaphorePermit<'_>, RequestError> {
        let queues = &self.gateway.access().password_queues;
        let mut hasher = DefaultHasher::new();
        network_of(self.connection.host).hash(&mut hasher);
        let queue = &queues[hasher.finish() as usize % queues.len()];
        queue.try_acquire().map_err(busy)
    }

    /// Runs `attempt` when a password of this user may be tried (SEC-20).
    async fn in_turn<T>(
        &self,
        user: &Principal,
        attempt: impl Fn(&mut PasswordChecks) -> T,
    ) -> Result<T, RequestError> {
        let try_now = || {
            let mut checks = self.gateway.access().passwords.lock();
            let wait = checks
                .guesses
                .wait(user, self.connection.host, Instant::now());
            wait.is_zero().then(|| attempt(&mut checks))
        };
        if let Some(outcome) = try_now() {
            return Ok(outcome);
        }
        let (_place, deadline) = (self.queue_up()?, Instant::now() + CHECK_TIMEOUT);
        while Instant::now() < deadline {
            // A right password that is being checked ends the wait early.
            sleep(TURN_INTERVAL).await;
            if let Some(outcome) = try_now() {
                return Ok(outcome);
            }
        }
        Err(busy(()))
    }

    /// The user's version if the password is right in this node's image.
    async fn check_password(
        &self,
        user: &Principal,
        password: &Secret,
    ) -> Result<Option<RaftIndex>, RequestError> {
        let (access, host) = (self.gateway.access(), self.connection.host);
        let (keys, version) = self.gateway.security().0.keys_of(user, None);
        let known = (
            version,
            access.process_key.sign(user.as_str(), password.expose()),
        );
        let is_remembered = |checks: &mut PasswordChecks| {
            let is_right = checks.right.get(user) == Some(&known);
            // It counts before it is checked, or a caller could give up each attempt that is not accepted at once.
            if !is_right {
                checks.guesses.on_failure(user, host, Instant::now());
            }
            is_right
        };
        if self.in_turn(user, is_remembered).await? {
            return Ok(Some(version));
        }
        let _place = self.queue_up()?;
        let turn = timeout(CHECK_TIMEOUT, Arc::clone(&access.hashing).lock_owned()).await;
        // The thread keeps the turn, even if the caller goes away.
        let (held, tried) = (turn.map_err(busy)?, password.clone());
        let checked = spawn_blocking(move || (keys.accepts(&tried), held)).await;
        if !checked.is_ok_and(|(is_right, _)| is_right) {
            return Ok(None);
        }
        let mut checks = access.passwords.lock();
        checks.guesses.take_back(user, host);
        if checks.right.len() >= MAX_REMEMBERED {
            checks.right.pop_first();
        }
        checks.right.insert(user.clone(), known);
        Ok(Some(version))
    }

    /// Logs in with a password: SASL/PLAIN, HTTP Basic, or the console's form.
    pub async fn by_password(&self, name: &str, password: Secret) -> Result<Login, RequestError> {
        self.check_encrypted().await?;
        let user = Principal::new(name).map_err(|_| self.refuse(None, WRONG_PASSWORD))?;
        let keys = || self.gateway.security().0.keys_of(&user, None);
        let before = keys();
        let mut version = self.check_password(&user, &password).await?;
        if version.is_none() {
            self.gateway.confirm_rights().await?;
            if keys() != before {
                version = self.check_password(&user, &password).await?;
            }
        }
        let method = version
            .map(LoginMethod::Password)
            .ok_or_else(|| self.refuse(Some(&user), WRONG_PASSWORD))?;
        Ok(self.connection.named(user, method, None))
    }

    /// Answers the first message of a SCRAM client.
    pub async fn begin_scram(
        &self,
        mechanism: ScramMechanism,
        message: &[u8],
    ) -> Result<(ScramLogin, String), RequestError> {
        let request = ScramRequest::parse(message).map_err(|why| self.refuse(None, why))?;
        let user = Principal::new(&request.user).map_err(|_| self.refuse(None, WRONG_PASSWORD))?;
        // The salt cannot be taken back later. Every login waits, so that the time does not tell who exists.
        let _unconfirmed = timeout(SALT_TIMEOUT, self.gateway.confirm_rights()).await;
        let known = self.gateway.security().0.keys_of(&user, Some(mechanism));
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
        let verify = |checks: &mut PasswordChecks| {
            let answer = challenge.verify(message);
            if answer.is_none() {
                checks
                    .guesses
                    .on_failure(&user, self.connection.host, Instant::now());
            }
            answer
        };
        if let Some(answer) = self.in_turn(&user, verify).await? {
            let method = LoginMethod::Password(known.1);
            return Ok((self.connection.named(user, method, None), answer));
        }
        self.gateway.confirm_rights().await?;
        if self
            .gateway
            .security()
            .0
            .keys_of(&user, Some(known.0.mechanism))
            != known
        {
            let why = "the user has just changed: log in again";
            return Err(RequestError::new(ErrorCode::LeaderNotAvailable, why));
        }
        Err(self.refuse(Some(&user), WRONG_PASSWORD))
    }

    /// Logs in with a token of the cluster's issuer (SEC-17).
    pub async fn by_token(&self, token: &Secret) -> Result<Login, RequestError> {
        self.check_encrypted().await?;
        let issuer = || self.gateway.security().0.issuer.clone();
        let before = issuer();
        let mut outcome = self.check_token(token).await?;
        if outcome.is_err() {
            self.gateway.confirm_rights().await?;
            if issuer() != before {
                outcome = self.check_token(token).await?;
            }
        }
        outcome.map_err(|error| self.refuse(None, error.to_string()))
    }

    async fn check_token(&self, token: &Secret) -> Result<Result<Login, TokenError>, RequestError> {
        let Some((issuer, version)) = self.gateway.security().0.issuer.clone() else {
            let why = "this cluster accepts no tokens: `quorate security tokens` names an issuer";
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
