//! `GET /v1/topics/{topic}/records` as server-sent events.
//!
//! Each event's ID is the cursor after its record. A browser sends the last ID when it reconnects, so the stream needs no
//! state on any node to continue without a gap or a duplicate. When the cursor moves without a record, an event carries
//! only the new ID, because the offsets that it has passed may be deleted before the client reconnects.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io::Write;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::HeaderName;
use quorate_broker::Holder;
use quorate_gateway::{Caller, serve_on_task};
use quorate_net::LoginWatch;
use quorate_types::ErrorCode;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::cursor::Cursor;
use crate::parameters::Parameters;
use crate::problem::Problem;
use crate::reads::{ReadRequest, with_memory};
use crate::state::HttpApi;
use crate::topic_reader::{ReadKind, TopicReader};

pub(crate) const CONTENT_TYPE: &str = "text/event-stream";
/// How long a browser waits before it reconnects, in milliseconds.
const RETRY_MS: u32 = 250;
/// How long it waits after an error, in milliseconds.
const ERROR_RETRY_MS: u32 = 1_000;
/// The interval of the comments that keep a connection open, and at which an idle stream checks for new partitions
/// and for gaps.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The size of the events that are handed to the connection at a time, which needs no reserved memory. A single event may
/// be larger.
const CHUNK_BYTES: usize = 64 << 10;
/// An upper bound for an event without its record, and for each partition in its ID.
const EVENT_BYTES: usize = 48;
const POSITION_BYTES: usize = 37;

/// How a stream sends an ID without a record.
#[derive(Clone, Copy)]
pub(crate) enum PositionEvents {
    /// Without data. An `EventSource` remembers the ID, but does not show it to the page.
    Silent,
    /// As an event named `position`, for a page that opens a new `EventSource` by itself.
    Named,
}

impl PositionEvents {
    pub(crate) fn parse(parameters: &mut Parameters) -> Result<Self, Problem> {
        let choices = [("false", Self::Silent), ("true", Self::Named)];
        Ok(parameters
            .choice("position_events", choices)?
            .unwrap_or(Self::Silent))
    }

    fn event(self, cursor: &Cursor) -> String {
        match self {
            Self::Silent => format!("id: {cursor}\n\n"),
            Self::Named => format!("event: position\ndata: {{}}\nid: {cursor}\n\n"),
        }
    }
}

struct EventStream {
    caller: Caller,
    positions: PositionEvents,
    reader: TopicReader,
    login: LoginWatch,
    stopping: CancellationToken,
    /// The number of records after which the stream ends.
    remaining: usize,
    keepalive_at: Instant,
}

fn response(body: Body) -> Response {
    // The second header keeps nginx from holding events back.
    let headers = [
        (http::header::CONTENT_TYPE, CONTENT_TYPE),
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, body).into_response()
}

fn problem_event(problem: &Problem) -> Bytes {
    format!("event: problem\ndata: {}\n\n", problem.to_json()).into()
}

/// A stream that only reports an error, after which a browser reconnects.
pub(crate) fn failed_stream(problem: &Problem) -> Response {
    let retry = format!("retry: {ERROR_RETRY_MS}\n");
    response([retry.as_bytes(), &problem_event(problem)].concat().into())
}

pub(crate) async fn follow(
    api: &HttpApi,
    caller: &Caller,
    request: ReadRequest,
    positions: PositionEvents,
    login: LoginWatch,
) -> Result<Response, Problem> {
    let mut reader = TopicReader::open(caller, &request, ReadKind::Stream).await?;
    // Only an error status keeps a browser from reconnecting forever.
    reader.check_positions().await?;

    // The first ID fixes the start, even if the connection breaks before the first record.
    let opening = Bytes::from(format!(
        "retry: {RETRY_MS}\n{}",
        positions.event(&reader.cursor)
    ));
    let state = EventStream {
        caller: caller.clone(),
        positions,
        reader,
        login,
        stopping: api.stopping.clone(),
        remaining: request.limit.unwrap_or(usize::MAX),
        keepalive_at: Instant::now() + KEEPALIVE_INTERVAL,
    };
    let read_timeout = api.admission.receive_timeout();
    let events = serve_on_task(1, move |chunks| state.send_all(chunks, read_timeout));
    let events = events.map(|chunk| chunk.unwrap_or_else(|problem| problem_event(&problem)));
    let chunks = stream::iter([opening]).chain(events);
    Ok(response(Body::from_stream(chunks.map(Ok::<_, Infallible>))))
}

impl EventStream {
    /// Runs until the limit is reached or the client disconnects. A client that stops reading gets an error, which frees
    /// the memory of its fetches.
    async fn send_all(
        mut self,
        chunks: mpsc::Sender<Bytes>,
        read_timeout: Duration,
    ) -> Result<(), Problem> {
        let caller = self.caller.clone();
        while self.remaining > 0 {
            let Ok(room) = timeout(read_timeout, chunks.reserve()).await else {
                let message =
                    format!("the client has not read an event for {read_timeout:?}; connect again");
                return Err(Problem::new(ErrorCode::RequestTimedOut, message));
            };
            let Ok(room) = room else { break };
            tokio::select! {
                chunk = caller.quotas().metered(self.next_chunk()) => room.send(chunk?),
                () = chunks.closed() => break,
            }
        }
        Ok(())
    }

    async fn next_chunk(&mut self) -> Result<Bytes, Problem> {
        let first_size = loop {
            self.reader.add_new_partitions()?;
            tokio::select! {
                biased;
                error = poll_fn(|cx| self.login.poll_ended(cx)) => return Err(error.into()),
                () = self.stopping.cancelled() => {
                    return Err(Problem::new(ErrorCode::BrokerNotAvailable, "this node is shutting down; connect to another node"));
                }
                () = sleep_until(self.keepalive_at) => {
                    self.keepalive_at = Instant::now() + KEEPALIVE_INTERVAL;
                    self.reader.check_gaps()?;
                    return Ok(Bytes::from_static(b":\n\n"));
                }
                result = self.reader.wait() => result.map_err(|failure| failure.into_problem(&self.reader.cursor))?,
            }

            let has_skipped = std::mem::take(&mut self.reader.has_skipped);
            if let Some(size) = self.next_event_size() {
                break size;
            }
            if has_skipped {
                return Ok(self.positions.event(&self.reader.cursor).into());
            }
        };

        let capacity = first_size.max(CHUNK_BYTES);
        let memory = Box::pin(self.reader.reserve(capacity, Holder::Stream)).await?;
        let mut chunk = Vec::new();
        while self.remaining > 0
            && self
                .next_event_size()
                .is_some_and(|size| chunk.len() + size <= capacity)
        {
            chunk.extend(b"data: ");
            self.reader.write_next(&mut chunk);
            write!(chunk, "\nid: {}\n\n", self.reader.cursor)
                .expect("writing to memory cannot fail");
            self.remaining -= 1;
        }
        Ok(with_memory(chunk, memory))
    }

    fn next_event_size(&self) -> Option<usize> {
        Some(
            self.reader.next_size()?
                + EVENT_BYTES
                + POSITION_BYTES * self.reader.cursor.positions.len(),
        )
    }
}
