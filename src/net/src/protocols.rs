//! Serves HTTP and Kafka clients on one port. The first byte of a connection identifies its protocol.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, stream};
use http::{Request, Response};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;
use tower::{Service, ServiceExt};
use tracing::debug;

use crate::connection::{Connection, ConnectionLimits, KEEP_ALIVE_TIMEOUT, connections, is_kafka};
use crate::handshake::Handshakes;
use crate::incoming::{Accepted, Incoming};
use crate::quota::ConnectionQuota;

/// The maximum number of connections that are queued for the HTTP server.
const MAX_QUEUED: usize = 16;

/// Accepts connections, completes their TLS handshakes, and returns the HTTP connections. If `kafka` is set, Kafka
/// connections are sent there. Dropping the stream closes the port.
pub fn accept(
    listener: TcpListener,
    port: &'static str,
    limits: ConnectionLimits,
    handshakes: Handshakes,
    kafka: Option<mpsc::Sender<Accepted>>,
) -> impl Stream<Item = io::Result<Connection>> {
    let quota = ConnectionQuota::new(port, limits.connections);
    let mut incoming = Incoming::new(listener, quota);
    let (http, receiver) = mpsc::channel(MAX_QUEUED);

    tokio::spawn(async move {
        let mut tasks = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                accepted = incoming.next(|| handshakes.needs_login()) => accepted,
                () = http.closed() => return,
            };

            let http = http.clone();
            let kafka = kafka.clone();
            let handshakes = handshakes.clone();
            tasks.spawn(async move {
                let accepted = handshakes.complete(accepted, limits.first_byte).await?;
                let (accepted, first) = wait_for_first_byte(accepted, limits.first_byte).await?;
                let server = match kafka {
                    Some(kafka) if is_kafka(first) => kafka,
                    _ => http,
                };
                // This fails if the server is shutting down, which closes the connection.
                server.send(accepted).await.ok()
            });

            while tasks.try_join_next().is_some() {}
        }
    });

    let http_connections = stream::unfold(receiver, async |mut receiver| {
        Some((receiver.recv().await?, receiver))
    });
    connections(http_connections, limits)
}

/// Peeks at the first byte. Returns `None` if the client sends nothing in time, or if the connection must be closed to
/// make room for a newer one.
async fn wait_for_first_byte(mut accepted: Accepted, limit: Duration) -> Option<(Accepted, u8)> {
    let first = tokio::select! {
        result = timeout(limit, accepted.stream.peek_byte()) => result.ok()?.ok()??,
        _ = &mut accepted.displaced => return None,
    };
    Some((accepted, first))
}

/// Serves an HTTP/1 connection until it is closed, or after `cancel` until its current request has ended. Each request has
/// its [`Peer`](crate::Peer) as an extension.
///
/// tonic's server also speaks HTTP/1, but closes a connection after 30 s without a request, and has no setting for that.
pub async fn serve_http1<S, B>(connection: Connection, service: S, cancel: CancellationToken)
where
    S: Service<Request<hyper::body::Incoming>, Response = Response<B>, Error = Infallible> + Clone,
    B: http_body::Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static> + 'static,
{
    let peer = connection.connect_info();
    let requests = service_fn(move |mut request: Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(peer.clone());
        service.clone().oneshot(request)
    });
    let http1 = http1::Builder::new()
        .timer(TokioTimer::new())
        // The wait for the next request counts toward this timeout.
        .header_read_timeout(KEEP_ALIVE_TIMEOUT)
        .serve_connection(TokioIo::new(connection), requests);

    let mut http1 = pin!(http1);
    let result = match cancel.run_until_cancelled(&mut http1).await {
        Some(result) => result,
        None => {
            http1.as_mut().graceful_shutdown();
            http1.await
        }
    };
    if let Err(error) = result {
        debug!(%error, "an HTTP/1 connection failed");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use futures::StreamExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_silent_client_holds_up_nobody_and_each_protocol_has_its_server() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let limits = ConnectionLimits {
            connections: 9,
            idle: Duration::from_secs(60),
            first_byte: Duration::from_millis(200),
        };
        let (kafka, mut of_kafka) = mpsc::channel(9);
        let handshakes = Handshakes::with_clients(crate::tls::NodeTls::default());
        let mut http = pin!(accept(listener, "test", limits, handshakes, Some(kafka)));
        let mut silent = TcpStream::connect(at).await.unwrap();
        for first in *b"\0PG\0" {
            let mut client = TcpStream::connect(at).await.unwrap();
            client.write_u8(first).await.unwrap();
            let read = match first {
                0 => of_kafka.recv().await.unwrap().stream.read_u8().await,
                _ => http.next().await.unwrap().unwrap().read_u8().await,
            };
            assert_eq!(read.unwrap(), first);
        }
        assert!(silent.read_u8().await.is_err(), "it is closed");
    }

    #[tokio::test]
    async fn an_idle_http_1_connection_outlasts_that_of_a_load_balancer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let limits = ConnectionLimits {
            connections: 9,
            idle: Duration::from_secs(60),
            first_byte: Duration::from_secs(60),
        };
        let handshakes = Handshakes::with_clients(crate::tls::NodeTls::default());
        let mut incoming = Box::pin(accept(listener, "test", limits, handshakes, None));
        tokio::spawn(async move {
            let mut connection = incoming.next().await.unwrap().unwrap();
            assert!(connection.detect_http1().await.unwrap());
            let service = tower::service_fn(async |_| Ok(Response::new("!".to_owned())));
            serve_http1(connection, service, CancellationToken::new()).await;
        });

        for idle_seconds in [600, 700] {
            client.write_all(b"POST / HTTP/1.1\r\n\r\n").await.unwrap();
            while client.read_u8().await.unwrap() != b'!' {}

            tokio::time::pause();
            tokio::time::sleep(Duration::from_secs(idle_seconds)).await;
            tokio::time::resume();
        }
        assert!(client.read_u8().await.is_err(), "it is closed");
    }
}
