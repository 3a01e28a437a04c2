//! A connection to another process, with or without TLS.

use std::io;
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

use crate::peer::Peer;
use crate::tls::explain;

/// Bytes that are read from a connection before its login (SEC-20).
pub const BYTES_BEFORE_LOGIN: usize = 64 << 10;

pub(crate) enum Socket {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Calls a method of whichever kind the socket is.
macro_rules! either {
    ($socket:expr, $stream:ident => $call:expr) => {
        match $socket {
            Socket::Plain($stream) => $call,
            Socket::Tls($stream) => $call,
        }
    };
}

/// A connection that was accepted or opened. Other crates know of no other kind.
pub struct Conn {
    pub(crate) socket: Socket,
    /// Resolves when the connection must end, with the reason.
    end: Option<BoxFuture<'static, &'static str>>,
    /// The caller while it has no login, and the bytes that it may still send.
    before_login: Option<(Peer, usize)>,
}

/// What an attempt to connect shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reached {
    /// A process listens, or did a moment ago: a listener that closes resets the connections that wait for it.
    Accepted,
    /// The machine answers, and no process listens.
    Refused,
    /// Nothing answers in time, or the address cannot be reached.
    Silent,
}

pub(crate) async fn dial(to: &Endpoint) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((to.host.as_str(), to.port)).await?;
    // Without this option only latency suffers.
    let _slower = stream.set_nodelay(true);
    Ok(stream)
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

    /// Makes reads fail once `end` has resolved, besides for the reasons that were set before.
    pub(crate) fn end_when(
        &mut self,
        end: impl Future<Output = ()> + Send + 'static,
        why: &'static str,
    ) {
        let new = end.map(move |()| why).boxed();
        self.end = Some(match self.end.take() {
            Some(old) => futures::future::select(old, new)
                .map(|first| first.factor_first().0)
                .boxed(),
            None => new,
        });
    }

    /// Reads at most 64 KiB until the caller is admitted.
    pub(crate) fn limit_until_login(&mut self, peer: Peer) {
        self.before_login = Some((peer, BYTES_BEFORE_LOGIN));
    }

    /// Connects without TLS and without a protocol.
    ///
    /// # Errors
    /// The operating system's, if the host is unknown or nothing answers there. It may take minutes to give up.
    pub async fn open(to: &Endpoint) -> io::Result<Self> {
        dial(to).await.map(Self::plain)
    }

    /// Connects for at most `limit`, to see whether a process listens.
    pub async fn probe(to: &Endpoint, limit: Duration) -> Reached {
        match timeout(limit, Self::open(to)).await {
            Ok(Ok(_)) => Reached::Accepted,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => Reached::Accepted,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Reached::Refused,
            Ok(Err(_)) | Err(_) => Reached::Silent,
        }
    }

    /// Lets TCP find out that the peer is gone: after `silence` it probes, then again after each `pause`.
    pub fn keep_alive(&self, silence: Duration, pause: Duration) {
        let stream = match &self.socket {
            Socket::Plain(stream) => stream,
            Socket::Tls(encrypted) => encrypted.get_ref().0,
        };
        let keepalive = TcpKeepalive::new().with_time(silence).with_interval(pause);
        // Without it, the connection stays open until the idle timeout.
        let _longer = SockRef::from(stream).set_tcp_keepalive(&keepalive);
    }

    /// Lets the caller's runtime watch the socket from now on.
    pub(crate) fn move_here(&mut self) -> io::Result<()> {
        let stream = match &mut self.socket {
            Socket::Plain(stream) => stream,
            Socket::Tls(encrypted) => encrypted.get_mut().0,
        };
        *stream = TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Waits for the first byte inside any TLS, and leaves it there for the next read. `None` once the connection has
    /// ended.
    pub(crate) async fn peek_byte(&mut self) -> io::Result<Option<u8>> {
        match &mut self.socket {
            Socket::Plain(stream) => {
                let mut first = [0];
                let read = stream.peek(&mut first).await?;
                Ok((read == 1).then_some(first[0]))
            }
            Socket::Tls(stream) => Ok(stream.fill_buf().await?.first().copied()),
        }
    }

    /// Whether a caller without a login has used up its bytes. The reader is woken when it is admitted.
    fn must_wait(&mut self, cx: &Context<'_>) -> bool {
        let Some((peer, left)) = &self.before_login else {
            return false;
        };
        peer.wake_on_admission(cx.waker());
        if peer.is_pending() {
            return *left == 0;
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
            && let Poll::Ready(why) = end.poll_unpin(cx)
        {
            self.end = Some(std::future::ready(why).boxed());
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, why)));
        }
        if self.must_wait(cx) {
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read =
            std::task::ready!(either!(&mut self.socket, it => Pin::new(it).poll_read(cx, buffer)));
        if let Some((_, left)) = &mut self.before_login {
            *left = left.saturating_sub(buffer.filled().len() - before);
        }
        Poll::Ready(match read {
            // Many clients end TLS without a word. All our protocols notice a message that is cut.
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
        either!(&mut self.socket, it => Pin::new(it).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(&mut self.socket, it => Pin::new(it).poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        either!(&self.socket, it => it.is_write_vectored())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(&mut self.socket, it => Pin::new(it).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(&mut self.socket, it => Pin::new(it).poll_shutdown(cx))
    }
}
