//! Reads the credentials of a link, and logs in with SASL (LK-3). A password or token never travels without TLS.

use std::path::PathBuf;
use std::time::Duration;

use quorate_auth::{ScramClient, ScramError, ScramMechanism, Secret, draw_password};
use quorate_link::{SourceError, SourceErrorKind, SourceResult, printable};
use quorate_net::tls::{CERTIFICATE_FILE, ClientFolder, ClientLogin, FolderError, TOKEN_FILE};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::link::socket::Socket;
use crate::link::{requests, responses};

/// The file whose presence turns TLS off.
const PLAINTEXT_FILE: &str = "plaintext";
/// Kafka refuses to renew a session more often.
const MIN_RENEWAL_DELAY: Duration = Duration::from_millis(1_100);
const MAX_RENEWAL_DELAY: Duration = Duration::from_secs(24 * 60 * 60);

/// What a link's directory contains.
#[derive(Debug, Default)]
pub(super) struct LinkCredentials {
    /// `None` if the link does not use TLS.
    pub(super) tls: Option<ClientFolder>,
    pub(super) login: Option<ClientLogin>,
}

/// A SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mechanism {
    Scram(ScramMechanism),
    Plain,
    Bearer,
}

/// Why a login has failed. The connection cannot be used afterward.
#[derive(Debug)]
pub(super) enum LoginFailure {
    /// The broker offers only these other mechanisms.
    NotOffered(Vec<String>),
    /// The broker does not accept the credentials with this mechanism.
    Refused(SourceError),
    /// Another mechanism would not help.
    Other(SourceError),
}

impl From<SourceError> for LoginFailure {
    fn from(error: SourceError) -> Self {
        Self::Other(error)
    }
}

impl Mechanism {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Scram(mechanism) => mechanism.name(),
            Self::Plain => "PLAIN",
            Self::Bearer => "OAUTHBEARER",
        }
    }
}

impl LinkCredentials {
    /// Reads a link's directory. Without one, the link uses neither TLS nor a login.
    pub(super) async fn read(directory: Option<PathBuf>) -> SourceResult<Self> {
        let Some(directory) = directory else {
            return Ok(Self::default());
        };
        let result = spawn_blocking(move || Self::read_blocking(directory))
            .await
            .map_err(stopping)?;
        result.map_err(|error| {
            SourceError::new(SourceErrorKind::Login, printable(&error.to_string()))
        })
    }

    fn read_blocking(directory: PathBuf) -> Result<Self, FolderError> {
        let exists = |path: PathBuf| {
            path.try_exists()
                .map_err(|error| FolderError::new(&path, error))
        };
        if !exists(directory.clone())? {
            return Ok(Self::default());
        }

        let folder = ClientFolder::open(&directory)?;
        let login = folder.login();
        if !exists(directory.join(PLAINTEXT_FILE))? {
            return Ok(Self {
                tls: Some(folder),
                login,
            });
        }

        for file in [TOKEN_FILE, CERTIFICATE_FILE] {
            if exists(directory.join(file))? {
                let why = format!("it needs TLS, which the file `{PLAINTEXT_FILE}` turns off");
                return Err(FolderError::new(&directory.join(file), why));
            }
        }
        Ok(Self { tls: None, login })
    }

    /// The mechanisms that these credentials allow, the best first.
    pub(super) fn mechanisms(&self) -> Vec<Mechanism> {
        let scram = [ScramMechanism::Sha512, ScramMechanism::Sha256].map(Mechanism::Scram);
        match (&self.login, &self.tls) {
            (Some(ClientLogin::Password { .. }), Some(_)) => {
                [&scram[..], &[Mechanism::Plain]].concat()
            }
            (Some(ClientLogin::Password { .. }), None) => scram.into(),
            (Some(ClientLogin::Token(_)), Some(_)) => vec![Mechanism::Bearer],
            _ => Vec::new(),
        }
    }

