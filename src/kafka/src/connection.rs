//! Serves one connection: reads and starts its requests in order, and writes the responses in the same order.
//!
//! A connection may have [`MAX_PENDING`] unanswered requests, with [`MAX_PENDING_BYTES`] of records. At either limit
//! the server stops reading. It never rejects a request for this reason, because some clients drop a rejected batch.

use std::future::ready;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt};
use quorate_auth::QuotaKind;
use quorate_net::{BYTES_BEFORE_LOGIN, LogLimit, Peer};
use quorate_queue::SessionEnd;
use quorate_types::RequestError;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout};
use tracing::{Instrument, debug, warn};

use crate::api::security::sasl;
use crate::api::{self, api_versions, produce};
use crate::errors;
use crate::frames::{Frames, ReadError, ReceivePermit};
use crate::metrics::{count_closed, count_request};
use crate::reader::{Encoding, Reader};
use crate::response::{MAX_PENDING_BYTES, Outgoing, Reply};
use crate::session::{SaslState, Session};
use crate::versions::{APIS, Api, ApiKey};

/// Maximum number of unanswered requests per connection.
const MAX_PENDING: usize = 1_000;
/// Responses that are ready at the same time are combined into one write of up to about this many bytes.
const WRITE_BATCH_BYTES: usize = 256 << 10;
/// The size of the largest request that is read however far its sender is beyond its quota.
const MAX_BRIEFLY_THROTTLED_BYTES: usize = 64 << 10;
/// A login takes fewer requests than this. They are not counted for a client, because its principal is not known yet.
const UNCOUNTED_LOGIN_REQUESTS: u8 = 8;

/// A request that has started and whose response has not been written yet.
struct InFlightRequest {
    /// The position of the request's API in [`APIS`].
    api_index: usize,
    version: i16,
    correlation_id: i32,
    started_at: Instant,
    reply: BoxFuture<'static, Reply>,
}

/// The reason why the server stops reading from a connection and closes it.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("{}", .0.message)]
    Refused(RequestError),
    #[error("{}", .0.message)]
    Throttled(RequestError),
    #[error("API {key} version {version} is not supported")]
    Unsupported { key: i16, version: i16 },
    #[error("{api:?} version {version} of client {client_id:?}: {error}")]
    Request {
        api: ApiKey,
        version: i16,
        client_id: String,
        error: ReadError,
    },
}

/// Serves a connection until the client closes it, the client violates the protocol, or `stop` resolves. Requests that
/// have already started are answered before the connection is closed.
pub(crate) async fn serve<R, W>(
    frames: Frames<R>,
    writer: W,
    mut session: Session,
    write_timeout: Duration,
    log_limit: &LogLimit,
    stop: impl Future<Output = ()>,
) where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let (queue, requests) = mpsc::channel(MAX_PENDING);
    let peer = session.peer.address.ip();

    let mut stop = pin!(stop);
    let writing = write_responses(writer, requests, session.peer.clone(), write_timeout);
    let mut writing = pin!(writing);
    let close_reason = tokio::select! {
        result = &mut writing => {
            if let Err(error) = result {
                debug!(%peer, %error, "a Kafka client's connection failed");
            }
            return;
        }
        reason = read_requests(frames, &mut session, queue) => Some(reason),
        () = &mut stop => None,
    };

    // `None` if the client may have closed the connection only because it was idle (Q16).
    let idle_time = session.last_request_at.elapsed();
    let end = match &close_reason {
        Some(CloseReason::Read(ReadError::Closed | ReadError::Io(_)))
            if session.software.may_return_after(idle_time) =>
        {
            None
        }
        None
        | Some(CloseReason::Refused(_) | CloseReason::Throttled(_))
        | Some(CloseReason::Read(ReadError::TooSlow(_))) => Some(SessionEnd::Closed),
        Some(_) => Some(SessionEnd::Lost),
    };
    // A worker's records should go to others now, even if its last response cannot be written.
    if let Some(end) = end {
        session.end_share_sessions(end);
    }
    // The queue's sender has been dropped, so the writer ends after the last response.
    let _ = writing.await;
    if end.is_none() {
        tokio::select! {
            () = session.wait_for_returning_workers() => {}
            () = stop => session.end_share_sessions(SessionEnd::Closed),
        }
    }

    match close_reason {
        None | Some(CloseReason::Read(ReadError::Closed | ReadError::Idle)) => {}
        Some(CloseReason::Read(ReadError::Io(error))) => {
            debug!(%peer, %error, "a Kafka client's connection failed");
        }
        // The reason is already in the audit log.
        Some(CloseReason::Refused(_)) => count_closed(),
        Some(reason) => {
            count_closed();
            session.caller.usage.count_error();
            let kind = match &reason {
                CloseReason::Read(ReadError::NotKafka(what)) => what,
                _ => "",
            };
            if log_limit.allows(peer, kind) {
                warn!(%peer, %reason, "closed the connection of a Kafka client");
            }
        }
    }
}

