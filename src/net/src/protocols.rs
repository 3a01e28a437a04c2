//! Serves HTTP and Kafka clients on one port. The first byte of a connection identifies its protocol.

use std::io;
use std::time::Duration;

use futures::{Stream, stream};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::connection::{Connection, ConnectionLimits, connections, is_kafka};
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

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::pin::pin;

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
}
