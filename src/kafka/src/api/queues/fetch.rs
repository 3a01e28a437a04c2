//! ShareFetch and ShareAcknowledge: a worker gets records, and reports their outcomes (Q12).

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::Operation;
use quorate_gateway::{Deliveries, QueueFetch, SHORT_QUEUE_WAIT, Worker};
use quorate_types::{ErrorCode, MemberId, RequestError};
use tokio::time::{Instant, sleep_until};

use crate::api::queues::acknowledgments::{
    self, RequestedPartition, RequestedPartitions, partition_id, read_partitions, read_topic_id,
};
use crate::api::queues::response::ShareResponse;
use crate::api::{MessageBudget, group_id};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::session::shares::{CLOSE_EPOCH, OPEN_EPOCH, ShareKey, ShareSession};
use crate::session::software::ClientSoftware;
use crate::versions::ApiKey;

/// The value of `ShareAcquireMode` for `share.acquire.mode=record_limit` (KIP-1206).
const RECORD_LIMIT_MODE: i8 = 1;
/// The most partitions that a session's first response lists although they have no news. Beyond this number, the errors of
/// some may be missing.
const MAX_LISTED_PARTITIONS: usize = 1_000;

/// The fields that both requests have.
struct ShareRequest<'a> {
    group: Option<&'a str>,
    member: Option<&'a str>,
    epoch: i32,
    has_renewals: bool,
    partitions: RequestedPartitions<'a>,
}

/// The fields that only ShareFetch has.
struct FetchPart {
    limits: QueueFetch,
    batch_size: Option<NonZeroUsize>,
    forgotten: BTreeSet<RequestedPartition>,
}

fn decode_fetch<'a>(
    version: i16,
    request: &mut Reader<'a>,
) -> Decoded<(ShareRequest<'a>, FetchPart)> {
    let group = request.nullable_string()?;
    let member = request.nullable_string()?;
    let epoch = request.i32()?;
    let max_wait_ms = request.i32()?;
    // A response is sent as soon as it has any record, because their locks are already running.
    let _min_bytes = request.i32()?;
    let max_bytes = request.i32()?;
    let max_records = request.i32()?;
    let batch_size = request.i32()?;
    let is_record_limit = version >= 2 && request.i8()? == RECORD_LIMIT_MODE;
    let has_renewals = version >= 2 && request.bool()?;
    let partitions = read_partitions(request)?;

    let mut forgotten = BTreeSet::new();
    request.structs(|topic| {
        let id = read_topic_id(topic)?;
        forgotten.extend(
            topic
                .list(Reader::i32)?
                .into_iter()
                .map(|index| (id, index)),
        );
        Ok(())
    })?;
    request.tags()?;

    let only_acknowledges = has_renewals || epoch == CLOSE_EPOCH || max_bytes <= 0;
    let limits = QueueFetch {
        max_records: if only_acknowledges {
            0
        } else {
            usize::try_from(max_records).unwrap_or(0)
        },
        max_bytes: usize::try_from(max_bytes).unwrap_or(0),
        max_wait: Duration::from_millis(u64::try_from(max_wait_ms).unwrap_or(0)),
        max_quota_wait: Duration::ZERO,
        asks_one_leader: is_record_limit,
    };
    // As in Kafka, the batch size has no effect in `record_limit` mode.
    let batch_size = match usize::try_from(batch_size) {
        Ok(size) if !is_record_limit => NonZeroUsize::new(size),
        _ => None,
    };
    let request = ShareRequest {
        group,
        member,
        epoch,
        has_renewals,
        partitions,
    };
    Ok((
        request,
        FetchPart {
            limits,
            batch_size,
            forgotten,
        },
    ))
}

pub(crate) async fn fetch(
    session: &mut Session,
    version: i16,
    mut reader: Reader<'_>,
    closed: impl Future<Output = ()>,
) -> Decoded<Body> {
    let (request, part) = decode_fetch(version, &mut reader)?;

    // The locks of a worker that has died must end now, and not when its fetch has waited long enough.
    let result = tokio::select! {
        biased;
        result = respond_to_fetch(session, &request, part) => result,
        () = closed => return Ok(Body::closing()),
    };
    let (response, memory) = match result {
        Ok((response, deliveries)) => (response, deliveries.memory),
        Err(error) => (ShareResponse::failed(error), None),
    };
    Ok(Body::new(
        response.encode(session, version, ApiKey::ShareFetch),
        memory,
    ))
}

