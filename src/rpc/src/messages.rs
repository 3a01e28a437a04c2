//! Encodes and decodes the messages of long-lived gRPC streams, and keeps no buffer between them.
//!
//! tonic keeps the buffer of a stream's largest message until the stream ends. A node has thousands of streams, a message can
//! have 72 MiB, and no budget covers an idle stream's buffer. Streams that carry records therefore bypass tonic's codec:
//!
//! - A server wraps its routes in [`with_message_streams`]. Its methods then use [`requests_of`] and [`respond_with`].
//! - A client uses [`call`].
//!
//! Messages are never compressed, because no service enables that.

use std::sync::Arc;
use std::task::Poll;

use axum::Router;
use axum::body::Body;
use axum::middleware::{Next, from_fn};
use bytes::{Buf, BufMut, Bytes};
use futures::stream::{self, BoxStream, StreamExt};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use prost::Message;
use quorate_net::Channel;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::{Counted, decode_message};
use tonic::{Code, Request, Response, Status, Streaming};
use tower::ServiceExt;

/// The size of the prefix of each gRPC message: a compression flag and the message's length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// The size from which no further message is added to a frame.
const FRAME_BYTES: usize = 32 << 10;
/// The maximum size of a request without records, which is also tonic's default.
pub(crate) const SMALL_REQUEST_BYTES: usize = 4 << 20;

pub(crate) const PRODUCE_STREAM: &str = "/quorate.v1.Producer/ProduceStream";
pub(crate) const WORKER_SESSION: &str = "/quorate.internal.v1.Queues/Session";
/// The methods that read their requests with [`requests_of`].
const METHODS: [&str; 5] = [
    PRODUCE_STREAM,
    WORKER_SESSION,
    "/quorate.v1.Consumer/FetchStream",
    "/quorate.v1.Groups/Subscribe",
    "/quorate.v1.Groups/Work",
];

/// The messages of one direction of a call. The stream ends after its first error.
pub(crate) type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// A body that passes tonic as an extension of its request or response.
#[derive(Clone)]
struct BodyExtension(Arc<Mutex<Body>>);

impl BodyExtension {
    fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }

    fn take(&self) -> Body {
        std::mem::take(&mut self.0.lock())
    }
}

/// Lets the methods of these services use [`requests_of`] and [`respond_with`].
pub(crate) fn with_message_streams(services: Router) -> Router {
    services.route_layer(from_fn(
        async |mut request: http::Request<Body>, next: Next| {
            if METHODS.contains(&request.uri().path()) {
                let body = BodyExtension::new(std::mem::take(request.body_mut()));
                request.extensions_mut().insert(body);
            }

            let mut response = next.run(request).await;
            if let Some(body) = response.extensions_mut().remove::<BodyExtension>() {
                *response.body_mut() = body.take();
            }
            response
        },
    ))
}

/// Returns the requests of a call to one of [`METHODS`]. A request of more than `max_bytes` is an error.
pub(crate) fn requests_of<T>(request: Request<Streaming<T>>, max_bytes: usize) -> Messages<T>
where
    T: Message + Counted + Default + 'static,
{
    let body = request.extensions().get::<BodyExtension>();
    let body = body.expect("the method is in METHODS").take();

    // A client that cancels its call has ended its requests.
    let is_canceled = |result: &Result<T, Status>| matches!(result, Err(status) if status.code() == Code::Cancelled);
    // The trailers of a request carry no status, and tonic panics on a malformed one.
    let requests = decode(body, max_bytes, |_| Ok(()));
    let requests = requests.take_while(move |result| std::future::ready(!is_canceled(result)));
    requests.boxed()
}

/// Creates a response that sends these messages. The stream that tonic sees is empty.
pub(crate) fn respond_with<T: Message + 'static>(responses: Messages<T>) -> Response<Messages<T>> {
    let frames = stream::unfold(Some(encode(responses)), async |frames| {
        let mut frames = frames?;
        let status = match frames.next().await {
            Some(Ok(frame)) => return Some((Ok(frame), Some(frames))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };

        let mut trailers = HeaderMap::new();
        let result = status.add_header(&mut trailers);
        Some((result.map(|()| Frame::trailers(trailers)), None))
    });

    let body = Body::new(StreamBody::new(frames.fuse()));
    let mut response = Response::new(stream::empty().boxed());
    response.extensions_mut().insert(BodyExtension::new(body));
    response
}