/// Starts the requests of a connection in order. Except for Produce, each completes before the next one starts.
async fn read_requests<R: AsyncRead + Unpin>(
    mut frames: Frames<R>,
    session: &mut Session,
    queue: mpsc::Sender<InFlightRequest>,
) -> CloseReason {
    if let Err(error) = session.logins.throttle_connection().await {
        return CloseReason::Throttled(error);
    }

    let pending_bytes = Arc::new(Semaphore::new(MAX_PENDING_BYTES));
    loop {
        match begin_request(&mut frames, session, &pending_bytes).await {
            // The queue is closed only when the writer has ended, and with it the connection.
            Ok(request) => {
                session.last_request_at = std::time::Instant::now();
                if queue.send(request).await.is_err() {
                    return ReadError::Closed.into();
                }
            }
            Err(CloseReason::Read(ReadError::Idle)) if session.has_locks() => {}
            Err(reason) => return reason,
        }
    }
}

/// Reads the next request and starts it.
async fn begin_request<R: AsyncRead + Unpin>(
    frames: &mut Frames<R>,
    session: &mut Session,
    pending_bytes: &Arc<Semaphore>,
) -> Result<InFlightRequest, CloseReason> {
    frames.next().await?;
    if session.tenant.is_none() && frames.remaining() > BYTES_BEFORE_LOGIN {
        // The client may have permissions without authenticating, possibly through an ACL that was just added.
        session.claim_connection();
    }
    frames.charge_to(session.tenant.clone())?;

    if session.has_bare_sasl && !matches!(session.sasl, SaslState::Idle) {
        return Box::pin(bare_sasl_step(frames, session)).await;
    }

    let key = frames.i16().await?;
    let version = frames.i16().await?;
    let correlation_id = frames.i32().await?;
    // The client ID is never a compact string, not even in flexible versions.
    let client_id = frames
        .nullable_string(Encoding::Classic)
        .await?
        .unwrap_or_default();

    let (api_index, api) = Api::find(key).ok_or(CloseReason::Unsupported { key, version })?;
    let in_flight = |reply, started_at| InFlightRequest {
        api_index,
        version,
        correlation_id,
        started_at,
        reply,
    };

    if !api.versions.contains(&version) {
        if api.key != ApiKey::ApiVersions {
            return Err(CloseReason::Unsupported { key, version });
        }
        let position = frames.position();
        let bytes = frames.rest().await?;
        let _receive_permit = end_request(frames, session)?;
        let request = Reader::new(&bytes, position, Encoding::Flexible);
        let reply = Reply::Response(api_versions::unsupported(session, request));
        return Ok(in_flight(ready(reply).boxed(), Instant::now()));
    }

    session.set_client_id(&client_id);
    admit(session, api.key, frames.remaining()).await?;

    let caller = session.caller.clone();
    let span = session.span.clone();
    let handling = async {
        let encoding = api.encoding(version);
        if api.key == ApiKey::Produce {
            frames.expect_produce();
        }
        frames.tags(encoding).await?;

        if api.key == ApiKey::Produce {
            let request = produce::read(frames, version).await?;
            session.has_served_request = true;
            let permit = end_request(frames, session)?;
            let started_at = Instant::now();
            session.caller.request_time = Some(started_at);
            let pending = produce::begin(session, version, request, pending_bytes).await;
            session.caller.request_time = None;
            drop(permit);
            return Ok(in_flight(pending, started_at));
        }

        let position = frames.position();
        let bytes = frames.rest().await?;
        let _permit = end_request(frames, session)?;
        let started_at = Instant::now();

        let mut request = Reader::new(&bytes, position, encoding);
        if session.tenant.is_none() {
            request.limit_to_base_items();
        }

        session.caller.request_time = Some(started_at);
        // Boxed, so that the task of an idle connection does not reserve memory for this large future.
        let reply = api::dispatch(session, api.key, version, request, frames.closed());
        let (body, has_errors) = errors::observe(Box::pin(reply)).await;
        let mut body = body?;
        if has_errors {
            session.caller.usage.count_error();
        }
        session.caller.request_time = None;

        session.has_served_request |= !is_for_login(api.key);
        body.charge_to_connection(pending_bytes).await;
        Ok(in_flight(ready(body.into_reply()).boxed(), started_at))
    };

    caller
        .quotas()
        .metered(handling)
        .instrument(span)
        .await
        .map_err(|error| CloseReason::Request {
            api: api.key,
            version,
            client_id: client_id.chars().take(64).collect(),
            error,
        })
}