pub(crate) async fn acknowledge(
    session: &mut Session,
    version: i16,
    mut reader: Reader<'_>,
) -> Decoded<Body> {
    let request = ShareRequest {
        group: reader.nullable_string()?,
        member: reader.nullable_string()?,
        epoch: reader.i32()?,
        has_renewals: version >= 2 && reader.bool()?,
        partitions: read_partitions(&mut reader)?,
    };
    reader.tags()?;

    let result = respond_to_acknowledge(session, &request).await;
    let response = result.unwrap_or_else(ShareResponse::failed);
    Ok(Body::new(
        response.encode(session, version, ApiKey::ShareAcknowledge),
        None,
    ))
}

/// Checks the request's session epoch and advances it. With [`OPEN_EPOCH`], a ShareFetch request opens a session.
async fn continue_session(
    session: &Session,
    request: &ShareRequest<'_>,
    api: ApiKey,
) -> Result<Arc<ShareSession>, RequestError> {
    let name = request
        .group
        .ok_or_else(|| RequestError::invalid("the group id must not be null"))?;
    let groups = session.caller.groups();
    groups.authorize(Operation::Read, name).await?;
    let key = ShareKey {
        group: group_id(name).map_err(|error| RequestError::invalid(error.message))?,
        member: MemberId::new(request.member.unwrap_or_default())
            .map_err(|error| RequestError::invalid(error.to_string()))?,
        principal: session.caller.login().principal.clone(),
    };

    let sessions = &session.shared.share_sessions;
    if request.epoch != OPEN_EPOCH {
        return sessions.lock().advance(&key, request.epoch);
    }
    if api != ApiKey::ShareFetch {
        let message = "only a ShareFetch request can open a share session";
        return Err(RequestError::new(
            ErrorCode::InvalidShareSessionEpoch,
            message,
        ));
    }
    if request
        .partitions
        .values()
        .any(|batches| !batches.is_empty())
    {
        let message = "the request that opens a share session must not have acknowledgments";
        return Err(RequestError::invalid(message.to_owned()));
    }

    if let Ok(share) = sessions.lock().advance(&key, OPEN_EPOCH) {
        return Ok(share);
    }
    let opening = groups.open_worker(key.group.clone(), key.member.clone());
    let worker = opening.await?;
    let mut sessions = sessions.lock();
    let connection = session.connection.number();
    sessions.open(key.clone(), worker, connection, &session.peer);
    sessions.advance(&key, OPEN_EPOCH)
}

/// Applies a request's acknowledgments. The future resolves to a response that names each of their partitions.
async fn begin_acknowledgments(
    session: &Session,
    share: &ShareSession,
    request: &ShareRequest<'_>,
) -> impl Future<Output = ShareResponse> + use<> {
    let worker = &share.worker;
    let mut response = ShareResponse {
        lock_duration: worker.lock_duration(),
        ..ShareResponse::default()
    };
    let mut items = Vec::new();
    let mut valid = Vec::new();
    for (requested, result) in acknowledgments::parse(&request.partitions, request.has_renewals) {
        let entry = response.partitions.entry(requested).or_default();
        match result {
            Ok(item) => {
                items.push(item);
                valid.push(requested);
            }
            Err(error) => entry.acknowledge_error = Some(error),
        }
    }

    let answers = if items.is_empty() {
        None
    } else {
        Some(worker.acknowledge(&session.caller, &items).await)
    };
    if request.has_renewals && worker.has_locks() {
        let sessions = session.shared.share_sessions.lock();
        sessions.protect(&share.key, response.lock_duration);
    }

    async move {
        let Some(answers) = answers else {
            return response;
        };
        let results = MessageBudget::collect(answers.await.into_iter());
        for (requested, result) in valid.into_iter().zip(results) {
            response
                .partitions
                .entry(requested)
                .or_default()
                .acknowledge_error = result.err();
        }
        response
    }
}

async fn respond_to_acknowledge(
    session: &Session,
    request: &ShareRequest<'_>,
) -> Result<ShareResponse, RequestError> {
    let share = continue_session(session, request, ApiKey::ShareAcknowledge).await?;
    let response = begin_acknowledgments(session, &share, request).await;
    // If the request closes the session, its remaining locks are part of the same update.
    drop(share);
    Ok(response.await)
}

