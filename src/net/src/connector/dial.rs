//! Resolves a host name and connects to one of its addresses. Every call resolves the name again.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use quorate_types::Endpoint;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

/// How long an address may stay silent before the next one is tried as well (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of addresses that a [`DialHistory`] remembers.
const MAX_REMEMBERED: usize = 64;

/// The addresses of one name that were tried without reaching the intended node, least recently tried first. They are
/// tried after all others, so that a wrong address that accepts connections cannot hide the right one.
#[derive(Debug, Default)]
pub(crate) struct DialHistory(Mutex<VecDeque<SocketAddr>>);

impl DialHistory {
    /// Moves an address to the end of the order.
    pub(crate) fn demote(&self, address: SocketAddr) {
        let mut tried = self.0.lock();
        tried.retain(|other| *other != address);
        if tried.len() == MAX_REMEMBERED {
            tried.pop_front();
        }
        tried.push_back(address);
    }

    /// Records that the intended node has responded at an address.
    pub(crate) fn confirm(&self, address: SocketAddr) {
        self.0.lock().retain(|other| *other != address);
    }

    /// Resolves a name, and connects to the first of its addresses that accepts. The error is `ConnectionRefused` only
    /// if no address leaves it open whether a process is listening.
    pub(crate) async fn dial(&self, to: &Endpoint) -> io::Result<TcpStream> {
        let addresses = lookup_host((to.host.as_str(), to.port)).await?;
        self.dial_any(addresses.collect()).await
    }

    async fn dial_any(&self, mut addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
        let tried = self.0.lock().clone();
        addresses.sort_by_key(|address| tried.iter().position(|other| other == address));

        let mut addresses = addresses.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut errors = Vec::new();
        loop {
            if let Some(address) = addresses.next() {
                self.demote(address);
                attempts.push(connect(address));
            }
            match timeout(ATTEMPT_DELAY, attempts.next()).await {
                Ok(Some(Ok(stream))) => return Ok(stream),
                Ok(Some(Err(error))) => errors.push(error),
                Ok(None) => break,
                Err(_elapsed) => {}
            }
        }

        let error = errors.into_iter().max_by_key(|error| match error.kind() {
            ErrorKind::ConnectionReset | ErrorKind::HostUnreachable | ErrorKind::TimedOut => 2,
            ErrorKind::ConnectionRefused => 1,
            // This machine cannot use the address at all, for example because it has no IPv6.
            _ => 0,
        });
        Err(error.unwrap_or_else(|| io::Error::other("the name has no address")))
    }
}

/// Like [`DialHistory::dial`], in the resolver's order.
pub(crate) async fn dial(to: &Endpoint) -> io::Result<TcpStream> {
    DialHistory::default().dial(to).await
}

pub(crate) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    // Ignore a failure, which only increases latency.
    let _result = stream.set_nodelay(true);
    Ok(stream)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::net::TcpListener;

    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn addresses_take_turns_until_one_is_confirmed() {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [wrong, right] = listeners.each_ref().map(|it| it.local_addr().unwrap());
        let history = DialHistory::default();
        let dial = async || {
            let stream = history.dial_any(vec![wrong, right]).await.unwrap();
            stream.peer_addr().unwrap()
        };

        assert_eq!(dial().await, wrong);
        assert_eq!(dial().await, right);
        history.confirm(right);
        assert_eq!(dial().await, right);
    }

    #[tokio::test]
    #[cfg_attr(
        not(target_os = "linux"),
        ignore = "needs Linux: fills a backlog of zero"
    )]
    async fn a_silent_address_does_not_hide_the_next_one() {
        // The kernel ignores further attempts while the backlog is full.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let full_listener = socket.listen(0).unwrap();
        let silent = full_listener.local_addr().unwrap();
        let _backlog = connect(silent).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let right = listener.local_addr().unwrap();

        let history = DialHistory::default();
        let dialing = history.dial_any(vec![silent, right]);
        let stream = timeout(Duration::from_secs(20), dialing).await.unwrap();
        assert_eq!(stream.unwrap().peer_addr().unwrap(), right);
    }
}
