//! HTTP/1.1 connections to a registry that is given by its URL.

use std::io;
use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST, USER_AGENT};
use http::{HeaderValue, Request, Uri};
use http_body_util::Full;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate_net::Conn;
use quorate_net::tls::{ClientFolder, ClientLogin};
use quorate_types::Endpoint;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::error::ClientError;
use crate::registry::response::{RegistryError, read_response};

const MAX_IDLE_CONNECTIONS: usize = 16;

/// Trusts the system's CAs, and has no client certificate.
static SYSTEM_TLS: LazyLock<TlsConnector> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    Arc::new(config).into()
});

type Sender = SendRequest<Full<Bytes>>;

pub(super) struct ExternalRegistry {
    pub(super) server: Endpoint,
    host: HeaderValue,
    /// The URL's path, without a trailing slash.
    prefix: String,
    is_encrypted: bool,
    folder: Option<ClientFolder>,
    login: Option<ClientLogin>,
    idle: Mutex<Vec<Sender>>,
}

impl ExternalRegistry {
    pub(super) fn new(
        url: &str,
        folder: Option<ClientFolder>,
        login: Option<ClientLogin>,
    ) -> Result<Self, ClientError> {
        // These errors do not repeat the URL, because it may contain a password.
        if url.contains('@') {
            return Err(ClientError::Invalid(
                "the registry's URL must not contain credentials".to_owned(),
            ));
        }
        let invalid = || {
            let why = "the registry's URL must have the form http[s]://HOST[:PORT][/PATH]";
            ClientError::Invalid(why.to_owned())
        };

        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let (Some(scheme @ ("http" | "https")), Some(authority), None) =
            (uri.scheme_str(), uri.authority(), uri.query())
        else {
            return Err(invalid());
        };
        let is_encrypted = scheme == "https";
        let port = match authority.port_u16() {
            Some(port) => port,
            None if authority.as_str() != authority.host() => return Err(invalid()),
            None if is_encrypted => 443,
            None => 80,
        };

        Ok(Self {
            server: Endpoint {
                host: authority.host().trim_matches(['[', ']']).to_owned(),
                port,
            },
            host: authority.as_str().parse().map_err(|_| invalid())?,
            prefix: uri.path().trim_end_matches('/').to_owned(),
            is_encrypted,
            folder,
            login,
            idle: Mutex::default(),
        })
    }

    /// Sends a request whose URI is relative to the registry's URL. The caller must limit the time.
    pub(super) async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Value, RegistryError> {
        *request.uri_mut() = format!("{}{}", self.prefix, request.uri())
            .parse()
            .map_err(|error| ClientError::Invalid(format!("invalid request: {error}")))?;
        let headers = request.headers_mut();
        headers.insert(HOST, self.host.clone());
        headers.insert(USER_AGENT, HeaderValue::from_static("quorate"));
        if let Some(authorization) = self.authorization()? {
            headers.insert(AUTHORIZATION, authorization);
        }

        // The server may close an idle connection at any moment, so only a request that can be repeated uses one.
        if request.method().is_safe()
            && let Some(sender) = self.take_idle()
        {
            match self.exchange(sender, request.clone()).await {
                Err(RegistryError::Connection(_)) => {}
                result => return result,
            }
        }

        let sender = self
            .connect()
            .await
            .map_err(|error| ClientError::Unreachable(format!("{}: {error}", self.server)))?;
        self.exchange(sender, request).await
    }

    fn take_idle(&self) -> Option<Sender> {
        self.idle.lock().pop()
    }

    fn authorization(&self) -> Result<Option<HeaderValue>, ClientError> {
        let login = self.login.clone();
        let header = match login.or_else(|| self.folder.as_ref()?.login()) {
            None => return Ok(None),
            Some(ClientLogin::Password { user, password }) => {
                let pair = [user.as_bytes(), b":", password.expose()].concat();
                format!("Basic {}", STANDARD.encode(pair)).into_bytes()
            }
            Some(ClientLogin::Token(token)) => [b"Bearer ", token.expose()].concat(),
        };

        let mut header = HeaderValue::from_bytes(&header).map_err(|_| {
            ClientError::Invalid("the registry's token contains control characters".to_owned())
        })?;
        header.set_sensitive(true);
        Ok(Some(header))
    }

    async fn connect(&self) -> io::Result<Sender> {
        let server = &self.server;
        match &self.folder {
            _ if !self.is_encrypted => handshake(Conn::open(server).await?).await,
            Some(folder) => handshake(folder.connect(server).await?).await,
            None => {
                let name = ServerName::try_from(server.host.clone()).map_err(io::Error::other)?;
                handshake(SYSTEM_TLS.connect(name, Conn::open(server).await?).await?).await
            }
        }
    }

    async fn exchange(
        &self,
        mut sender: Sender,
        request: Request<Full<Bytes>>,
    ) -> Result<Value, RegistryError> {
        let broken = |error: hyper::Error| {
            let cause = std::error::Error::source(&error).unwrap_or(&error);
            RegistryError::Connection(format!("{}: {cause}", self.server))
        };
        sender.ready().await.map_err(broken)?;
        let response = sender.send_request(request).await.map_err(broken)?;
        let result = read_response(&self.server, response).await;

        let mut idle = self.idle.lock();
        if matches!(result, Ok(_) | Err(RegistryError::Refused { .. }))
            && idle.len() < MAX_IDLE_CONNECTIONS
        {
            idle.push(sender);
        }
        result
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> io::Result<Sender> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    // The task ends when the sender and its response have been dropped.
    tokio::spawn(connection);
    Ok(sender)
}