    /// Logs in, for the first time or again. Returns when to do so again, if the session expires (KIP-368).
    pub(super) async fn log_in(
        &self,
        socket: &mut Socket,
        mechanism: Mechanism,
    ) -> Result<Option<Instant>, LoginFailure> {
        let response = socket
            .call(&requests::sasl_handshake(mechanism.name()))
            .await?;
        if let Some(offered) = socket.decode(&response, responses::sasl_handshake)?? {
            return Err(LoginFailure::NotOffered(offered));
        }

        let lifetime = match (&self.login, mechanism) {
            (Some(ClientLogin::Password { user, password }), Mechanism::Scram(mechanism)) => {
                scram(socket, mechanism, user, password).await?
            }
            (Some(ClientLogin::Password { user, password }), Mechanism::Plain) => {
                let message = [b"\0", user.as_bytes(), b"\0", password.expose()].concat();
                exchange(socket, message, "password").await?.1
            }
            (Some(ClientLogin::Token(token)), Mechanism::Bearer) => bearer(socket, token).await?,
            _ => {
                let message = "the link's credentials have changed to another kind";
                return Err(SourceError::new(SourceErrorKind::Transient, message).into());
            }
        };

        let delay =
            lifetime.map(|lifetime| (lifetime / 4 * 3).clamp(MIN_RENEWAL_DELAY, MAX_RENEWAL_DELAY));
        Ok(delay.map(|delay| Instant::now() + delay))
    }
}

fn stopping(_: tokio::task::JoinError) -> SourceError {
    SourceError::new(SourceErrorKind::Transient, "the node is stopping")
}

fn refused(socket: &Socket, secret: &str, reason: &str) -> LoginFailure {
    let clause = format!(
        "does not accept the link's {secret}; check its directory in link-credentials: {reason}"
    );
    LoginFailure::Refused(socket.error(SourceErrorKind::Login, clause))
}

/// Sends one SASL message. Returns the reply, and the lifetime of the session.
async fn exchange(
    socket: &mut Socket,
    message: Vec<u8>,
    secret: &str,
) -> Result<(Vec<u8>, Option<Duration>), LoginFailure> {
    let response = socket.call(&requests::sasl_authenticate(message)).await?;
    let reply = socket.decode(&response, responses::sasl_authenticate)?;
    reply.map_err(|error| match error.kind {
        SourceErrorKind::Login => refused(socket, secret, &error.message),
        _ => error.into(),
    })
}

async fn scram(
    socket: &mut Socket,
    mechanism: ScramMechanism,
    user: &str,
    password: &Secret,
) -> Result<Option<Duration>, LoginFailure> {
    let failed = |socket: &Socket, error: ScramError| {
        socket.error(
            SourceErrorKind::Login,
            format!("cannot be trusted: {error}"),
        )
    };

    let nonce = draw_password(rand::random());
    let (client, message) = ScramClient::start(mechanism, user, password.clone(), &nonce);
    let (challenge, _) = exchange(socket, message.into(), "password").await?;

    let proof = spawn_blocking(move || client.prove(&challenge))
        .await
        .map_err(stopping)?;
    let (signature, message) = proof.map_err(|error| failed(socket, error))?;
    let (reply, lifetime) = exchange(socket, message.into(), "password").await?;
    signature
        .verify(&reply)
        .map_err(|error| failed(socket, error))?;
    Ok(lifetime)
}

/// Logs in with OAUTHBEARER, where any reply is the description of an error (RFC 7628).
async fn bearer(socket: &mut Socket, token: &Secret) -> Result<Option<Duration>, LoginFailure> {
    let message = [b"n,,\x01auth=Bearer ", token.expose(), b"\x01\x01"].concat();
    let (reply, lifetime) = exchange(socket, message, "token").await?;
    if !reply.is_empty() {
        return Err(refused(
            socket,
            "token",
            &printable(&String::from_utf8_lossy(&reply)),
        ));
    }
    Ok(lifetime)
}
