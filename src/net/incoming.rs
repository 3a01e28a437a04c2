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

/// Pause after a failed accept, most often because no file descriptors are left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// How often to log that there are too many connections.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

/// The connections of a listener as they come.
pub struct Incoming {
    listener: TcpListener,
    quota: Arc<ConnectionQuota>,
    last_warning: Option<Instant>,
}

/// A connection from a client.
pub struct Accepted {
    /// The connection itself.
    pub stream: Conn,
    /// The client.
    pub peer: Peer,
    /// Its place among the open connections.
    pub open: OpenConnection,
    /// When to give it up.
    pub displaced: Displaced,
}

impl Incoming {
    /// Accepts connections as far as the quota allows. Several listeners may share one.
    pub fn new(listener: TcpListener, quota: Arc<ConnectionQuota>) -> Self {
        Self {
            listener,
            quota,
            last_warning: None,
        }
    }

    /// Waits for the next connection. Above the limit, another one makes room for it, or it is closed at once.
    /// `needs_login` tells whether a new connection has limits until its login (SEC-20).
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
            // Without this option only latency suffers.
            let _slower = stream.set_nodelay(true);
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
            let (port, limit) = (self.quota.port, self.quota.limit);
            warn!(
                port,
                limit,
                "too many connections; idle connections are closed first, then new ones are refused"
            );
        }
    }
}
