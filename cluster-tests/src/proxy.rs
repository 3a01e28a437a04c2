//! A TCP proxy that loses a node's answers. Each connection works for a while; then the proxy drops the
//! answers but still forwards requests, and soon after the first lost answer it cuts the connection. The
//! client cannot tell whether its last requests took effect.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::Endpoint;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// How long a connection works: minimum and maximum in milliseconds.
const WORKING_MS: (u64, u64) = (20, 400);
/// Time from the first lost answer to the cut: minimum and maximum in milliseconds.
const CUT_DELAY_MS: (u64, u64) = (0, 30);
/// The most bytes of an answer that are forwarded at once.
const BUFFER: usize = 64 << 10;

struct ProxyState {
    to: Endpoint,
    losing: AtomicBool,
    rng: Mutex<StdRng>,
    connections_cut: AtomicU64,
    bytes_lost: AtomicU64,
}

/// A proxy on its own loopback port. Dropping it ends its connections.
pub struct LossyProxy {
    at: Endpoint,
    state: Arc<ProxyState>,
    _accepts: JoinSet<()>,
}

impl LossyProxy {
    /// Starts a proxy for the node at `to`, which may be down. It loses no answers until
    /// [`set_losing`](Self::set_losing); `seed` draws the times.
    ///
    /// # Errors
    /// If loopback has no free port.
    pub async fn start(to: Endpoint, seed: u64) -> io::Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let at = Endpoint {
            host: "127.0.0.1".to_owned(),
            port: listener.local_addr()?.port(),
        };
        let state = Arc::new(ProxyState {
            to,
            losing: AtomicBool::new(false),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            connections_cut: AtomicU64::new(0),
            bytes_lost: AtomicU64::new(0),
        });
        let mut accepts = JoinSet::new();
        accepts.spawn(accept(listener, Arc::clone(&state)));
        Ok(Self {
            at,
            state,
            _accepts: accepts,
        })
    }

    /// The proxy's address.
    pub fn at(&self) -> &Endpoint {
        &self.at
    }

    /// Starts or stops losing answers.
    pub fn set_losing(&self, losing: bool) {
        self.state.losing.store(losing, Ordering::Relaxed);
    }

    /// Number of connections cut so far.
    pub fn connections_cut(&self) -> u64 {
        self.state.connections_cut.load(Ordering::Relaxed)
    }

    /// Bytes of answers dropped so far.
    pub fn bytes_lost(&self) -> u64 {
        self.state.bytes_lost.load(Ordering::Relaxed)
    }
}

async fn accept(listener: TcpListener, state: Arc<ProxyState>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            // A connection that is gone before it is accepted does not matter.
            accepted = listener.accept() => if let Ok((client, _)) = accepted {
                connections.spawn(pass(client, Arc::clone(&state)));
            },
            Some(_ended) = connections.join_next() => {}
        }
    }
}

/// Serves a connection until either side ends it or it is cut.
async fn pass(client: TcpStream, state: Arc<ProxyState>) {
    // The node is down: close the client's connection, too.
    let Ok(node) = TcpStream::connect((state.to.host.as_str(), state.to.port)).await else {
        return;
    };
    for stream in [&client, &node] {
        if stream.set_nodelay(true).is_err() {
            return;
        }
    }
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_node, mut to_node) = node.into_split();
    let answers = async {
        let mut answer = vec![0; BUFFER];
        let mut next_change = state.after(WORKING_MS);
        let mut cut_at = None;
        let mut losing = false;
        loop {
            tokio::select! {
                read = from_node.read(&mut answer) => {
                    let bytes = read.unwrap_or(0);
                    if bytes == 0 {
                        return;
                    }
                    if losing {
                        state.bytes_lost.fetch_add(bytes as u64, Ordering::Relaxed);
                        cut_at.get_or_insert_with(|| state.after(CUT_DELAY_MS));
                    } else if to_client.write_all(&answer[..bytes]).await.is_err() {
                        return;
                    }
                }
                () = sleep_until(next_change), if !losing => {
                    losing = state.losing.load(Ordering::Relaxed);
                    next_change = state.after(WORKING_MS);
                }
                () = sleep_until(cut_at.unwrap_or(next_change)), if cut_at.is_some() => {
                    state.connections_cut.fetch_add(1, Ordering::Relaxed);
                    return;
                }
            }
        }
    };
    tokio::select! {
        () = answers => {}
        _ended = copy(&mut from_client, &mut to_node) => {}
    }
}

impl ProxyState {
    fn after(&self, (from, to): (u64, u64)) -> Instant {
        let drawn = self.rng.lock().random_range(from..=to);
        Instant::now() + Duration::from_millis(drawn)
    }
}
