//! Request and response bodies that account for the memory they use.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Frame, SizeHint};
use quorate_auth::Tenant;
use quorate_gateway::{MEMORY_TIMEOUT, Usage, overloaded};
use quorate_net::{BYTES_BEFORE_LOGIN, LoginWatch, SharedLimit, SharedPermit};
use tokio::time::{Sleep, sleep, timeout};
use tonic::Status;

use crate::convert::status::into_status;
use crate::messages::PREFIX_BYTES;
use crate::metrics::{CallMetrics, Method};

/// Without memory, a stream that carries no records can still receive this many bytes at a time. Other clients therefore
/// cannot keep a worker's outcomes from arriving (Q16).
const GUARANTEED_BYTES: usize = 16 << 10;
/// A response is handed to the connection in chunks of this many bytes, so that only a few of them wait
/// there for a slow client.
const CHUNK_BYTES: usize = 256 << 10;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The position in a stream of length-prefixed gRPC messages.
#[derive(Debug, Default, PartialEq, Eq)]
struct Framing {
    prefix: [u8; PREFIX_BYTES],
    /// Bytes of the prefix that have arrived.
    prefix_read: usize,
    /// Bytes of the message that have not arrived.
    missing: usize,
    /// Bytes that have arrived since the last complete message.
    incomplete: usize,
}

impl Framing {
    /// Advances past these bytes, and returns the number of messages that they completed.
    fn advance(&mut self, mut bytes: &[u8]) -> u64 {
        let mut completed = 0;
        while !bytes.is_empty() {
            if self.missing == 0 && self.prefix_read < PREFIX_BYTES {
                let count = bytes.len().min(PREFIX_BYTES - self.prefix_read);
                self.prefix[self.prefix_read..self.prefix_read + count]
                    .copy_from_slice(&bytes[..count]);
                self.prefix_read += count;
                self.incomplete += count;
                bytes = &bytes[count..];
                if self.prefix_read < PREFIX_BYTES {
                    return completed;
                }
                let [_, length @ ..] = self.prefix;
                self.missing = u32::from_be_bytes(length) as usize;
            }

            let count = bytes.len().min(self.missing);
            self.missing -= count;
            self.incomplete += count;
            bytes = &bytes[count..];
            if self.missing == 0 {
                self.prefix_read = 0;
                self.incomplete = 0;
                completed += 1;
            }
        }
        completed
    }
}

/// The body of a request. It reserves memory for its bytes from the time they are read until their message has been
/// decoded. The request fails if a message does not arrive completely in time.
pub(crate) struct RequestBody {
    inner: Body,
    /// `None` for a caller without any permission, which reserves no memory and is limited to 64 KiB per message
    /// (SEC-32).
    memory: Option<(SharedLimit, Tenant)>,
    reservation: Option<SharedPermit>,
    framing: Framing,
    /// Received bytes that wait for memory.
    waiting: Option<(Bytes, BoxFuture<'static, Option<SharedPermit>>)>,
    receive_timeout: Duration,
    deadline: Option<Pin<Box<Sleep>>>,
    method: Arc<Method>,
    usage: Usage,
}

impl RequestBody {
    pub(crate) fn new(
        inner: Body,
        memory: Option<(SharedLimit, Tenant)>,
        receive_timeout: Duration,
        method: Arc<Method>,
        usage: Usage,
    ) -> Self {
        Self {
            inner,
            memory,
            reservation: None,
            framing: Framing::default(),
            waiting: None,
            receive_timeout,
            deadline: None,
            method,
            usage,
        }
    }

    /// Releases the memory of all complete messages. Call this when the service asks for more bytes, because it has
    /// decoded them by then.
    fn release_decoded(&mut self) {
        if let Some(reservation) = &mut self.reservation
            && reservation.units() > self.framing.incomplete
        {
            reservation.shrink_to(self.framing.incomplete);
        }
    }

    fn accept(&mut self, bytes: Bytes, permit: SharedPermit) -> Bytes {
        match &mut self.reservation {
            Some(reservation) => reservation.merge(permit),
            none => *none = Some(permit),
        }
        self.on_received(&bytes);
        bytes
    }

    fn accept_unauthorized(&mut self, bytes: Bytes) -> Result<Bytes, Status> {
        self.on_received(&bytes);
        let size = bytes
            .len()
            .max(self.framing.incomplete + self.framing.missing);
        if size > BYTES_BEFORE_LOGIN {
            return Err(into_status(overloaded(
                "the request is too large",
                "a client that has not authenticated or has no permissions may send at most 64 KiB",
            )));
        }
        Ok(bytes)
    }

