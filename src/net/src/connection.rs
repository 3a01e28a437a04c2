//! Accepted HTTP connections. A connection is closed when it is idle, or when it is *displaced*: the port is at its
//! connection limit, and a newer connection takes its slot.
//!
//! An HTTP/2 client responds to the server's pings, so a live client sends something every few seconds. Half-open
//! connections, port scanners and forgotten telnet sessions send nothing, and are closed. HTTP/1.1 has no pings, so its
//! connections stay open much longer once they have sent a request. A worker whose job blocks its event loop is silent too,
//! so a [protected](Peer::protect_for) connection stays open.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use quorate_auth::SharedPermit;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::transport::server::Connected;
use tracing::warn;

use crate::conn::Conn;
use crate::connector::{SERVER_KEEPALIVE_INTERVAL, SERVER_KEEPALIVE_TIMEOUT};
use crate::incoming::Accepted;
use crate::log_limit::LogLimit;
use crate::peer::Peer;
use crate::quota::{Displaced, OpenConnection};

/// The end of an HTTP/1.1 request's headers. The HTTP/2 connection preface contains the same sequence.
const HEADER_END: &[u8] = b"\r\n\r\n";

/// The start of the HTTP/2 connection preface. No HTTP/1.1 method begins with it.
const PREFACE_START: &[u8] = b"PRI";
/// How long an HTTP/1.1 connection may wait for its next request. A load balancer must close it first, because a request
/// that meets the node's close fails with 502. The common ones keep idle connections for 60 to 600 s.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(620);

/// An HTTP/2 client that has been silent for this long has not answered a ping.
const PING_SILENCE: Duration = SERVER_KEEPALIVE_INTERVAL.saturating_add(SERVER_KEEPALIVE_TIMEOUT);

/// Whether a connection's first byte indicates Kafka's protocol. A Kafka request begins with its length, whose first
/// byte is 0, whereas HTTP begins with a letter.
pub(crate) fn is_kafka(first: u8) -> bool {
    first == 0
}

/// Whether a connection's first bytes are consistent with the HTTP/2 preface, which begins with `PRI * HTTP/2.0`.
fn may_be_http2_preface(bytes: &[u8]) -> bool {
    PREFACE_START.starts_with(&bytes[..bytes.len().min(PREFACE_START.len())])
}

/// Limits of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The maximum number of open connections. [`ConnectionQuota`](crate::ConnectionQuota) enforces it.
    pub connections: usize,
    /// A connection that has sent nothing for this long is closed, unless it is an HTTP/1.1 connection that has sent a
    /// request and reads its responses.
    pub idle: Duration,
    /// A new connection that has not sent its first byte after this long is closed.
    pub first_byte: Duration,
}

pub(crate) fn connections(
    accepted: impl Stream<Item = Accepted>,
    limits: ConnectionLimits,
) -> impl Stream<Item = io::Result<Connection>> {
    let log_limit = Arc::new(LogLimit::default());
    accepted.map(move |accepted| Ok(Connection::new(accepted, limits, Arc::clone(&log_limit))))
}

/// An accepted connection. It occupies one slot of the port's connection limit while it is open.
pub struct Connection {
    stream: Conn,
    peer: Peer,
    limits: ConnectionLimits,
    /// The time at which the peer was last known to be alive.
    last_active: Instant,
    has_received: bool,
    /// The bytes that [`Self::detect_http1`] has read, until the server reads them.
    unread: Bytes,
    /// With HTTP/1.1, a successful write shows that the peer is alive: a browser that is reading a stream sends nothing.
    is_http1: bool,
    /// Whether the peer has stopped reading, so that a response holds its memory.
    is_write_blocked: bool,
    idle_timer: Pin<Box<Sleep>>,
    log_limit: Arc<LogLimit>,
    /// The number of bytes of [`HEADER_END`] that the input has matched so far.
    header_end_bytes_matched: usize,
    /// This connection's place in the port's connection quota.
    quota_slot: OpenConnection,
    /// Resolves when the node closes the connection, to make room or because its login has ended. `None` after that.
    close_signal: Option<Displaced>,
    /// The Tokio runtime to which the connection should move, once the server has chosen one (S25).
    pub(crate) new_runtime: Arc<OnceLock<Handle>>,
    has_moved: bool,
    window_permit: Option<SharedPermit>,
}