fn is_for_login(key: ApiKey) -> bool {
    matches!(
        key,
        ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate
    )
}

/// Checks that the caller is authenticated, and delays it according to its quotas before the rest of the request is
/// read. Requests that keep groups and transactions alive are delayed only if the caller is far beyond its quota
/// (SEC-30). `size` is that of the rest, in bytes.
async fn admit(session: &mut Session, key: ApiKey, size: usize) -> Result<(), CloseReason> {
    use ApiKey as K;

    if is_for_login(key) {
        session.login_requests = session.login_requests.saturating_add(1);
        // Only an admitted connection has a tenant. Others must not add rows to the table of clients.
        let is_repeating =
            session.tenant.is_some() && session.login_requests > UNCOUNTED_LOGIN_REQUESTS;
        if session.has_served_request || is_repeating {
            session.count_request();
        }
        return Ok(());
    }
    session.admit().await.map_err(CloseReason::Refused)?;

    // A worker's acknowledgments must not wait, not even behind its other requests. ShareFetch delays its own records (Q16).
    let affects_locks = match key {
        K::ShareFetch | K::ShareAcknowledge => true,
        K::Metadata | K::FindCoordinator | K::ShareGroupHeartbeat => session.peer.is_protected(),
        _ => false,
    };
    if affects_locks && size <= MAX_BRIEFLY_THROTTLED_BYTES {
        session.caller.quotas().throttle_briefly().await;
        return Ok(());
    }

    let quota = match key {
        K::Produce => QuotaKind::ProducerByteRate,
        K::Fetch => QuotaKind::ConsumerByteRate,
        K::CreateTopics | K::CreatePartitions | K::DeleteTopics => {
            QuotaKind::ControllerMutationRate
        }
        K::Heartbeat
        | K::ConsumerGroupHeartbeat
        | K::ShareGroupHeartbeat
        | K::ShareFetch
        | K::ShareAcknowledge
        | K::JoinGroup
        | K::SyncGroup
        | K::LeaveGroup
        | K::OffsetCommit
        | K::TxnOffsetCommit
        | K::EndTxn
        | K::FindCoordinator => {
            return session
                .caller
                .quotas()
                .throttle_urgent()
                .await
                .map_err(CloseReason::Throttled);
        }
        _ => QuotaKind::RequestPercentage,
    };
    session
        .caller
        .quotas()
        .throttle(quota)
        .await
        .map_err(CloseReason::Throttled)
}