    /// Updates the position in the message stream, the receive deadline and the metrics.
    fn on_received(&mut self, bytes: &[u8]) {
        // Each message of a stream has its own deadline, so clear it when a message is complete.
        let messages = self.framing.advance(bytes);
        if messages > 0 && self.method.streams_requests {
            self.deadline = None;
            self.usage.count_requests(messages);
        }
        self.method.add_received_bytes(bytes.len());
    }

    fn poll_memory(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let Some((_, waiting)) = &mut self.waiting else {
            return Poll::Ready(None);
        };
        let permit = ready!(waiting.as_mut().poll(cx));
        let bytes = self.waiting.take().map(|(bytes, _)| bytes);
        Poll::Ready(match (bytes, permit) {
            (Some(bytes), Some(permit)) => Some(Ok(self.accept(bytes, permit))),
            _ => {
                let status = into_status(overloaded(
                    "not enough memory for the request",
                    "this port is receiving too many bytes",
                ));
                Some(Err(status))
            }
        })
    }

    /// Resolves when the client has exceeded the receive timeout. A client may pause only between the messages of a
    /// stream. Any other request must arrive in time, because it holds a permit while it waits.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        if self.method.streams_requests && self.framing.incomplete == 0 {
            return Poll::Pending;
        }

        let receive_timeout = self.receive_timeout;
        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(sleep(receive_timeout)));
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(Status::deadline_exceeded(format!(
            "the message was not received within {receive_timeout:?}"
        )))
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.release_decoded();
        if let Some(result) = ready!(self.poll_memory(cx)) {
            return Poll::Ready(Some(result.map(Frame::data).map_err(Into::into)));
        }

        let frame = match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Pending => {
                let status = ready!(self.poll_deadline(cx));
                return Poll::Ready(Some(Err(status.into())));
            }
            Poll::Ready(Some(Ok(frame))) => frame,
            Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error.into()))),
            Poll::Ready(None) => return Poll::Ready(None),
        };

        let bytes = match frame.into_data() {
            Ok(bytes) => bytes,
            Err(other) => return Poll::Ready(Some(Ok(other))),
        };
        let Some((memory, tenant)) = &self.memory else {
            let result = self.accept_unauthorized(bytes);
            return Poll::Ready(Some(result.map(Frame::data).map_err(Into::into)));
        };

        let size = bytes.len();
        let is_guaranteed = self.method.streams_requests
            && !self.method.produces
            && self.framing.incomplete + size <= GUARANTEED_BYTES;
        match memory.try_acquire(tenant, size) {
            Some(permit) => Poll::Ready(Some(Ok(Frame::data(self.accept(bytes, permit))))),
            None if is_guaranteed => {
                self.on_received(&bytes);
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            None => {
                let memory = memory.clone();
                let tenant = tenant.clone();
                let waiting = async move {
                    let acquisition = memory.acquire(&tenant, size);
                    timeout(MEMORY_TIMEOUT, acquisition).await.ok()
                };
                self.waiting = Some((bytes, Box::pin(waiting)));
                let result = ready!(self.poll_memory(cx));
                Poll::Ready(result.map(|bytes| bytes.map(Frame::data).map_err(Into::into)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Memory for the bytes of a response, reserved until they have been handed to the connection.
/// Services put it into the response's extensions.
#[derive(Clone, Debug)]
pub(crate) struct ResponseMemory(#[allow(dead_code, reason = "held, not read")] Arc<SharedPermit>);

impl ResponseMemory {
    pub(crate) fn new(permit: SharedPermit) -> Self {
        Self(Arc::new(permit))
    }
}

/// Whether the headers or the trailers of a response report a failure.
pub(crate) fn has_error_status(headers: &http::HeaderMap) -> bool {
    headers.get("grpc-status").is_some_and(|code| code != "0")
}

/// The response body of an admitted call, which holds the call's permit. A stream ends with an error when its login
/// expires or is revoked (SEC-33).
pub(crate) struct AdmittedBody {
    inner: Body,
    login: Option<LoginWatch>,
    /// Tracks the messages of a stream, so that it does not end in the middle of one.
    framing: Framing,
    usage: Usage,
    _permit: SharedPermit,
}

impl AdmittedBody {
    pub(crate) fn new(
        inner: Body,
        permit: SharedPermit,
        login: Option<LoginWatch>,
        usage: Usage,
    ) -> Self {
        Self {
            inner,
            login,
            framing: Framing::default(),
            usage,
            _permit: permit,
        }
    }
}

impl http_body::Body for AdmittedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        if let Some(login) = &mut this.login
            && this.framing.incomplete == 0
            && let Poll::Ready(error) = login.poll_ended(cx)
        {
            this.login = None;
            this.inner = Body::empty();
            let mut trailers = http::HeaderMap::new();
            let result = into_status(error).add_header(&mut trailers);
            let frame = result.map(|()| Frame::trailers(trailers));
            return Poll::Ready(Some(frame.map_err(axum::Error::new)));
        }

        let frame = ready!(Pin::new(&mut this.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            if let Some(bytes) = frame.data_ref() {
                this.framing.advance(bytes);
            } else if frame.trailers_ref().is_some_and(has_error_status) {
                this.usage.count_error();
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// The body of a response. It is passed to the connection in chunks, and holds the response's memory until it is
/// dropped.
pub(crate) struct ResponseBody {
    inner: Body,
    /// The part of the current frame that has not been passed on yet.
    rest: Bytes,
    _memory: Option<ResponseMemory>,
    call_metrics: CallMetrics,
}

impl ResponseBody {
    pub(crate) fn new(
        inner: Body,
        memory: Option<ResponseMemory>,
        call_metrics: CallMetrics,
    ) -> Self {
        Self {
            inner,
            rest: Bytes::new(),
            _memory: memory,
            call_metrics,
        }
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.rest.is_empty() {
            let frame = match ready!(Pin::new(&mut self.inner).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                other => return Poll::Ready(other),
            };
            match frame.into_data() {
                Ok(bytes) => self.rest = bytes,
                Err(other) => {
                    if let Some(trailers) = other.trailers_ref() {
                        self.call_metrics.on_trailers(trailers);
                    }
                    return Poll::Ready(Some(Ok(other)));
                }
            }
        }

        let size = self.rest.len().min(CHUNK_BYTES);
        let chunk = self.rest.split_to(size);
        self.call_metrics.add_sent_bytes(chunk.len());
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = self.inner.size_hint();
        let rest = self.rest.len() as u64;
        hint.set_lower(hint.lower() + rest);
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use http_body::Body as _;
    use tokio_stream::StreamExt;

    use super::*;
    use crate::metrics::Methods;

    const STREAM: &str = "/quorate.v1.Producer/ProduceStream";

    fn request_to(
        path: &str,
        body: Body,
        memory: Option<&SharedLimit>,
        seconds: u64,
    ) -> RequestBody {
        let memory = memory.map(|limit| (limit.clone(), Tenant::Privileged));
        let method = Arc::clone(Methods::of("test").get(path));
        RequestBody::new(
            body,
            memory,
            Duration::from_secs(seconds),
            method,
            Usage::default(),
        )
    }

    #[tokio::test]
    async fn a_request_is_in_progress_until_its_response_has_been_read() {
        let requests = SharedLimit::new(1);
        let permit = requests.try_acquire(&Tenant::Privileged, 1).unwrap();
        let response = AdmittedBody::new(Body::from("an answer"), permit, None, Usage::default());
        assert_eq!(requests.used(), 1);

        http_body_util::BodyExt::collect(response).await.unwrap();
        assert_eq!(requests.used(), 0);
    }

    #[test]
    fn framing_knows_what_belongs_to_an_open_message() {
        let message = |length: u32| {
            let mut bytes = vec![0];
            bytes.extend(length.to_be_bytes());
            bytes.resize(PREFIX_BYTES + length as usize, 7);
            bytes
        };
        let all = [message(3), message(0), message(10)].concat();
        for cut in 0..all.len() {
            let mut framing = Framing::default();
            let completed = framing.advance(&all[..cut]);
            let open = match cut {
                0..8 => cut,
                8..13 => cut - 8,
                _ => cut - 13,
            };
            assert_eq!(framing.incomplete, open, "after {cut} bytes");
            assert_eq!(completed + framing.advance(&all[cut..]), 3);
            assert_eq!(framing.incomplete, 0);
        }
    }

    fn frames(pieces: Vec<Vec<u8>>) -> Body {
        let chunks = pieces.into_iter().map(Ok::<_, std::io::Error>);
        Body::from_stream(tokio_stream::iter(chunks))
    }

    async fn next(body: &mut RequestBody) -> Option<Result<Bytes, BoxError>> {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?;
        Some(frame.map(|received| received.into_data().unwrap_or_default()))
    }

    #[tokio::test(start_paused = true)]
    async fn received_bytes_use_memory_until_they_are_decoded() {
        let memory = SharedLimit::new(10);
        // A message of three bytes, and the first four of five.
        let first = vec![0, 0, 0, 0, 3, 1, 2, 3];
        let body = frames(vec![first, vec![0, 0], vec![0, 0, 5, 1]]);
        let mut request = request_to(STREAM, body, Some(&memory), 1);
        assert!(next(&mut request).await.unwrap().is_ok());
        assert_eq!(memory.used(), 8, "not decoded yet");
        assert!(next(&mut request).await.unwrap().is_ok());
        assert_eq!(memory.used(), 2, "the first is decoded");
        assert!(next(&mut request).await.unwrap().is_ok());
        assert_eq!(memory.used(), 6);
        drop(request);
        assert_eq!(memory.used(), 0);

        let body = frames(vec![vec![0, 0, 0, 0, 6], vec![7; 6]]);
        let mut starved = request_to(STREAM, body, Some(&memory), 1);
        assert!(next(&mut starved).await.unwrap().is_ok());
        let refused = next(&mut starved).await.unwrap().unwrap_err();
        let status = Status::from_error(refused);
        assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_outcome_needs_no_memory() {
        let memory = SharedLimit::new(10);
        let _others = memory.try_acquire(&Tenant::Privileged, 10).unwrap();
        let body = frames(vec![vec![0, 0, 0, 0, 1, 7], vec![0; GUARANTEED_BYTES + 1]]);
        let mut request = request_to("/quorate.v1.Groups/Work", body, Some(&memory), 1);

        assert!(next(&mut request).await.unwrap().is_ok());
        assert!(next(&mut request).await.unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_is_never_complete_ends_the_request() {
        let begun = tokio_stream::once(Ok::<_, std::io::Error>(vec![0, 0, 0, 0, 9, 1]));
        let body = Body::from_stream(begun.chain(tokio_stream::pending()));
        let mut request = request_to(STREAM, body, Some(&SharedLimit::new(99)), 30);
        assert!(next(&mut request).await.unwrap().is_ok());
        let late = next(&mut request).await.unwrap().unwrap_err();
        let status = Status::from_error(late);
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stream_may_stay_silent() {
        const UNARY: &str = "/quorate.v1.Producer/Produce";
        let memory = SharedLimit::new(99);

        for (path, messages, times_out) in [(UNARY, 0, true), (UNARY, 1, true), (STREAM, 0, false)]
        {
            let sent = std::iter::repeat_n(vec![0; PREFIX_BYTES], messages);
            let sent = tokio_stream::iter(sent.map(Ok::<_, std::io::Error>));
            let body = Body::from_stream(sent.chain(tokio_stream::pending()));
            let mut request = request_to(path, body, Some(&memory), 30);

            let failing = async { while next(&mut request).await.unwrap().is_ok() {} };
            let failed = timeout(Duration::from_secs(60), failing).await;
            assert_eq!(failed.is_ok(), times_out, "{path} after {messages}");
        }
    }

    #[tokio::test]
    async fn a_large_message_of_a_stranger_is_refused_by_its_length() {
        let body = frames(vec![vec![0, 0, 0, 0, 1, 7], vec![0, 0, 1, 0, 0]]);
        let mut request = request_to(STREAM, body, None, 30);

        assert!(next(&mut request).await.unwrap().is_ok());
        assert!(next(&mut request).await.unwrap().is_err());
    }

    /// Each frame ends one message and starts the next, so there is always an incomplete message.
    #[tokio::test(start_paused = true)]
    async fn each_message_has_its_own_deadline() {
        let head = vec![0, 0, 0, 0, 2, 1];
        let tail_and_head = vec![2, 0, 0, 0, 0, 2, 1];
        let pieces = std::iter::once(head).chain(std::iter::repeat_n(tail_and_head, 10));
        let paced = tokio_stream::iter(pieces).then(|chunk| async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok::<_, std::io::Error>(chunk)
        });
        let body = Body::from_stream(Box::pin(paced).chain(tokio_stream::pending()));
        let mut request = request_to(STREAM, body, Some(&SharedLimit::new(99)), 5);
        for number in 0..11 {
            let frame = next(&mut request).await.unwrap();
            assert!(frame.is_ok(), "frame {number}: {frame:?}");
        }
        // The last one does not end.
        assert!(next(&mut request).await.unwrap().is_err());
    }
}
