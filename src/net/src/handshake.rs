//! Performs the TLS handshakes of a port. A port serves both TLS and plaintext, distinguished by the first byte (SEC-6).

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

/// The first byte of a TLS handshake. No HTTP request begins with it, and a Kafka request that did would be too large.
const TLS_RECORD: u8 = 0x16;
/// The timeout for each of these steps: receiving the `ClientHello`, completing the handshake, and logging in (SEC-20).
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// This interval and `HANDSHAKE_BURST` limit a client port to 500 handshakes per second, with bursts of 50.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(2);
const HANDSHAKE_BURST: Duration = Duration::from_millis(100);

/// Performs and rate-limits the TLS handshakes of one port. Cheap to clone.
#[derive(Clone)]
pub struct Handshakes {
    tls: NodeTls,
    /// Whether this is the internal port, which only other nodes connect to.
    is_internal: bool,
    /// The time at which the next handshake may begin, not counting the burst allowance.
    next_allowed: Arc<Mutex<Instant>>,
    log_limit: Arc<LogLimit>,
}

impl Handshakes {
    /// Creates the handshakes for a port that clients connect to.
    pub fn with_clients(tls: NodeTls) -> Self {
        Self {
            tls,
            is_internal: false,
            next_allowed: Arc::new(Mutex::new(Instant::now())),
            log_limit: Arc::default(),
        }
    }

    /// Creates the handshakes for the internal port, which other nodes connect to.
    pub fn with_nodes(tls: NodeTls) -> Self {
        Self {
            is_internal: true,
            ..Self::with_clients(tls)
        }
    }

    /// Whether new connections are restricted until they have logged in.
    pub fn needs_login(&self) -> bool {
        self.tls.mode() == Mode::On
    }

    /// Waits up to `limit` for the peer's first byte, and completes the TLS handshake if the peer has begun one. Returns
    /// `None` if either step fails, or if the connection must be closed to make room for a newer one.
    pub async fn complete(&self, accepted: Accepted, limit: Duration) -> Option<Accepted> {
        let Accepted {
            mut stream,
            mut peer,
            open,
            mut displaced,
        } = accepted;
        peer.is_internal = self.is_internal;

        let first_byte_timeout = if peer.is_pending() {
            limit.min(STEP_TIMEOUT)
        } else {
            limit
        };
        let first = tokio::select! {
            result = timeout(first_byte_timeout, stream.peek_byte()) => result.ok()?.ok()??,
            _ = &mut displaced => return None,
        };

        if first == TLS_RECORD {
            let Socket::Plain(socket) = stream.socket else {
                return None;
            };
            let result = tokio::select! {
                result = self.handshake(socket, &mut peer, &open) => result,
                _ = &mut displaced => return None,
            };
            stream = result.inspect_err(|error| self.report(&peer, error)).ok()?;
        } else if self.is_internal && self.needs_login() {
            self.report(
                &peer,
                &io::Error::other("the internal port requires TLS with a node certificate"),
            );
            return None;
        } else if self.is_internal {
            stream.end_when(
                self.tls.wait_until_tls_required(None),
                "connections between nodes now require TLS",
            );
        }

        if self.is_internal {
            peer.admit();
        }

        if peer.is_pending() {
            let caller = peer.clone();
            let login_timeout = async move {
                sleep(STEP_TIMEOUT).await;
                if !caller.is_pending() {
                    // The peer has logged in, so the timeout never fires.
                    std::future::pending().await
                }
            };
            stream.end_when(login_timeout, "the client did not authenticate within 10 s");
            stream.limit_until_login(peer.clone());
        }

        Some(Accepted {
            stream,
            peer,
            open,
            displaced,
        })
    }

    async fn handshake(
        &self,
        socket: TcpStream,
        peer: &mut Peer,
        open: &OpenConnection,
    ) -> io::Result<Conn> {
        let no_certificate = || {
            io::Error::new(
                io::ErrorKind::Unsupported,
                "the peer is using TLS, but this node has no certificate in its `tls-dir`",
            )
        };
        let identity = self.tls.identity().ok_or_else(no_certificate)?;

        let hello = timeout(
            STEP_TIMEOUT,
            LazyConfigAcceptor::new(Acceptor::default(), socket),
        )
        .await??;

        let config = if self.is_internal {
            &identity.for_nodes
        } else {
            self.wait_for_rate_limit().await;
            &identity.for_clients
        };
        open.on_handshake();
        let stream = timeout(STEP_TIMEOUT, hello.into_stream(Arc::clone(config)))
            .await?
            .map_err(explain)?;

        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let certificate = chain.first().and_then(Certificate::parse);
        let keys = chain_fingerprints(chain).unwrap_or_default();
        let mut conn = Conn::encrypted(stream);
        peer.is_encrypted = true;

        if let Some(certificate) = certificate {
            conn.end_when(
                self.tls.wait_until_revoked(keys),
                "the certificate is revoked",
            );
            let role = certificate.role_in(&identity.own.domain);
            peer.certificate = Some((Arc::new(certificate), role));
        }
        Ok(conn)
    }

    /// Waits until the rate limit allows another handshake.
    async fn wait_for_rate_limit(&self) {
        let mut next = self.next_allowed.lock().await;
        if *next > Instant::now() + HANDSHAKE_BURST {
            sleep_until(*next - HANDSHAKE_BURST).await;
        }
        *next = (*next).max(Instant::now()) + HANDSHAKE_INTERVAL;
    }

    /// Records and logs a failed handshake, unless the failure is expected.
    fn report(&self, peer: &Peer, error: &io::Error) {
        use io::ErrorKind as E;
        let is_disconnect = matches!(
            error.kind(),
            E::UnexpectedEof | E::ConnectionReset | E::TimedOut | E::BrokenPipe
        );
        // While certificates are being rolled out, a node that has one tries TLS even with nodes that do not.
        let is_rollout = self.is_internal && error.kind() == E::Unsupported && !self.needs_login();
        if is_disconnect || is_rollout {
            return;
        }

        self.tls.note_failure(peer.address.ip(), error.to_string());
        if self.log_limit.allows(peer.address.ip(), "handshake") {
            warn!(target: "quorate::audit", peer = %peer.address, %error, "refused a connection");
        }
    }
}