impl Connection {
    fn new(accepted: Accepted, limits: ConnectionLimits, log_limit: Arc<LogLimit>) -> Self {
        let now = Instant::now();
        Self {
            stream: accepted.stream,
            peer: accepted.peer,
            limits,
            last_active: now,
            has_received: false,
            unread: Bytes::new(),
            is_http1: false,
            is_write_blocked: false,
            idle_timer: Box::pin(sleep_until(now + limits.first_byte.min(PING_SILENCE))),
            log_limit,
            header_end_bytes_matched: 0,
            quota_slot: accepted.open,
            close_signal: Some(accepted.displaced),
            new_runtime: Arc::default(),
            has_moved: false,
            window_permit: None,
        }
    }

    /// Waits for the first bytes, and returns whether they begin an HTTP/1 request.
    ///
    /// # Errors
    /// If the connection is closed first.
    pub async fn detect_http1(&mut self) -> io::Result<bool> {
        let mut start = vec![0; PREFACE_START.len()];
        self.read_exact(&mut start).await?;
        self.is_http1 = start != PREFACE_START;
        self.unread = start.into();
        Ok(self.is_http1)
    }

    /// Keeps the permit for the connection's HTTP/2 window until the connection is closed.
    pub fn hold_window(&mut self, permit: SharedPermit) {
        self.window_permit = Some(permit);
    }

    /// Moves the socket to `new_runtime`, if that has been set and the socket has not moved yet.
    fn move_to_new_runtime(&mut self) -> io::Result<()> {
        if !self.has_moved
            && let Some(runtime) = self.new_runtime.get()
        {
            let _guard = runtime.enter();
            self.stream.move_to_current_runtime()?;
            self.has_moved = true;
        }
        Ok(())
    }

