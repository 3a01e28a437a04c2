//! Serves one connection: reads and begins its requests in order, and writes the responses in that order.
//!
//! Bounds: [`MAX_PENDING`] requests without a response, and [`MAX_PENDING_BYTES`] of their records. Then the edge
//! stops reading; it never refuses, because some clients give up a refused batch.

use std::future::ready;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt};
use quorate_auth::QuotaKind;
use quorate_net::{BYTES_BEFORE_LOGIN, LogLimit};
use quorate_types::RequestError;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use crate::api::{self, api_versions, produce, sasl};
use crate::frames::{Frames, ReadError, Received};
use crate::metrics::{count_closed, count_request};
use crate::reader::Reader;
use crate::response::{Answer, MAX_PENDING_BYTES, Outgoing};
use crate::session::{SaslState, Session};
use crate::versions::{APIS, Api, ApiKey};

/// Requests of one connection without a response.
const MAX_PENDING: usize = 1_000;
/// Responses that are ready together are written together, up to about this size in bytes.
const WRITTEN_TOGETHER: usize = 256 << 10;

/// A request that has begun.
struct Begun {
    place: usize,
    version: i16,
    correlation: i32,
    since: Instant,
    answer: BoxFuture<'static, Answer>,
}

/// Why the edge closes a connection that its client keeps open.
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
    #[error("{api:?} version {version} of client {client:?}: {error}")]
    Request {
        api: ApiKey,
        version: i16,
        client: String,
        error: ReadError,
    },
}

/// Serves a connection until the client closes it, breaks the protocol, or `stop` resolves. Requests that have begun
/// are answered first.
pub(crate) async fn serve<R, W>(
    frames: Frames<R>,
    writer: W,
    mut session: Session,
    write_timeout: Duration,
    limit: &LogLimit,
    stop: impl Future<Output = ()>,
) where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let (queue, begun) = mpsc::channel(MAX_PENDING);
    let peer = session.peer.address.ip();
    let mut writing = pin!(write_responses(writer, begun, write_timeout));
    let closing = tokio::select! {
        written = &mut writing => {
            if let Err(error) = written {
                debug!(%peer, %error, "a Kafka client's connection failed");
            }
            return;
        }
        reason = read_requests(frames, &mut session, queue) => Some(reason),
        () = stop => None,
    };
    // The queue is closed now, so this ends after the last response.
    let _failed = writing.await;
    match closing {
        None | Some(CloseReason::Read(ReadError::Closed)) => {}
        Some(CloseReason::Read(ReadError::Io(error))) => {
            debug!(%peer, %error, "a Kafka client's connection failed");
        }
        // The audit log has it.
        Some(CloseReason::Refused(_)) => count_closed(),
        Some(reason) => {
            count_closed();
            let kind = match &reason {
                CloseReason::Read(ReadError::NotKafka(what)) => what,
                _ => "",
            };
            if limit.allows(peer, kind) {
                warn!(%peer, %reason, "closed the connection of a Kafka client");
            }
        }
    }
}

/// Begins the requests of a connection in their order. All but produces end before the next begins.
async fn read_requests<R: AsyncRead + Unpin>(
    mut frames: Frames<R>,
    session: &mut Session,
    queue: mpsc::Sender<Begun>,
) -> CloseReason {
    if let Err(error) = session.logins.throttle_connection().await {
        return CloseReason::Throttled(error);
    }

    let pending_bytes = Arc::new(Semaphore::new(MAX_PENDING_BYTES));
    loop {
        match begin_request(&mut frames, session, &pending_bytes).await {
            // The writer ends only with the connection.
            Ok(begun) => {
                if queue.send(begun).await.is_err() {
                    return ReadError::Closed.into();
                }
            }
            Err(reason) => return reason,
        }
    }
}

async fn begin_request<R: AsyncRead + Unpin>(
    frames: &mut Frames<R>,
    session: &mut Session,
    pending_bytes: &Arc<Semaphore>,
) -> Result<Begun, CloseReason> {
    frames.next().await?;
    if session.tenant.is_none() && frames.remaining() > BYTES_BEFORE_LOGIN {
        // An ACL may allow clients without a login something, or may just have been added.
        session.claim_connection();
    }
    frames.charge_to(session.tenant.clone())?;

    if session.has_bare_sasl && !matches!(session.sasl, SaslState::Idle) {
        return Box::pin(bare_sasl_step(frames, session)).await;
    }
    let (key, version) = (frames.i16().await?, frames.i16().await?);
    let correlation = frames.i32().await?;
    // The client id has the old form in every version.
    let client = frames.nullable_string(false).await?.unwrap_or_default();
    let (place, api) = Api::find(key).ok_or(CloseReason::Unsupported { key, version })?;
    let begun = |answer, since| Begun {
        place,
        version,
        correlation,
        since,
        answer,
    };
    if !api.versions.contains(&version) {
        if api.key != ApiKey::ApiVersions {
            return Err(CloseReason::Unsupported { key, version });
        }
        frames.rest().await?;
        drop(end_request(frames, session)?);
        let answer = Answer::Response(api_versions::unsupported());
        return Ok(begun(ready(answer).boxed(), Instant::now()));
    }
    session.set_client_id(&client);
    admit(session, api.key).await?;
    let caller = session.caller.clone();
    let answered = async {
        let flexible = api.is_flexible(version);
        if api.key == ApiKey::Produce {
            frames.expect_produce();
        }
        frames.tags(flexible).await?;
        if api.key == ApiKey::Produce {
            let request = produce::read(frames, version).await?;
            session.is_established = true;
            let received = end_request(frames, session)?;
            let since = Instant::now();
            session.caller.request_time = Some(since);
            let pending = produce::begin(session, version, request, pending_bytes).await;
            session.caller.request_time = None;
            drop(received);
            return Ok(begun(pending, since));
        }
        let at = frames.position();
        let bytes = frames.rest().await?;
        let _received = end_request(frames, session)?;
        let since = Instant::now();
        let mut request = Reader::new(&bytes, at, flexible);
        if session.tenant.is_none() {
            request.limit_to_base_items();
        }
        session.caller.request_time = Some(since);
        // In a box, so that an idle connection does not keep room for it.
        let answer = api::answer(session, api.key, version, request, frames.closed());
        let mut body = Box::pin(answer).await?;
        session.caller.request_time = None;
        session.is_established |= !is_for_login(api.key);
        body.count_towards(pending_bytes).await;
        Ok(begun(ready(body.into_answer()).boxed(), since))
    };
    caller
        .quotas()
        .metered(answered)
        .await
        .map_err(|error| CloseReason::Request {
            api: api.key,
            version,
            client: client.chars().take(64).collect(),
            error,
        })
}

