//! Opens outgoing connections, with or without TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use quorate_auth::Mode;
use quorate_types::Endpoint;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::conn::Conn;
use crate::connector::dial::{DialHistory, connect, dial};
use crate::tls::{
    CertificateRejected, ClientFolder, NodeTls, chain_fingerprints, explain, web_client,
};

/// The timeout of a TLS handshake. It is long, because a busy node rate-limits handshakes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of each step of [`NodeTls::probe`].
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of [`NodeTls::rejection_by`]. It is short, because it delays the report of a node that has vanished.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of each request of [`NodeTls::get`].
const GET_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum size of a document that [`NodeTls::get`] fetches, in bytes.
const MAX_DOCUMENT: usize = 1 << 20;
/// The maximum number of redirects that [`NodeTls::get`] follows.
const MAX_REDIRECTS: usize = 3;

/// The security protocol of outgoing connections. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub enum Transport {
    /// Never uses TLS.
    #[default]
    Plaintext,
    /// Always uses TLS, and verifies the node's host name.
    Client(ClientFolder),
    /// Connects one node to another. Uses TLS if both have a certificate (SEC-10).
    Node(NodeTls),
}

async fn encrypt(
    stream: TcpStream,
    to: &Endpoint,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(to.host.clone()).map_err(io::Error::other)?;
    let result = timeout(
        HANDSHAKE_TIMEOUT,
        TlsConnector::from(config).connect(name, stream),
    )
    .await?;

    result.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::new(
            error.kind(),
            "TLS: the peer closed the connection, possibly because it has no certificate",
        ),
        _ => explain(error),
    })
}

impl Transport {
    /// Opens a connection. `limit` applies only to the TCP connect, not to the TLS handshake.
    pub(crate) async fn open(
        &self,
        to: &Endpoint,
        history: &DialHistory,
        limit: Duration,
    ) -> io::Result<Conn> {
        let stream = timeout(limit, history.dial(to)).await??;
        match self {
            Self::Plaintext => Ok(Conn::plain(stream)),
            Self::Client(folder) => encrypt(stream, to, folder.config())
                .await
                .map(Conn::encrypted),
            Self::Node(tls) if !tls.has_certificate() => tls.without_tls(stream, to),
            // In TLS 1.3, the client's handshake succeeds before the server has verified the client's certificate. So
            // while plaintext is still allowed, a probe is needed to find out whether TLS works.
            Self::Node(tls) if tls.may_fall_back(to) => {
                let address = stream.peer_addr()?;
                // Check again after the probe, because the mode may have changed or another probe may have succeeded.
                if tls.probe_on(stream, to).await.is_err() && tls.may_fall_back(to) {
                    return tls.without_tls(timeout(limit, connect(address)).await??, to);
                }
                tls.with_tls(timeout(limit, connect(address)).await??, to)
                    .await
            }
            Self::Node(tls) => tls.with_tls(stream, to).await,
        }
    }
}

impl ClientFolder {
    /// Opens a TLS connection for a protocol other than HTTP, and verifies the server's host name.
    ///
    /// # Errors
    /// As for [`Conn::open`], and if the handshake fails or takes 10 s.
    pub async fn connect(&self, to: &Endpoint) -> io::Result<Conn> {
        let mut config = ClientConfig::clone(&self.config());
        config.alpn_protocols.clear();

        let stream = encrypt(dial(to).await?, to, Arc::new(config)).await?;
        Ok(Conn::encrypted(stream))
    }
}

impl NodeTls {
    fn without_tls(&self, stream: TcpStream, to: &Endpoint) -> io::Result<Conn> {
        if self.mode() == Mode::On {
            return Err(io::Error::other(
                "security is on, but this node has no certificate in its `tls-dir`",
            ));
        }

        let mut conn = Conn::plain(stream);
        conn.end_when(
            self.wait_until_tls_required(Some(to.clone())),
            "connections between nodes now require TLS",
        );
        Ok(conn)
    }

    async fn with_tls(&self, stream: TcpStream, to: &Endpoint) -> io::Result<Conn> {
        let identity = self
            .identity()
            .ok_or_else(|| io::Error::other("this node has no certificate"))?;
        let encrypted = encrypt(stream, to, Arc::clone(&identity.dialing)).await?;

        let chain = encrypted
            .get_ref()
            .1
            .peer_certificates()
            .unwrap_or_default();
        let keys = chain_fingerprints(chain).unwrap_or_default();

        let mut conn = Conn::encrypted(encrypted);
        conn.end_when(self.wait_until_revoked(keys), "the certificate is revoked");
        Ok(conn)
    }