/// Applies a request's changes to the partitions of its session.
fn change_partitions(
    worker: &Worker,
    request: &ShareRequest<'_>,
    forgotten: &BTreeSet<RequestedPartition>,
) -> Result<(), RequestError> {
    worker.change_partitions(|partitions| {
        let mut has_changed = request.epoch == OPEN_EPOCH;
        if has_changed {
            partitions.clear();
        }

        let added = request.partitions.keys();
        let added = added.filter(|requested| !forgotten.contains(requested));
        for id in added.copied().filter_map(partition_id) {
            has_changed |= partitions.insert(id);
        }
        for id in forgotten.iter().copied().filter_map(partition_id) {
            has_changed |= partitions.remove(&id);
        }
        has_changed
    })
}

/// Waits for the worker's quota, and then for records.
///
/// The request's wait limits both, because clients send no acknowledgments to a node while a fetch is open. For the same
/// reason, responses have no throttle time (Q16).
async fn fetch_records(
    session: &Session,
    share: &ShareSession,
    request: &ShareRequest<'_>,
    part: &FetchPart,
    started_at: Instant,
) -> Result<Deliveries, RequestError> {
    let mut limits = part.limits;
    limits.asks_one_leader |= session.software == ClientSoftware::Librdkafka;
    limits.max_wait = limits.max_wait.min(session.gateway().config().max_timeout);
    // The other leaders may not know the worker yet, and could then not report their records (Q17).
    if limits.asks_one_leader && request.epoch == OPEN_EPOCH {
        limits.max_wait = limits.max_wait.min(SHORT_QUEUE_WAIT);
    }
    let deadline = started_at + limits.max_wait;

    let mut limit_error = share.limit_error.lock().await;
    let result = async {
        if let Some(error) = limit_error.take() {
            return Err(error);
        }
        change_partitions(&share.worker, request, &part.forgotten)?;

        let remaining = deadline.saturating_duration_since(Instant::now());
        limits.max_quota_wait = remaining;
        limits.max_wait = limits.max_wait.min(remaining.max(SHORT_QUEUE_WAIT));
        share.worker.fetch(&session.caller, limits).await
    };
    let error = match result.await {
        Err(error) if error.code == ErrorCode::ShareSessionLimitReached => error,
        result => return result,
    };

    if !share.worker.has_locks() {
        session.shared.share_sessions.lock().remove(&share.key);
        return Err(error);
    }
    // After the error, the client would drop its acknowledgments. Until it has sent them, it only gets no records (Q16).
    *limit_error = Some(error);
    let worker = &share.worker;
    worker.change_partitions(|partitions| !std::mem::take(partitions).is_empty())?;
    sleep_until(deadline).await;
    Ok(Deliveries::default())
}

async fn respond_to_fetch(
    session: &Session,
    request: &ShareRequest<'_>,
    part: FetchPart,
) -> Result<(ShareResponse, Deliveries), RequestError> {
    if request.epoch == CLOSE_EPOCH {
        let response = respond_to_acknowledge(session, request).await?;
        return Ok((response, Deliveries::default()));
    }

    let started_at = Instant::now();
    let share = continue_session(session, request, ApiKey::ShareFetch).await?;
    let sessions = &session.shared.share_sessions;
    let connection = session.connection.number();
    let interruption = sessions
        .lock()
        .begin_fetch(&share.key, connection, &session.peer);

    // New records are locked only after the quorum has stored the outcomes, which would use up the time of their locks.
    let mut response = begin_acknowledgments(session, &share, request).await.await;
    let fetching = fetch_records(session, &share, request, &part, started_at);
    let result = interruption.run_until_cancelled(fetching).await;
    let mut deliveries = result.transpose()?.unwrap_or_default();
    if !deliveries.partitions.is_empty() {
        session.peer.protect_for(share.worker.lock_duration());
    }

    response.batch_size = part.batch_size;
    // As in Kafka, the first response of a session lists all of its partitions.
    if request.epoch == OPEN_EPOCH && request.partitions.len() <= MAX_LISTED_PARTITIONS {
        for requested in request.partitions.keys() {
            response.partitions.entry(*requested).or_default();
        }
    }
    for requested in request
        .partitions
        .keys()
        .filter(|requested| partition_id(**requested).is_none())
    {
        response
            .partitions
            .entry(*requested)
            .or_default()
            .fetch_error = Some(ErrorCode::UnknownTopicOrPartition);
    }
    for (id, code) in deliveries.errors.drain(..) {
        response.result_of(id).fetch_error = Some(code);
    }
    for delivery in deliveries.partitions.drain(..) {
        let id = delivery.partition;
        response.result_of(id).delivery = Some(delivery);
    }
    Ok((response, deliveries))
}