/// Handles a frame after SaslHandshake version 0, which is a raw SASL message without a header. A failure closes the
/// connection.
async fn bare_sasl_step<R: AsyncRead + Unpin>(
    frames: &mut Frames<R>,
    session: &mut Session,
) -> Result<InFlightRequest, CloseReason> {
    let message = frames.rest().await?;
    let started_at = Instant::now();
    let _permit = end_request(frames, session)?;

    let reply = sasl::step(session, &message)
        .await
        .map_err(CloseReason::Refused)?;
    Ok(InFlightRequest {
        api_index: Api::find(ApiKey::SaslAuthenticate as i16).map_or(0, |(api_index, _)| api_index),
        version: 0,
        correlation_id: 0,
        started_at,
        reply: ready(Reply::Bare(reply)).boxed(),
    })
}

/// Marks a request as completely received. From now on, the connection is not evicted to make room for new ones,
/// however long the response takes.
fn end_request<R: AsyncRead + Unpin>(
    frames: &mut Frames<R>,
    session: &Session,
) -> Result<ReceivePermit, ReadError> {
    let permit = frames.finish()?;
    session.open.on_request();
    Ok(permit)
}

/// Writes the responses in the order of their requests. Ends when the queue is closed and empty.
async fn write_responses<W: AsyncWrite + Unpin>(
    mut writer: W,
    mut queue: mpsc::Receiver<InFlightRequest>,
    peer: Peer,
    write_timeout: Duration,
) -> io::Result<()> {
    let mut pending = FuturesOrdered::new();
    let mut outgoing = Outgoing::default();
    let mut is_queue_open = true;

    while is_queue_open || !pending.is_empty() {
        let (request, reply) = tokio::select! {
            biased;
            Some(completed) = pending.next() => completed,
            request = queue.recv(), if is_queue_open && pending.len() < MAX_PENDING => {
                match request {
                    Some(request) => pending.push_back(wait_for_reply(request)),
                    None => is_queue_open = false,
                }
                continue;
            }
        };

        if !queue_reply(&mut outgoing, &request, reply) {
            return Ok(());
        }
        let mut keep_open = true;
        while keep_open
            && outgoing_size(&outgoing) < WRITE_BATCH_BYTES
            && let Some(Some((request, reply))) = pending.next().now_or_never()
        {
            keep_open = queue_reply(&mut outgoing, &request, reply);
        }

        // A busy worker may read nothing until its job is done (Q16).
        let may_stall = || peer.is_protected() && !queue.is_closed();
        while bytes::Buf::has_remaining(&outgoing) {
            let write = writer.write_buf(&mut outgoing);
            if limit_write(write, write_timeout, may_stall).await? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }

        // The TLS layer may still be buffering the last bytes.
        limit_write(writer.flush(), write_timeout, may_stall).await?;
        outgoing.clear();

        if !keep_open {
            return Ok(());
        }
    }
    writer.shutdown().await
}

/// Fails a write that has taken `limit`, unless it `may_stall` for that long again.
async fn limit_write<T>(
    write: impl Future<Output = io::Result<T>>,
    limit: Duration,
    may_stall: impl Fn() -> bool,
) -> io::Result<T> {
    let mut write = pin!(write);
    loop {
        match timeout(limit, &mut write).await {
            Ok(result) => return result,
            Err(_) if may_stall() => {}
            Err(elapsed) => return Err(elapsed.into()),
        }
    }
}

fn outgoing_size(outgoing: &Outgoing) -> usize {
    bytes::Buf::remaining(outgoing)
}

async fn wait_for_reply(mut request: InFlightRequest) -> (InFlightRequest, Reply) {
    let reply = (&mut request.reply).await;
    (request, reply)
}

/// Adds a reply to the next write. Returns `false` if the connection must be closed instead.
fn queue_reply(outgoing: &mut Outgoing, request: &InFlightRequest, reply: Reply) -> bool {
    count_request(
        request.api_index,
        request.version,
        request.started_at.elapsed(),
    );

    let api = &APIS[request.api_index];
    match reply {
        Reply::Response(body) => {
            outgoing.push(
                request.correlation_id,
                api.has_response_tags(request.version),
                body,
            );
            true
        }
        Reply::Bare(bytes) => {
            outgoing.push_bare(&bytes);
            true
        }
        Reply::Nothing => true,
        Reply::Close => false,
    }
}
