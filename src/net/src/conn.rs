//! A connection to another process, with or without TLS.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_types::Endpoint;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsStream;

use crate::connector::dial::dial;
use crate::peer::Peer;
use crate::tls::explain;

/// The maximum number of bytes that are read from a connection before the client has logged in (SEC-20).
pub const BYTES_BEFORE_LOGIN: usize = 64 << 10;

pub(crate) enum Socket {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Evaluates an expression for the socket's stream, whether or not it uses TLS.
macro_rules! either {
    ($socket:expr, $stream:ident => $call:expr) => {
        match $socket {
            Socket::Plain($stream) => $call,
            Socket::Tls($stream) => $call,
        }
    };
}

/// An accepted or outgoing connection. Other crates use this type instead of TCP or TLS streams.
pub struct Conn {
    pub(crate) socket: Socket,
    /// Resolves when the connection must end, with the reason.
    end: Option<BoxFuture<'static, &'static str>>,
    /// The peer, and the number of bytes that it may still send before it logs in. `None` if it has logged in or does
    /// not need to.
    before_login: Option<(Peer, usize)>,
}

/// The result of [`Conn::probe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reached {
    /// A process is listening, or was a moment ago: a listener that closes resets the connections in its backlog.
    Accepted,
    /// The host responds, but no process is listening on the port.
    Refused,
    /// The attempt timed out, or the address is unreachable.
    Silent,
}

impl Conn {
    pub(crate) fn plain(stream: TcpStream) -> Self {
        Self::new(Socket::Plain(stream))
    }

    pub(crate) fn encrypted(stream: impl Into<TlsStream<TcpStream>>) -> Self {
        Self::new(Socket::Tls(Box::new(stream.into())))
    }

    fn new(socket: Socket) -> Self {
        Self {
            socket,
            end: None,
            before_login: None,
        }
    }

    /// Makes reads fail with `reason` once `end` resolves. Conditions that were set earlier still apply.
    pub(crate) fn end_when(
        &mut self,
        end: impl Future<Output = ()> + Send + 'static,
        reason: &'static str,
    ) {
        let new = end.map(move |()| reason).boxed();
        self.end = Some(match self.end.take() {
            Some(old) => futures::future::select(old, new)
                .map(|first| first.factor_first().0)
                .boxed(),
            None => new,
        });
    }

    /// Stops reading after [`BYTES_BEFORE_LOGIN`] until the peer has logged in.
    pub(crate) fn limit_until_login(&mut self, peer: Peer) {
        self.before_login = Some((peer, BYTES_BEFORE_LOGIN));
    }

    /// Opens a plain TCP connection.
    ///
    /// # Errors
    /// The host is unknown or does not accept the connection. The operating system may take minutes to give up.
    pub async fn open(to: &Endpoint) -> io::Result<Self> {
        dial(to).await.map(Self::plain)
    }

    /// Tries to connect, for at most `limit`, to find out whether a process is listening.
    pub async fn probe(to: &Endpoint, limit: Duration) -> Reached {
        match timeout(limit, Self::open(to)).await {
            Ok(Ok(_)) => Reached::Accepted,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => Reached::Accepted,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Reached::Refused,
            Ok(Err(_)) | Err(_) => Reached::Silent,
        }
    }

    /// Enables TCP keepalive. The first probe is sent after the connection has been `idle`, and then every `interval`.
    pub fn keep_alive(&self, idle: Duration, interval: Duration) {
        let keepalive = TcpKeepalive::new().with_time(idle).with_interval(interval);
        // Ignore a failure. A dead connection is then closed by the idle timeout instead.
        let _result = SockRef::from(self.tcp()).set_tcp_keepalive(&keepalive);
    }

    pub(crate) fn peer_address(&self) -> io::Result<SocketAddr> {
        self.tcp().peer_addr()
    }

    fn tcp(&self) -> &TcpStream {
        match &self.socket {
            Socket::Plain(stream) => stream,
            Socket::Tls(encrypted) => encrypted.get_ref().0,
        }
    }

    /// Registers the socket with the current Tokio runtime instead of the previous one.
    pub(crate) fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let stream = match &mut self.socket {
            Socket::Plain(stream) => stream,
            Socket::Tls(encrypted) => encrypted.get_mut().0,
        };
        *stream = TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Waits for the first byte, after decryption, without consuming it. Returns `None` if the connection has ended.
    pub(crate) async fn peek_byte(&mut self) -> io::Result<Option<u8>> {
        match &mut self.socket {
            Socket::Plain(stream) => {
                let mut first = [0];
                let count = stream.peek(&mut first).await?;
                Ok((count == 1).then_some(first[0]))
            }
            Socket::Tls(stream) => Ok(stream.fill_buf().await?.first().copied()),
        }
    }

    /// Whether reading must pause, because the peer has reached its byte limit without logging in. Also arranges for
    /// the task to be woken when the peer logs in, and removes the limit once it has.
    fn check_login_limit(&mut self, cx: &Context<'_>) -> bool {
        let Some((peer, remaining)) = &self.before_login else {
            return false;
        };
        peer.wake_on_admission(cx.waker());
        if peer.is_pending() {
            return *remaining == 0;
        }

        self.before_login = None;
        false
    }
}

impl AsyncRead for Conn {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(end) = &mut self.end
            && let Poll::Ready(reason) = end.poll_unpin(cx)
        {
            // Keep the reason for later reads. A future that has completed must not be polled again.
            self.end = Some(std::future::ready(reason).boxed());
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                reason,
            )));
        }

        if self.check_login_limit(cx) {
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        let result = std::task::ready!(
            either!(&mut self.socket, stream => Pin::new(stream).poll_read(cx, buffer))
        );
        if let Some((_, remaining)) = &mut self.before_login {
            *remaining = remaining.saturating_sub(buffer.filled().len() - before);
        }

        Poll::Ready(match result {
            // Many clients close without sending `close_notify`. That is safe, because all our protocols detect a
            // truncated message.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            other => other.map_err(explain),
        })
    }
}

impl AsyncWrite for Conn {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        either!(&mut self.socket, stream => Pin::new(stream).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(&mut self.socket, stream => Pin::new(stream).poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        either!(&self.socket, stream => stream.is_write_vectored())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(&mut self.socket, stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(&mut self.socket, stream => Pin::new(stream).poll_shutdown(cx))
    }
}
