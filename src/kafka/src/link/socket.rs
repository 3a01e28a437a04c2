//! Sends requests to one broker and receives its responses, within limits on time and memory.

use std::fmt::Display;
use std::io;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use quorate_auth::{Principal, Tenant};
use quorate_link::{SourceError, SourceErrorKind, SourceResult, printable};
use quorate_net::{SharedLimit, SharedPermit};
use quorate_types::{Endpoint, LinkName};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::link::requests::Request;
use crate::reader::{Decoded, Encoding, Reader};
use crate::versions::ApiKey;

/// The size limit of a response. It has room for the largest batch that a mirror accepts.
const MAX_RESPONSE_BYTES: usize = 80 << 20;
/// How much is read of the response to a fetch that exceeds that limit. It has room for 100,000 partitions without records.
const OVERSIZED_FETCH_BYTES: usize = 8 << 20;
/// The size limit of a response that belongs to the opening of a connection.
const MAX_OPENING_BYTES: usize = 64 << 10;
/// How long a broker may send nothing, and how long a response may wait for memory.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The lowest rate, in bytes per second, at which a response may arrive after its first [`TIMEOUT`].
const MIN_RATE: usize = 64 << 10;
/// The longest pause that a broker can ask for.
const MAX_THROTTLE: Duration = Duration::from_secs(30);
/// A response's buffer starts with at most this size, and grows by at most [`GROWTH`] when it is full.
const FIRST_BUFFER_BYTES: usize = 256 << 10;
const GROWTH: usize = 64;
/// The first bytes of a TLS alert.
const TLS_ALERT: [u8; 2] = [0x15, 0x03];

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection to a broker. After an error or a canceled call, it must not be used again.
pub(super) struct Socket {
    stream: Box<dyn Stream>,
    address: Endpoint,
    client_id: String,
    budget: SharedLimit,
    /// The link's account in the budget, so that one source cannot take all of it.
    tenant: Tenant,
    /// The memory of the responses since the last [`Self::release`]. It stands for what was decoded from them.
    held: Vec<SharedPermit>,
    sent: i32,
    received: i32,
    throttled_until: Instant,
    /// What to suspect if the broker closes the connection before its next response.
    suspicion: Option<&'static str>,
    /// Whether a part of a response was left unread, so that no other can follow.
    is_abandoned: bool,
}

/// A response whose header has been checked.
pub(super) struct Response {
    /// The response without its length and correlation ID. Its memory is charged to the budget until all clones are dropped,
    /// or, unless it is the response to a fetch, until [`Socket::release`].
    pub(super) frame: Bytes,
    /// Whether the broker has applied a quota.
    pub(super) is_throttled: bool,
    key: ApiKey,
    encoding: Encoding,
}

struct ChargedBuffer {
    bytes: Vec<u8>,
    _permit: Option<SharedPermit>,
}

impl AsRef<[u8]> for ChargedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Whether a request belongs to the opening of a connection. The responses to all others begin with a throttle time.
fn is_opening(key: ApiKey) -> bool {
    matches!(
        key,
        ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate
    )
}

impl Response {
    /// Returns the throttle time in milliseconds, and a reader for the rest.
    fn open(&self) -> Decoded<(i32, Reader<'_>)> {
        let mut reader = Reader::for_response(&self.frame, self.encoding);
        reader.tags()?;
        let throttle = if is_opening(self.key) {
            0
        } else {
            reader.i32()?
        };
        Ok((throttle, reader))
    }
}