/// Calls a method that streams in both directions, and returns its responses.
pub(crate) async fn call<T, R>(
    channel: Channel,
    method: &'static str,
    request: Request<BoxStream<'static, T>>,
) -> Result<Messages<R>, Status>
where
    T: Message + 'static,
    R: Message + Counted + Default + 'static,
{
    let (metadata, _, requests) = request.into_parts();
    let frames = encode(requests.map(Ok).boxed());
    let mut request = http::Request::post(method)
        .version(http::Version::HTTP_2)
        .header(http::header::TE, "trailers")
        .header(http::header::CONTENT_TYPE, "application/grpc")
        .body(tonic::body::Body::new(StreamBody::new(frames)))
        .expect("the method is a valid path");
    request.headers_mut().extend(metadata.into_headers());

    let response = channel.oneshot(request).await?;
    check_status(response.headers())?;
    if !response.status().is_success() {
        let message = format!("the node responded with HTTP status {}", response.status());
        return Err(Status::unavailable(message));
    }
    Ok(decode(
        Body::new(response.into_body()),
        MESSAGE_BYTES,
        check_status,
    ))
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

fn check_length(length: usize, max_bytes: usize) -> Result<(), Status> {
    if length > max_bytes {
        return Err(Status::out_of_range(format!(
            "the message is too large: it has {length} bytes, and the limit is {max_bytes} bytes"
        )));
    }
    Ok(())
}

fn append(buffer: &mut Vec<u8>, message: &impl Message) -> Result<(), Status> {
    let length = message.encoded_len();
    check_length(length, MESSAGE_BYTES)?;

    buffer.reserve(PREFIX_BYTES + length);
    buffer.put_u8(0);
    buffer.put_u32(length as u32);
    message.encode(buffer).expect("a vector can grow");
    Ok(())
}

/// Small messages that are ready share a frame, because h2 closes a connection that has too many small frames unread.
fn encode<T: Message + 'static>(messages: Messages<T>) -> Messages<Frame<Bytes>> {
    let mut messages = messages.fuse();
    let mut error = None;
    let frames = stream::poll_fn(move |cx| {
        let mut buffer = Vec::new();
        while error.is_none()
            && buffer.len() < FRAME_BYTES
            && let Poll::Ready(Some(result)) = messages.poll_next_unpin(cx)
        {
            error = result
                .and_then(|message| append(&mut buffer, &message))
                .err();
        }

        if !buffer.is_empty() {
            Poll::Ready(Some(Ok(Frame::data(buffer.into()))))
        } else if error.is_some() || messages.is_done() {
            Poll::Ready(error.take().map(Err))
        } else {
            Poll::Pending
        }
    });
    frames.boxed()
}

fn decode<T: Message + Counted + Default + 'static>(
    body: Body,
    max_bytes: usize,
    check_trailers: CheckTrailers,
) -> Messages<T> {
    let reader = BodyReader {
        body,
        check_trailers,
        rest: Bytes::new(),
    };
    let messages = stream::try_unfold(reader, move |mut reader| async move {
        if !reader.fill().await? {
            return Ok(None);
        }

        let mut prefix = reader.read(PREFIX_BYTES).await?;
        if prefix.get_u8() != 0 {
            return Err(Status::internal("compressed messages are not supported"));
        }
        let length = prefix.get_u32() as usize;
        check_length(length, max_bytes)?;

        let message = decode_message(reader.read(length).await?)?;
        Ok(Some((message, reader)))
    });
    messages.boxed()
}

type CheckTrailers = fn(&HeaderMap) -> Result<(), Status>;

struct BodyReader {
    body: Body,
    check_trailers: CheckTrailers,
    /// The part of the current frame that has not been read.
    rest: Bytes,
}

