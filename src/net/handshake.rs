//! One port for connections with and without TLS: the first byte tells (SEC-6).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::Mode;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tracing::warn;

use crate::conn::{Conn, Socket};
use crate::incoming::Accepted;
use crate::log_limit::LogLimit;
use crate::peer::Peer;
use crate::quota::OpenConnection;
use crate::tls::{Certificate, NodeTls, chain_fingerprints, explain};

/// The first byte of a TLS handshake. It begins no HTTP request, and as a Kafka length it exceeds the largest request.
const TLS_RECORD: u8 = 0x16;
/// How long each half of a handshake may take, and then a login (SEC-20).
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// A port for clients begins 500 handshakes a second, and 50 at once.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(2);
const HANDSHAKE_BURST: Duration = Duration::from_millis(100);

/// The handshakes of a port. Cheap to clone.
#[derive(Clone)]
pub struct Handshakes {
    tls: NodeTls,
    is_internal: bool,
    /// When the next one may begin.
    next: Arc<Mutex<Instant>>,
    log_limit: Arc<LogLimit>,
}

impl Handshakes {
    /// For a port that clients call.
    pub fn with_clients(tls: NodeTls) -> Self {
        Self {
            tls,
            is_internal: false,
            next: Arc::new(Mutex::new(Instant::now())),
            log_limit: Arc::default(),
        }
    }

    /// For the port that other nodes call.
    pub fn with_nodes(tls: NodeTls) -> Self {
        Self {
            is_internal: true,
            ..Self::with_clients(tls)
        }
    }

    /// Whether new connections have limits until their login.
    pub fn needs_login(&self) -> bool {
        self.tls.mode() == Mode::On
    }

    /// Waits up to `limit` for a caller's first byte, and completes its TLS if it has begun one. `None` if that fails, or
    /// the connection has made room for another.
    pub async fn complete(&self, accepted: Accepted, limit: Duration) -> Option<Accepted> {
        let Accepted {
            mut stream,
            mut peer,
            open,
            mut displaced,
        } = accepted;
        peer.is_internal = self.is_internal;
        let patience = if peer.is_pending() {
            limit.min(STEP_TIMEOUT)
        } else {
            limit
        };
        let first = tokio::select! {
            read = timeout(patience, stream.peek_byte()) => read.ok()?.ok()??,
            _ = &mut displaced => return None,
        };
        if first == TLS_RECORD {
            let Socket::Plain(socket) = stream.socket else {
                return None;
            };
            let shaken = tokio::select! {
                shaken = self.shake_hands(socket, &mut peer, &open) => shaken,
                _ = &mut displaced => return None,
            };
            stream = shaken.inspect_err(|error| self.report(&peer, error)).ok()?;
        } else if self.is_internal && self.needs_login() {
            self.report(
                &peer,
                &io::Error::other("the internal port requires TLS with a node certificate"),
            );
            return None;
        } else if self.is_internal {
            stream.end_when(
                self.tls.plaintext_ends(None),
                "connections between nodes now require TLS",
            );
        }
        if self.is_internal {
            peer.admit();
        }
        if peer.is_pending() {
            let caller = peer.clone();
            let late = async move {
                sleep(STEP_TIMEOUT).await;
                if !caller.is_pending() {
                    std::future::pending().await
                }
            };
            stream.end_when(late, "the client did not authenticate within 10 s");
            stream.limit_until_login(peer.clone());
        }
        Some(Accepted {
            stream,
            peer,
            open,
            displaced,
        })
    }

    async fn shake_hands(
        &self,
        socket: TcpStream,
        peer: &mut Peer,
        open: &OpenConnection,
    ) -> io::Result<Conn> {
        let lacking = || {
            io::Error::new(
                io::ErrorKind::Unsupported,
                "the peer is using TLS, but this node has no certificate in its `tls-dir`",
            )
        };
        let identity = self.tls.identity().ok_or_else(lacking)?;
        let hello = timeout(
            STEP_TIMEOUT,
            LazyConfigAcceptor::new(Acceptor::default(), socket),
        )
        .await??;
        let config = if self.is_internal {
            &identity.for_nodes
        } else {
            self.wait_for_turn().await;
            &identity.for_clients
        };
        open.on_handshake();
        let stream = timeout(STEP_TIMEOUT, hello.into_stream(Arc::clone(config)))
            .await?
            .map_err(explain)?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let shown = chain.first().and_then(Certificate::parse);
        let keys = chain_fingerprints(chain).unwrap_or_default();
        let mut conn = Conn::encrypted(stream);
        peer.is_encrypted = true;
        if let Some(certificate) = shown {
            conn.end_when(self.tls.revocation(keys), "the certificate is revoked");
            let role = certificate.role_in(&identity.own.domain);
            peer.certificate = Some((Arc::new(certificate), role));
        }
        Ok(conn)
    }

    async fn wait_for_turn(&self) {
        let mut next = self.next.lock().await;
        if *next > Instant::now() + HANDSHAKE_BURST {
            sleep_until(*next - HANDSHAKE_BURST).await;
        }
        *next = (*next).max(Instant::now()) + HANDSHAKE_INTERVAL;
    }

    fn report(&self, peer: &Peer, error: &io::Error) {
        use io::ErrorKind as E;
        let is_gone = matches!(
            error.kind(),
            E::UnexpectedEof | E::ConnectionReset | E::TimedOut | E::BrokenPipe
        );
        // While certificates are handed out, nodes try TLS first.
        let is_early = self.is_internal && error.kind() == E::Unsupported && !self.needs_login();
        if is_gone || is_early {
            return;
        }
        self.tls.note_failure(peer.address.ip(), error.to_string());
        if self.log_limit.allows(peer.address.ip(), "handshake") {
            warn!(target: "quorate::audit", peer = %peer.address, %error, "refused a connection");
        }
    }
}
