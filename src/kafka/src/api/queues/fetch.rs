//! ShareFetch and ShareAcknowledge: a worker gets records, and reports their outcomes (Q12).
//!
//! A connection has one share session, which ends with it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join;
use quorate_auth::Operation;
use quorate_gateway::{Caller, Deliveries, QueueFetch, Worker};
use quorate_types::{ErrorCode, MemberId, RequestError};

use crate::api::queues::acknowledgments::{
    self, RequestedPartition, RequestedPartitions, partition_id, read_partitions, read_topic_id,
};
use crate::api::queues::response::ShareResponse;
use crate::api::{MessageBudget, group_id};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, ShareSession};

/// The session epochs with which a request opens and closes its session.
const OPEN_EPOCH: i32 = 0;
const CLOSE_EPOCH: i32 = -1;
/// The value of `ShareAcquireMode` for `share.acquire.mode=record_limit` (KIP-1206).
const RECORD_LIMIT_MODE: i8 = 1;
/// In that mode, a client asks one node at a time, so a long wait would delay the records of the other nodes.
const RECORD_LIMIT_WAIT: Duration = Duration::from_millis(100);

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
    asks_one_node: bool,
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
    let _batch_size = request.i32()?;
    let asks_one_node = version >= 2 && request.i8()? == RECORD_LIMIT_MODE;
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
            asks_one_node,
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
    let is_fetch = true;
    Ok(Body::new(
        response.encode(session, version, is_fetch),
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
    let is_fetch = false;
    Ok(Body::new(response.encode(session, version, is_fetch), None))
}

/// Checks the request's session epoch and advances it. With [`OPEN_EPOCH`], opens a session if `may_open`.
async fn continue_session(
    session: &mut Session,
    request: &ShareRequest<'_>,
    may_open: bool,
) -> Result<(), RequestError> {
    let invalid = |message: String| RequestError::new(ErrorCode::InvalidRequest, message);
    let name = request
        .group
        .ok_or_else(|| invalid("the group id must not be null".to_owned()))?;
    let groups = session.caller.groups();
    groups.authorize(Operation::Read, name).await?;
    let group = group_id(name).map_err(|error| invalid(error.message))?;
    let member = MemberId::new(request.member.unwrap_or_default())
        .map_err(|error| invalid(error.to_string()))?;

    let current = session
        .share
        .as_mut()
        .filter(|share| *share.worker.group() == group && share.member == member);
    match (current, request.epoch) {
        (_, OPEN_EPOCH) if !may_open => {
            let message = "only a ShareFetch request can open a share session";
            Err(RequestError::new(
                ErrorCode::InvalidShareSessionEpoch,
                message,
            ))
        }
        (_, OPEN_EPOCH)
            if request
                .partitions
                .values()
                .any(|batches| !batches.is_empty()) =>
        {
            Err(invalid(
                "the request that opens a share session must not have acknowledgments".to_owned(),
            ))
        }
        // As in Kafka, the worker keeps its locks.
        (Some(share), OPEN_EPOCH) => {
            share.next_epoch = 1;
            share
                .worker
                .change_partitions(|partitions| !std::mem::take(partitions).is_empty())
        }
        (None, OPEN_EPOCH) => {
            session.share = None;
            let worker = groups.open_worker(group, member.clone(), None).await?;
            session.share = Some(Box::new(ShareSession {
                member,
                next_epoch: 1,
                worker,
            }));
            Ok(())
        }
        (None, _) => {
            let message =
                "this connection has no share session for the member; open one with epoch 0";
            Err(RequestError::new(ErrorCode::ShareSessionNotFound, message))
        }
        (Some(share), CLOSE_EPOCH) => {
            share.worker.announce_close();
            Ok(())
        }
        (Some(share), epoch) if epoch == share.next_epoch => {
            share.next_epoch = epoch.checked_add(1).unwrap_or(1);
            Ok(())
        }
        (Some(share), epoch) => {
            let message = format!(
                "the share session's next epoch is {}, but the request has {epoch}",
                share.next_epoch
            );
            Err(RequestError::new(
                ErrorCode::InvalidShareSessionEpoch,
                message,
            ))
        }
    }
}

/// Applies a request's acknowledgments. The future resolves to a response that names each of their partitions.
async fn begin_acknowledgments(
    caller: &Caller,
    worker: &Worker,
    request: &ShareRequest<'_>,
) -> impl Future<Output = ShareResponse> + use<> {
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
        Some(worker.acknowledge(caller, &items).await)
    };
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
    session: &mut Session,
    request: &ShareRequest<'_>,
) -> Result<ShareResponse, RequestError> {
    let may_open = false;
    continue_session(session, request, may_open).await?;
    let share = session.share.as_ref().expect("the request has a session");

    let response = begin_acknowledgments(&session.caller, &share.worker, request).await;
    if request.epoch == CLOSE_EPOCH {
        session.share = None;
    }
    Ok(response.await)
}

async fn respond_to_fetch(
    session: &mut Session,
    request: &ShareRequest<'_>,
    part: FetchPart,
) -> Result<(ShareResponse, Deliveries), RequestError> {
    let may_open = true;
    continue_session(session, request, may_open).await?;
    let worker = &session
        .share
        .as_ref()
        .expect("the request has a session")
        .worker;

    let change = worker.change_partitions(|partitions| {
        let mut has_changed = false;
        let added = request
            .partitions
            .keys()
            .filter(|requested| !part.forgotten.contains(requested));
        for id in added.copied().filter_map(partition_id) {
            has_changed |= partitions.insert(id);
        }
        for id in part.forgotten.iter().copied().filter_map(partition_id) {
            has_changed |= partitions.remove(&id);
        }
        has_changed
    });
    if let Err(error) = change {
        session.share = None;
        return Err(error);
    }

    let answers = begin_acknowledgments(&session.caller, worker, request).await;
    let mut limits = part.limits;
    limits.max_wait = limits.max_wait.min(session.gateway().config().max_timeout);
    if part.asks_one_node && (request.epoch == OPEN_EPOCH || worker.has_other_leaders()) {
        limits.max_wait = limits.max_wait.min(RECORD_LIMIT_WAIT);
    }
    let (mut response, fetched) = join(answers, worker.fetch(&session.caller, limits)).await;

    let is_out_of_memory = fetched
        .as_ref()
        .is_err_and(|error| error.code == ErrorCode::ShareSessionLimitReached);
    if request.epoch == CLOSE_EPOCH || is_out_of_memory {
        session.share = None;
    }
    let mut deliveries = fetched?;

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