/// Describes a connection that has failed. `suspicion` is a likely reason for a broker to close it.
pub(super) fn broken(
    address: &Endpoint,
    error: &io::Error,
    suspicion: Option<&str>,
) -> SourceError {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, InvalidData, TimedOut, UnexpectedEof};

    let text = printable(&error.to_string());
    let (kind, message) = match (error.kind(), suspicion) {
        // Only TLS reports this kind.
        (InvalidData, _) => (
            SourceErrorKind::Login,
            format!(
                "cannot connect to {address}: {text}; {}",
                suspicion.unwrap_or("check the link's directory in link-credentials")
            ),
        ),
        (BrokenPipe | ConnectionReset | UnexpectedEof, _) => {
            let suspicion = suspicion
                .map(|text| format!("; {text}"))
                .unwrap_or_default();
            (
                SourceErrorKind::Unreachable,
                format!("the broker at {address} closed the connection{suspicion}"),
            )
        }
        (TimedOut, _) => (
            SourceErrorKind::Unreachable,
            format!("the broker at {address} did not respond in time"),
        ),
        _ => (
            SourceErrorKind::Unreachable,
            format!("cannot reach the broker at {address}: {text}"),
        ),
    };
    SourceError::new(kind, message)
}

impl Socket {
    pub(super) fn new(
        stream: impl Stream + 'static,
        address: &Endpoint,
        link: &LinkName,
        budget: SharedLimit,
    ) -> Self {
        Self {
            stream: Box::new(stream),
            address: address.clone(),
            client_id: link.client_id(),
            budget,
            tenant: Principal::new(link.as_str())
                .map(Tenant::Principal)
                .unwrap_or_default(),
            held: Vec::new(),
            sent: 0,
            received: 0,
            throttled_until: Instant::now(),
            suspicion: None,
            is_abandoned: false,
        }
    }

    /// Creates an error about this broker. `clause` is what it has done.
    pub(super) fn error(&self, kind: SourceErrorKind, clause: impl Display) -> SourceError {
        SourceError::new(kind, format!("the broker at {} {clause}", self.address))
    }

    /// Sets the explanation for the case that the broker closes the connection before its next response.
    pub(super) fn suspect(&mut self, suspicion: &'static str) {
        self.suspicion = Some(suspicion);
    }

    /// Returns the memory of the earlier responses to the budget.
    pub(super) fn release(&mut self) {
        self.held.clear();
    }

    /// Waits for as long as the broker has asked (KIP-219).
    pub(super) async fn wait_for_quota(&mut self) {
        if self.throttled_until > Instant::now() {
            sleep_until(self.throttled_until).await;
        }
    }

    /// Sends one request and receives its response.
    pub(super) async fn call(&mut self, request: &Request) -> SourceResult<Response> {
        self.send(std::slice::from_ref(request)).await?;
        self.receive(request).await
    }

    /// Sends requests without waiting for their responses.
    pub(super) async fn send(&mut self, requests: &[Request]) -> SourceResult<()> {
        if self.is_abandoned {
            let clause = "sent a response that was too large, so the connection was closed";
            return Err(self.error(SourceErrorKind::Transient, clause));
        }

        let mut bytes = Vec::new();
        for request in requests {
            self.sent = self.sent.wrapping_add(1);
            let start = bytes.len();
            bytes.put_u32(0);
            bytes.put_i16(request.key as i16);
            bytes.put_i16(request.version);
            bytes.put_i32(self.sent);
            bytes.put_i16(self.client_id.len() as i16);
            bytes.put_slice(self.client_id.as_bytes());
            if request.key.encoding(request.version) == Encoding::Flexible {
                bytes.put_u8(0); // no tagged fields
            }
            for piece in &request.body {
                bytes.put_slice(piece);
            }

            let length = (bytes.len() - start - 4) as u32;
            bytes[start..][..4].copy_from_slice(&length.to_be_bytes());
        }

        let write = async {
            timeout(TIMEOUT, self.stream.write_all(&bytes)).await??;
            timeout(TIMEOUT, self.stream.flush()).await?
        };
        let result = write.await;
        result.map_err(|error| self.broken(&error))
    }