impl BodyReader {
    /// Waits until there are unread bytes. Returns false at the end of the body, and an error if its trailers have one.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            let Some(result) = self.body.frame().await else {
                return Ok(false);
            };
            let frame = result.map_err(|error| Status::from_error(error.into_inner()))?;
            if let Some(trailers) = frame.trailers_ref() {
                return (self.check_trailers)(trailers).map(|()| false);
            }
            self.rest = frame.into_data().unwrap_or_default();
        }
        Ok(true)
    }

    /// Copies the next bytes into a buffer of exactly their size, so that they do not keep the connection's buffer alive.
    async fn read(&mut self, length: usize) -> Result<Bytes, Status> {
        let mut buffer = Vec::with_capacity(length);
        while buffer.len() < length {
            if !self.fill().await? {
                return Err(Status::internal("the stream ended within a message"));
            }
            let count = self.rest.len().min(length - buffer.len());
            buffer.extend_from_slice(&self.rest.split_to(count));
        }
        Ok(buffer.into())
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;

    use super::*;

    fn message(topic: &str) -> v1::FetchRequest {
        v1::FetchRequest {
            topic: topic.to_owned(),
            ..v1::FetchRequest::default()
        }
    }

    fn encoded(topic: &str) -> Vec<u8> {
        let mut buffer = Vec::new();
        append(&mut buffer, &message(topic)).unwrap();
        buffer
    }

    /// The topics of the decoded messages, or the code of an error.
    async fn topics_in(body: Body, max_bytes: usize) -> Vec<Result<String, Code>> {
        let messages = decode::<v1::FetchRequest>(body, max_bytes, check_status);
        let topics = messages.map(|result| match result {
            Ok(message) => Ok(message.topic),
            Err(status) => Err(status.code()),
        });
        topics.collect().await
    }

    #[tokio::test]
    async fn messages_are_decoded_wherever_the_frames_end() {
        let topics = ["one", "", "three"];
        let bytes = topics.map(encoded).concat();
        for size in 1..=bytes.len() {
            let frames: Vec<Result<_, Status>> =
                bytes.chunks(size).map(|frame| Ok(frame.to_vec())).collect();
            let body = Body::from_stream(stream::iter(frames));
            let expected = topics.map(|topic| Ok(topic.to_owned()));
            assert_eq!(topics_in(body, 100).await, expected, "frames of {size}");
        }
    }

    #[tokio::test]
    async fn a_message_that_is_too_large_cut_off_or_compressed_ends_the_stream() {
        let bytes = Bytes::from(encoded("topic"));
        let twice = Body::from([bytes.clone(), bytes.clone()].concat());
        assert_eq!(topics_in(twice, 6).await, [Err(Code::OutOfRange)]);

        for length in 1..bytes.len() {
            let body = Body::from(bytes.slice(..length));
            assert_eq!(topics_in(body, 100).await, [Err(Code::Internal)]);
        }

        let compressed = Body::from([&[1], &bytes[1..]].concat());
        assert_eq!(topics_in(compressed, 100).await, [Err(Code::Internal)]);
    }

    #[tokio::test]
    async fn small_messages_that_are_ready_share_frames() {
        let count = 3 * FRAME_BYTES / encoded("topic").len();
        let messages = stream::repeat(Ok(message("topic"))).take(count);
        assert_eq!(encode(messages.boxed()).count().await, 3);
    }

    #[tokio::test]
    async fn the_trailers_of_a_request_are_ignored() {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", "10".parse().unwrap());
        trailers.insert("grpc-status-details-bin", "!".parse().unwrap());
        let frames = [Ok::<_, Status>(Frame::<Bytes>::trailers(trailers))];
        let body = Body::new(StreamBody::new(stream::iter(frames)));

        let decoder = tonic_prost::ProstDecoder::<v1::FetchRequest>::default();
        let mut request = Request::new(Streaming::new_empty(decoder, Body::empty()));
        request.extensions_mut().insert(BodyExtension::new(body));
        assert!(requests_of(request, 100).next().await.is_none());
    }

    #[tokio::test]
    async fn the_error_of_a_response_stream_arrives_after_its_messages() {
        let results = [Ok(message("one")), Err(Status::aborted("the end"))];
        let response = respond_with(stream::iter(results).boxed());
        let body = response.extensions().get::<BodyExtension>().unwrap().take();
        let expected = [Ok("one".to_owned()), Err(Code::Aborted)];
        assert_eq!(topics_in(body, 100).await, expected);
    }
}