    /// Rejects a Kafka client without responding. The client would read the start of an HTTP response as the length of
    /// a huge message, and run out of memory.
    fn check_first_bytes(&self, bytes: &[u8]) -> io::Result<()> {
        if self.has_received || !bytes.first().is_some_and(|first| is_kafka(*first)) {
            return Ok(());
        }

        let why = "the client is using the Kafka protocol, which is served only on the `listen` and \
             `kafka-listen` ports";
        let peer = self.peer.address;
        if self.log_limit.allows(peer.ip(), why) {
            warn!(%peer, why, "closed a connection");
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, why))
    }

    /// Scans the input for the end of the first request's headers. Until the headers are complete, the connection may
    /// be closed to make room for a new one.
    fn scan_for_request(&mut self, bytes: &[u8]) {
        for byte in bytes {
            if self.header_end_bytes_matched == HEADER_END.len() {
                break;
            }
            self.header_end_bytes_matched = match *byte {
                byte if byte == HEADER_END[self.header_end_bytes_matched] => {
                    self.header_end_bytes_matched + 1
                }
                b'\r' => 1,
                _ => 0,
            };
        }

        self.report_request_if_complete();
    }

    /// Tells the port's quota that this connection has sent a request, if the first request's headers are complete.
    fn report_request_if_complete(&self) {
        if self.header_end_bytes_matched == HEADER_END.len() {
            self.quota_slot.on_request();
        }
    }

    /// Fails once the node has closed the connection. Both reads and writes check this, because a stalled client can
    /// leave the server blocked in a read or in a write.
    fn check_open(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if let Some(close_signal) = &mut self.close_signal
            && Pin::new(close_signal).poll(cx).is_pending()
        {
            return Ok(());
        }

        self.close_signal = None;
        let why =
            "the connection was closed because its login has ended, or to make room for a new one";
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, why))
    }

    fn note_write(&mut self, result: &Poll<io::Result<usize>>) {
        self.is_write_blocked = result.is_pending();
        if self.is_http1 && matches!(result, Poll::Ready(Ok(_))) {
            self.last_active = Instant::now();
        }
    }

    /// Ready when the peer has been silent for too long. The timer is reset only when it fires,
    /// because reads are frequent.
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let has_request = self.header_end_bytes_matched == HEADER_END.len();
        let timeout = if self.is_http1 && has_request && !self.is_write_blocked {
            KEEP_ALIVE_TIMEOUT
        } else if self.is_http2() {
            self.limits.idle.min(PING_SILENCE)
        } else if self.has_received {
            self.limits.idle
        } else {
            self.limits.first_byte
        };

        loop {
            std::task::ready!(self.idle_timer.as_mut().poll(cx));
            let now = Instant::now();
            let mut deadline = self.last_active + timeout;
            if deadline <= now {
                if !self.excuses_silence(now) {
                    let message = format!("the peer sent nothing for {timeout:?}");
                    return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, message));
                }
                deadline = now + timeout;
            }
            // A blocked write can shorten the timeout.
            let next_check = deadline.min(now + self.limits.idle);
            self.idle_timer.as_mut().reset(next_check);
        }
    }

    fn is_http2(&self) -> bool {
        self.has_received && !self.is_http1
    }

    /// Whether a peer that has been silent for too long gets more time.
    fn excuses_silence(&self, now: Instant) -> bool {
        if self.peer.is_protected() {
            // The peer's operating system answers these probes even while its process is blocked.
            self.stream
                .keep_alive(SERVER_KEEPALIVE_INTERVAL, SERVER_KEEPALIVE_INTERVAL);
            self.peer.set_unresponsive(true);
            return true;
        }

        // If the timer is this late, this process was stalled, and may not have sent its ping.
        self.is_http2() && now > self.idle_timer.deadline() + SERVER_KEEPALIVE_INTERVAL
    }

    /// Checks for silence while a write is blocked, because the HTTP/2 server then may not read.
    fn check_blocked<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_pending() && self.is_http2() {
            return self.poll_idle(cx).map(Err);
        }
        result
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        self.move_to_new_runtime()?;

        // The quota ignores requests from a peer that has not logged in. Report on every poll, so that a request sent
        // before the login protects the connection from eviction afterward (logging in wakes this task).
        self.report_request_if_complete();

        if !self.unread.is_empty() {
            let count = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread.split_to(count));
            return Poll::Ready(Ok(()));
        }

        let before = buffer.filled().len();
        match Pin::new(&mut self.stream).poll_read(cx, buffer) {
            Poll::Ready(result) => {
                let bytes = &buffer.filled()[before..];
                let result = result.and_then(|()| self.check_first_bytes(bytes));
                self.scan_for_request(bytes);

                if !self.has_received {
                    self.is_http1 = !may_be_http2_preface(bytes);
                }
                self.last_active = Instant::now();
                self.has_received = true;
                self.peer.set_unresponsive(false);
                Poll::Ready(result)
            }
            Poll::Pending => self.poll_idle(cx).map(Err),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        self.move_to_new_runtime()?;
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note_write(&result);
        self.check_blocked(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        self.move_to_new_runtime()?;
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.note_write(&result);
        self.check_blocked(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.check_blocked(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.peer.clone()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::net::SocketAddr;

    use futures::StreamExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::{ConnectionQuota, Incoming};

    const SHORT: Duration = Duration::from_millis(50);

    async fn listening(
        connections: usize,
        first_byte: Duration,
    ) -> (
        SocketAddr,
        Pin<Box<impl Stream<Item = io::Result<Connection>>>>,
    ) {
        let limits = ConnectionLimits {
            connections,
            idle: first_byte * 4,
            first_byte,
        };
        listening_with(limits).await
    }

    async fn listening_with(
        limits: ConnectionLimits,
    ) -> (
        SocketAddr,
        Pin<Box<impl Stream<Item = io::Result<Connection>>>>,
    ) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let all = Incoming::new(listener, ConnectionQuota::new("test", limits.connections));
        let accepted = futures::stream::unfold(all, async |mut incoming| {
            Some((incoming.next(|| false).await, incoming))
        });
        (at, Box::pin(super::connections(accepted, limits)))
    }

    #[tokio::test]
    async fn a_connection_with_half_a_request_makes_room() {
        for (sent, makes_room) in [
            ("", true),
            ("GET / HTTP/1.1\r\n", true),
            ("GET /\r\r\n\r\n", false),
        ] {
            let (at, mut incoming) = listening(1, Duration::from_secs(60)).await;
            let mut first = TcpStream::connect(at).await.unwrap();
            let mut accepted = incoming.next().await.unwrap().unwrap();
            first.write_all(sent.as_bytes()).await.unwrap();
            for _ in 0..sent.len() {
                accepted.read_u8().await.unwrap();
            }
            let serving = tokio::spawn(async move { accepted.read_u8().await });
            let mut second = TcpStream::connect(at).await.unwrap();
            let is_accepted = tokio::select! {
                _ = incoming.next() => true,
                _ = second.read_u8() => false,
            };
            assert_eq!(is_accepted, makes_room, "{sent:?}");
            drop(first);
            let kind = serving.await.unwrap().unwrap_err().kind();
            assert_eq!(kind == io::ErrorKind::ConnectionAborted, makes_room);
        }
    }

    #[tokio::test]
    async fn connections_above_the_limit_are_closed_at_once() {
        let (at, mut incoming) = listening(1, SHORT).await;
        let mut client = TcpStream::connect(at).await.unwrap();
        let mut first = incoming.next().await.unwrap().unwrap();
        client.write_all(HEADER_END).await.unwrap();
        first.read_exact(&mut [0; 4]).await.unwrap();
        let mut second = TcpStream::connect(at).await.unwrap();
        let mut third = None;
        let accepting = async {
            // Refuses the second, and waits.
            third = Some(incoming.next().await);
        };
        tokio::select! {
            () = accepting => panic!("a second connection was accepted"),
            read = second.read_u8() => assert!(read.is_err(), "the second is closed"),
        }
        drop(first);
        let _fourth = TcpStream::connect(at).await.unwrap();
        assert!(incoming.next().await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn a_connection_without_a_first_byte_is_closed_before_the_idle_timeout() {
        let limits = ConnectionLimits {
            connections: 9,
            idle: Duration::from_secs(3_600),
            first_byte: SHORT,
        };
        let (at, mut incoming) = listening_with(limits).await;
        let mut peer = TcpStream::connect(at).await.unwrap();
        let mut silent = incoming.next().await.unwrap().unwrap();

        let read = tokio::time::timeout(Duration::from_secs(30), silent.read_u8()).await;
        assert_eq!(read.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(silent);
        assert!(peer.read_u8().await.is_err());
    }

    #[tokio::test]
    async fn an_idle_connection_is_closed() {
        let (at, mut incoming) = listening(9, SHORT).await;
        let mut peer = TcpStream::connect(at).await.unwrap();
        let mut active = incoming.next().await.unwrap().unwrap();
        let start = Instant::now();
        peer.write_u8(7).await.unwrap();
        assert_eq!(active.read_u8().await.unwrap(), 7);

        let error = active.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(start.elapsed() >= SHORT * 3, "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn an_http_1_client_that_takes_a_stream_is_alive_and_an_http_2_client_is_not() {
        for (first, lives) in [(&b"GET /live"[..], true), (b"PRI * HTTP/2.0", false)] {
            let (at, mut incoming) = listening(9, SHORT).await;
            let mut peer = TcpStream::connect(at).await.unwrap();
            let accepted = incoming.next().await.unwrap().unwrap();
            let (mut from, mut to) = tokio::io::split(accepted);
            peer.write_all(first).await.unwrap();
            let mut request = vec![0; first.len()];
            from.read_exact(&mut request).await.unwrap();

            // A stall of the machine must not count as a pause of the stream.
            tokio::time::pause();
            let streams = async {
                for _ in 0..20 {
                    tokio::time::sleep(SHORT / 2).await;
                    to.write_u8(7).await.unwrap();
                }
            };
            let lived = tokio::select! {
                ended = from.read_u8() => ended.is_ok(),
                () = streams => true,
            };
            assert_eq!(lived, lives, "{first:?}");
            tokio::time::resume();
        }
    }

    #[tokio::test]
    async fn an_http_2_client_that_does_not_read_is_closed_when_its_protection_ends() {
        const PREFACE: &[u8] = b"PRI * HTTP/2.0";
        let (at, mut incoming) = listening(9, Duration::from_secs(3_600)).await;
        let mut peer = TcpStream::connect(at).await.unwrap();
        let mut accepted = incoming.next().await.unwrap().unwrap();
        peer.write_all(PREFACE).await.unwrap();
        accepted.read_exact(&mut [0; PREFACE.len()]).await.unwrap();

        tokio::time::pause();
        let start = Instant::now();
        let protection = Duration::from_secs(100);
        accepted.peer.protect_for(protection);
        let error = accepted.write_all(&vec![0; 64 << 20]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!((protection..protection * 2).contains(&start.elapsed()));
        assert!(accepted.peer.is_unresponsive());
    }

    #[tokio::test]
    async fn a_kafka_client_is_closed_without_an_answer() {
        let (at, mut incoming) = listening(9, SHORT).await;
        let mut peer = TcpStream::connect(at).await.unwrap();
        let mut accepted = incoming.next().await.unwrap().unwrap();
        peer.write_all(&[0, 0, 0, 40, 0, 18]).await.unwrap();
        let error = accepted.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
