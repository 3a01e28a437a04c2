//! Identifies a server that is not a Quorate node, so that a user who has given a wrong address immediately learns what
//! is listening there. It tries HTTP/1.1, Kafka and TLS, with one connection each and short timeouts.

use std::time::Duration;

use quorate_types::Endpoint;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const TLS: &str = "a server that expects TLS";
/// How long to wait for a response. A frozen node never sends one.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// The maximum number of response bytes that are read.
const MAX_RESPONSE_BYTES: u64 = 4 << 10;

/// An `ApiVersions` request of version 0, without a client ID, with [`CORRELATION`].
const API_VERSIONS: [u8; 14] = [0, 0, 0, 10, 0, 18, 0, 0, b'q', b'r', b't', b'e', 0xff, 0xff];
/// The correlation ID, which a Kafka broker echoes after the length of its response.
const CORRELATION: &[u8] = b"qrte";

/// Describes the kind of server at `address`. Returns `None` for a Quorate node, or if nothing responds.
pub(crate) async fn identify(address: &Endpoint) -> Option<&'static str> {
    let request = format!("GET /healthz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let response = exchange(address, request.as_bytes()).await?;
    if !response.is_empty() {
        return identify_by_http_response(&response);
    }

    let response = exchange(address, &API_VERSIONS).await?;
    if response.get(4..8) == Some(CORRELATION) {
        return Some("a Kafka port");
    }

    let response = exchange(address, &client_hello()).await?;
    // A TLS record starts with its type (0x15 for an alert, 0x16 for a handshake) and the major version 3.
    matches!(response[..], [0x15 | 0x16, 3, ..]).then_some(TLS)
}

/// A TLS 1.2 ClientHello with one cipher suite. Every TLS server answers it, if only with an alert.
fn client_hello() -> Vec<u8> {
    // The headers of a TLS record of 45 bytes and of a ClientHello of 41 bytes.
    let headers = [0x16, 3, 1, 0, 45, 1, 0, 0, 41, 3, 3];
    let random = [0; 32];
    let no_session = [0];
    let suites = [0, 2, 0xc0, 0x2f];
    let no_compression = [1, 0];
    [&headers[..], &random, &no_session, &suites, &no_compression].concat()
}

fn identify_by_http_response(response: &[u8]) -> Option<&'static str> {
    let text = String::from_utf8_lossy(response);
    if text.starts_with("HTTP/") {
        let is_node = text.contains("{\"status\":\"");
        // These statuses may come from a proxy in front of a node that is down.
        let is_proxy_error = ["502", "503", "504"].contains(&text.get(9..12).unwrap_or_default());
        return (!is_node && !is_proxy_error).then_some("a web server");
    }

    // A TLS server answers a plain HTTP request with an alert record.
    if response.starts_with(&[0x15, 0x03]) {
        return Some(TLS);
    }
    Some("an unrecognized kind of server")
}

/// Sends `request` and returns what comes back until the server closes the connection or
/// [`RESPONSE_TIMEOUT`] has passed. Returns `None` if no connection can be made or the server stays silent. Silence
/// proves nothing, because an overloaded node is silent too.
async fn exchange(address: &Endpoint, request: &[u8]) -> Option<Vec<u8>> {
    let connect = TcpStream::connect((address.host.as_str(), address.port));
    let connection = timeout(RESPONSE_TIMEOUT, connect).await.ok()?.ok()?;

    let mut stream = connection.take(MAX_RESPONSE_BYTES);
    let mut response = Vec::new();
    let round_trip = async {
        stream.get_mut().write_all(request).await?;
        // A server that closes before it has read everything resets the connection. The bytes received until then are
        // still used.
        while stream.read_buf(&mut response).await? > 0 {}
        Ok::<(), std::io::Error>(())
    };

    let has_timed_out = timeout(RESPONSE_TIMEOUT, round_trip).await.is_err();
    if has_timed_out && response.is_empty() {
        return None;
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// A server that answers the first bytes of each connection, and closes it.
    async fn serve(answer: fn(&[u8]) -> &'static [u8]) -> Endpoint {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1_024];
                let read = stream.read(&mut request).await.unwrap_or_default();
                let _closed = stream.write_all(answer(&request[..read])).await;
            }
        });
        let host = "127.0.0.1".to_owned();
        Endpoint { host, port }
    }

    /// A broker reads other protocols as the size of a request, and closes the connection.
    fn kafka(request: &[u8]) -> &'static [u8] {
        match request {
            [0, 0, 0, 10, 0, 18, ..] => b"\0\0\0\x0aqrte\0\0\0\0\0\0",
            _ => b"",
        }
    }

    #[tokio::test]
    async fn servers_other_than_quorate_are_identified() {
        let nginx = |_: &[u8]| &b"HTTP/1.1 404 Not Found\r\n\r\n"[..];
        let node = |_: &[u8]| &b"HTTP/1.1 200 OK\r\n\r\n{\"status\":\"ok\"}"[..];
        let tls = |_: &[u8]| &b"\x15\x03\x01\0\x02\x02\x46"[..];
        let proxy = |_: &[u8]| &b"HTTP/1.1 503 Service Unavailable\r\n\r\n"[..];
        // It closes the connection without an alert if there is no handshake.
        let strict_tls = |request: &[u8]| match request {
            [0x16, 3, 1, 0, 45, ..] => &b"\x15\x03\x03\0\x02\x02\x28"[..],
            _ => b"",
        };
        let silent = |_: &[u8]| &b""[..];
        assert_eq!(identify(&serve(nginx).await).await, Some("a web server"));
        assert_eq!(identify(&serve(kafka).await).await, Some("a Kafka port"));
        let expects_tls = Some("a server that expects TLS");
        assert_eq!(identify(&serve(tls).await).await, expects_tls);
        assert_eq!(identify(&serve(strict_tls).await).await, expects_tls);
        assert_eq!(identify(&serve(node).await).await, None);
        assert_eq!(identify(&serve(proxy).await).await, None);
        assert_eq!(identify(&serve(silent).await).await, None);
    }

    #[tokio::test]
    async fn a_slow_node_is_not_mistaken_for_another_server() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            // The node is too busy for the first probe, and has recovered in time to reject the others.
            let _unanswered = listener.accept().await.unwrap();
            while let Ok((mut stream, _)) = listener.accept().await {
                let _closed = stream.read(&mut [0; 1_024]).await;
                let _closed = stream.write_all(b"\x15\x03\x03\0\x02\x02\x28").await;
            }
        });

        let host = "127.0.0.1".to_owned();
        assert_eq!(identify(&Endpoint { host, port }).await, None);
    }
}
