//! Accepts connections up to a limit.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::conn::Conn;
use crate::metrics::count_refused_connection;
use crate::peer::Peer;
use crate::quota::{ConnectionQuota, Displaced, OpenConnection};

/// The pause after a failed accept. The usual cause is that the process has run out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// The minimum time between warnings about too many connections.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

/// Accepts the connections of a listener, within a [`ConnectionQuota`].
pub struct Incoming {
    listener: TcpListener,
    quota: Arc<ConnectionQuota>,
    last_warning: Option<Instant>,
}

/// A newly accepted connection.
pub struct Accepted {
    /// The connection itself.
    pub stream: Conn,
    /// The client.
    pub peer: Peer,
    /// Its slot in the port's quota.
    pub open: OpenConnection,
    /// Resolves when the connection must be closed.
    pub displaced: Displaced,
}

impl Incoming {
    /// Wraps a listener. Several listeners may share one quota.
    pub fn new(listener: TcpListener, quota: Arc<ConnectionQuota>) -> Self {
        Self {
            listener,
            quota,
            last_warning: None,
        }
    }

    /// Waits for the next connection. At the limit, either an open connection is closed to make room for the new one,
    /// or the new one is closed at once.
    ///
    /// `needs_login` returns whether a new connection is restricted until it has logged in (SEC-20).
    pub async fn next(&mut self, needs_login: impl Fn() -> bool) -> Accepted {
        let port = self.quota.port;
        loop {
            let (stream, address) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    count_refused_connection(port);
                    warn!(port, %error, "cannot accept a connection; retrying");
                    sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };

            if self.quota.is_full() {
                self.warn_full();
            }

            let local = stream.local_addr().unwrap_or(address).ip();
            let peer = Peer::new(address, local, needs_login());
            let Some((open, displaced)) = self.quota.admit(&peer).await else {
                count_refused_connection(port);
                continue;
            };

            // Ignore a failure, which only increases latency.
            let _result = stream.set_nodelay(true);
            return Accepted {
                stream: Conn::plain(stream),
                peer,
                open,
                displaced,
            };
        }
    }

    fn warn_full(&mut self) {
        let last = self.last_warning;
        if last.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
            self.last_warning = Some(Instant::now());
            warn!(
                port = self.quota.port,
                limit = self.quota.limit,
                "too many connections; idle connections are closed first, then new ones are refused"
            );
        }
    }
}