    /// Receives the response to `request`, which must be the oldest request without one.
    pub(super) async fn receive(&mut self, request: &Request) -> SourceResult<Response> {
        let length = self.read_header(request.key).await?;
        self.suspicion = None;

        let Ok(permit) = timeout(TIMEOUT, self.budget.acquire(&self.tenant, length)).await else {
            let clause = "sent a response for which this node had no memory, because its links hold too many others";
            return Err(self.error(SourceErrorKind::Transient, clause));
        };
        let result = self.read_body(length).await;
        let bytes = result.map_err(|error| self.broken(&error))?;

        let mut permit = Some(permit);
        if request.key != ApiKey::Fetch {
            self.held.extend(permit.take());
        }
        let mut response = Response {
            frame: Bytes::from_owner(ChargedBuffer {
                bytes,
                _permit: permit,
            }),
            is_throttled: false,
            key: request.key,
            encoding: request.key.encoding(request.version),
        };

        // A response that is too short for this fails when it is decoded.
        if let Ok((millis @ 1.., _)) = response.open() {
            let pause = Duration::from_millis(millis.unsigned_abs().into());
            self.throttled_until = Instant::now() + pause.min(MAX_THROTTLE);
            response.is_throttled = true;
        }
        Ok(response)
    }

    /// Decodes a response with `read`, which starts after the throttle time.
    pub(super) fn decode<'a, T>(
        &self,
        response: &'a Response,
        read: impl FnOnce(&mut Reader<'a>) -> Decoded<T>,
    ) -> SourceResult<T> {
        let result = response
            .open()
            .and_then(|(_, mut reader)| read(&mut reader));
        result.map_err(|error| {
            let key = response.key;
            let clause = if self.is_abandoned {
                format!(
                    "sent a response to {key:?} that exceeds the limit of {} MiB",
                    MAX_RESPONSE_BYTES >> 20
                )
            } else {
                format!("sent a malformed response to {key:?}: {error}")
            };
            self.error(SourceErrorKind::Malformed, clause)
        })
    }

    fn broken(&self, error: &io::Error) -> SourceError {
        broken(&self.address, error, self.suspicion)
    }

    async fn read_word(&mut self) -> SourceResult<u32> {
        let result = timeout(TIMEOUT, self.stream.read_u32()).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        result.map_err(|error| self.broken(&error))
    }

    /// Checks the length and the correlation ID of a response, and returns how many more bytes to read.
    async fn read_header(&mut self, key: ApiKey) -> SourceResult<usize> {
        let length = self.read_word().await?;
        let is_first = key == ApiKey::ApiVersions;
        if is_first && length.to_be_bytes().starts_with(&TLS_ALERT) {
            let clause = "uses TLS, but the link does not; give it a directory in link-credentials, without the file `plaintext`";
            return Err(self.error(SourceErrorKind::Login, clause));
        }

        let limit = if is_opening(key) {
            MAX_OPENING_BYTES
        } else {
            MAX_RESPONSE_BYTES
        };
        let length = length as usize;
        self.received = self.received.wrapping_add(1);
        self.is_abandoned = length > limit;
        let clause = if length < 4 || (length > limit && key != ApiKey::Fetch) {
            format!("announced a response of {length} bytes to {key:?}, but the limit is {limit}")
        } else if self.read_word().await? != self.received as u32 {
            "responded to a request that was not sent".to_owned()
        } else if self.is_abandoned {
            // Otherwise one large batch would stop all partitions of this connection, and nobody could tell which.
            return Ok(OVERSIZED_FETCH_BYTES);
        } else {
            return Ok(length - 4);
        };

        let clause = if is_first {
            "does not speak Kafka's protocol; check the port"
        } else {
            &clause
        };
        Err(self.error(SourceErrorKind::Malformed, clause))
    }

    async fn read_body(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let deadline = Instant::now() + TIMEOUT + Duration::from_secs((length / MIN_RATE) as u64);
        let mut stream = (&mut self.stream).take(length as u64);

        let mut bytes = Vec::new();
        while bytes.len() < length {
            if bytes.len() == bytes.capacity() {
                let capacity = (bytes.len() * GROWTH).max(FIRST_BUFFER_BYTES).min(length);
                bytes.reserve_exact(capacity - bytes.len());
            }
            let read = timeout_at(
                deadline.min(Instant::now() + TIMEOUT),
                stream.read_buf(&mut bytes),
            );
            if read.await?? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(bytes)
    }
}
