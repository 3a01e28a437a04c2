//! One port for clients of two protocols: tells them apart by their first byte.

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

/// Connections that wait until a server takes them.
const PENDING: usize = 16;

/// The connections of HTTP clients, after their handshakes. Those of Kafka clients go to `kafka` if it is given. The port is
/// closed when the stream is dropped.
pub fn accept(
    listener: TcpListener,
    port: &'static str,
    limits: ConnectionLimits,
    handshakes: Handshakes,
    kafka: Option<mpsc::Sender<Accepted>>,
) -> impl Stream<Item = io::Result<Connection>> {
    let quota = ConnectionQuota::new(port, limits.connections);
    let mut incoming = Incoming::new(listener, quota);
    let (http, receiver) = mpsc::channel(PENDING);
    tokio::spawn(async move {
        let mut silent = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                accepted = incoming.next(|| handshakes.needs_login()) => accepted,
                () = http.closed() => return,
            };
            let (to_http, to_kafka, tls) = (http.clone(), kafka.clone(), handshakes.clone());
            silent.spawn(async move {
                let complete = tls.complete(accepted, limits.first_byte).await?;
                let (connection, first) = wait_for_first_byte(complete, limits.first_byte).await?;
                let server = to_kafka.filter(|_| is_kafka(first)).unwrap_or(to_http);
                // A server that stops takes no more connections.
                server.send(connection).await.ok()
            });
            while silent.try_join_next().is_some() {}
        }
    });
    let taken = stream::unfold(receiver, async |mut taken| {
        Some((taken.recv().await?, taken))
    });
    connections(taken, limits)
}

/// `None` if the client sends nothing in time, or the connection made room for another.
async fn wait_for_first_byte(mut accepted: Accepted, limit: Duration) -> Option<(Accepted, u8)> {
    let first = tokio::select! {
        read = timeout(limit, accepted.stream.peek_byte()) => read.ok()?.ok()??,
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