fn is_for_login(key: ApiKey) -> bool {
    matches!(
        key,
        ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate
    )
}

/// Checks the caller's login, and waits for its quotas before the rest of a request is read. Requests of group members are
/// urgent (SEC-30).
async fn admit(session: &mut Session, key: ApiKey) -> Result<(), CloseReason> {
    use ApiKey as K;
    if is_for_login(key) {
        return Ok(());
    }
    session.admit().await.map_err(CloseReason::Refused)?;
    let quota = match key {
        K::Produce => QuotaKind::ProducerByteRate,
        K::Fetch => QuotaKind::ConsumerByteRate,
        K::CreateTopics | K::CreatePartitions | K::DeleteTopics => {
            QuotaKind::ControllerMutationRate
        }
        K::Heartbeat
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

/// After version 0 of the handshake, a frame is a SASL message and nothing else. A failure closes the connection.
async fn bare_sasl_step<R: AsyncRead + Unpin>(
    frames: &mut Frames<R>,
    session: &mut Session,
) -> Result<Begun, CloseReason> {
    let (message, since) = (frames.rest().await?, Instant::now());
    let _received = end_request(frames, session)?;
    let answer = sasl::step(session, &message)
        .await
        .map_err(CloseReason::Refused)?;
    Ok(Begun {
        place: Api::find(ApiKey::SaslAuthenticate as i16).map_or(0, |(place, _)| place),
        version: 0,
        correlation: 0,
        since,
        answer: ready(Answer::Bare(answer)).boxed(),
    })
}

/// A request has arrived completely. From now on the connection does not make room for new ones, however long the answer
/// takes.
fn end_request<R: AsyncRead + Unpin>(
    frames: &mut Frames<R>,
    session: &Session,
) -> Result<Received, ReadError> {
    let received = frames.finish()?;
    session.open.on_request();
    Ok(received)
}

/// Writes the responses in the order of their requests. Ends when the queue is closed and empty.
async fn write_responses<W: AsyncWrite + Unpin>(
    mut writer: W,
    mut queue: mpsc::Receiver<Begun>,
    write_timeout: Duration,
) -> io::Result<()> {
    let mut pending = FuturesOrdered::new();
    let mut outgoing = Outgoing::default();
    let mut open = true;
    while open || !pending.is_empty() {
        let answered = tokio::select! {
            biased;
            Some(answered) = pending.next() => answered,
            begun = queue.recv(), if open && pending.len() < MAX_PENDING => {
                match begun {
                    Some(call) => pending.push_back(wait_for_answer(call)),
                    None => open = false,
                }
                continue;
            }
        };
        if !add(&mut outgoing, answered) {
            return Ok(());
        }
        let mut stays = true;
        while stays
            && outgoing_size(&outgoing) < WRITTEN_TOGETHER
            && let Some(Some(answered)) = pending.next().now_or_never()
        {
            stays = add(&mut outgoing, answered);
        }
        while bytes::Buf::has_remaining(&outgoing) {
            let written = timeout(write_timeout, writer.write_buf(&mut outgoing)).await;
            if written.map_err(|_| io::ErrorKind::TimedOut)?? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        // TLS may have kept the end.
        timeout(write_timeout, writer.flush()).await??;
        outgoing.clear();
        if !stays {
            return Ok(());
        }
    }
    writer.shutdown().await
}

fn outgoing_size(outgoing: &Outgoing) -> usize {
    bytes::Buf::remaining(outgoing)
}

async fn wait_for_answer(begun: Begun) -> (Begun, Answer) {
    let mut begun = begun;
    let answer = (&mut begun.answer).await;
    (begun, answer)
}

/// Adds a response to those that are written next. `false`: close the connection.
fn add(outgoing: &mut Outgoing, (begun, answer): (Begun, Answer)) -> bool {
    count_request(begun.place, begun.version, begun.since.elapsed());
    let api = &APIS[begun.place];
    match answer {
        Answer::Response(body) => {
            outgoing.push(
                begun.correlation,
                api.has_response_tags(begun.version),
                body,
            );
            true
        }
        Answer::Bare(bytes) => {
            outgoing.push_bare(&bytes);
            true
        }
        Answer::Nothing => true,
        Answer::Close => false,
    }
}