    /// Checks that this node and another one accept each other's certificates. If they do, the plaintext connections to
    /// that node are closed, and reopened with TLS.
    ///
    /// # Errors
    /// A certificate is rejected, or the node does not respond within 2 s.
    pub async fn probe(&self, node: &Endpoint) -> io::Result<()> {
        self.probe_on(timeout(PROBE_TIMEOUT, dial(node)).await??, node)
            .await
    }

    /// Finds out why another node rejects this node's certificate, which the error of a gRPC call does not show. The
    /// reason is a clause that can follow "it", such as "is revoked".
    ///
    /// Returns `None` if this node has no certificate, or if the other node does not reject it within 1 s.
    pub async fn rejection_by(&self, node: &Endpoint) -> Option<&'static str> {
        if !self.has_certificate() {
            return None;
        }

        let outcome = timeout(REJECTION_TIMEOUT, self.probe(node)).await.ok()?;
        let error = outcome.err()?;
        let rejection = error.get_ref()?.downcast_ref::<CertificateRejected>()?;
        Some(rejection.0)
    }

    async fn probe_on(&self, stream: TcpStream, node: &Endpoint) -> io::Result<()> {
        let exchange = async {
            let mut conn = self.with_tls(stream, node).await?;
            // An HTTP/2 server responds to this preface with its settings.
            conn.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
            conn.flush().await?;
            conn.read_u8().await.map(drop)
        };

        let outcome = timeout(PROBE_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));
        self.set_reached(node, outcome.is_ok());
        outcome
    }

    /// Fetches a document of up to 1 MiB over HTTPS. It trusts the system's CAs and those in the node's TLS directory,
    /// and follows up to three redirects to HTTPS URLs. Each request may take 4 s.
    ///
    /// # Errors
    /// The URL is not HTTPS, the server is unreachable or untrusted, or the response status is not 200.
    pub async fn get(&self, url: &str) -> io::Result<Bytes> {
        let mut uri: http::Uri = url.parse().map_err(io::Error::other)?;
        for _ in 0..=MAX_REDIRECTS {
            let response = self.get_once(&uri).await?;
            let status = response.status();
            if status == http::StatusCode::OK {
                return Ok(response.into_body());
            }

            let location = match response.headers().get(http::header::LOCATION) {
                Some(location) if status.is_redirection() => location,
                _ => {
                    return Err(io::Error::other(format!(
                        "the server responded with {status}"
                    )));
                }
            };

            let mut target = http::Uri::try_from(location.as_bytes())
                .map_err(io::Error::other)?
                .into_parts();
            if target.scheme.is_none() {
                target.scheme = uri.scheme().cloned();
                target.authority = uri.authority().cloned();
            }
            uri = http::Uri::from_parts(target).map_err(io::Error::other)?;
        }
        Err(io::Error::other("there are too many redirects"))
    }

    async fn get_once(&self, uri: &http::Uri) -> io::Result<http::Response<Bytes>> {
        let (Some("https"), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
            return Err(io::Error::other("the address must begin with https://"));
        };
        let server = Endpoint {
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port: authority.port_u16().unwrap_or(443),
        };

        let request = http::Request::get(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(http::header::HOST, authority.as_str())
            .header(http::header::USER_AGENT, "quorate")
            .body(Empty::<Bytes>::new())
            .map_err(io::Error::other)?;

        let tls = self.clone();
        let roots = tokio::task::spawn_blocking(move || tls.web_roots()).await?;

        let exchange = async {
            let stream = encrypt(
                dial(&server).await?,
                &server,
                web_client(roots, None, b"http/1.1"),
            )
            .await?;
            let handshake =
                hyper::client::conn::http1::handshake(TokioIo::new(Conn::encrypted(stream))).await;
            let (mut sender, connection) = handshake.map_err(io::Error::other)?;

            let response = async move {
                let response = sender
                    .send_request(request)
                    .await
                    .map_err(io::Error::other)?;
                let (head, body) = response.into_parts();
                let body = Limited::new(body, MAX_DOCUMENT).collect().await;
                Ok(http::Response::from_parts(
                    head,
                    body.map_err(io::Error::other)?.to_bytes(),
                ))
            };
            tokio::join!(response, connection).0
        };
        timeout(GET_TIMEOUT, exchange).await?
    }
}
