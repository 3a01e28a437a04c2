//! The leader's side of a gRPC worker's session. The requests come from this node or from another one.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use quorate_gateway::{Acknowledgments, Caller, Deliveries, QueueFetch, Worker, serve_on_task};
use quorate_proto::internal::worker_session_request::{self as request, Message as Request};
use quorate_proto::internal::worker_session_response::{self as response, Message as Response};
use quorate_proto::internal::{QueuedRecord, WorkerSessionRequest, WorkerSessionResponse};
use quorate_proto::v1;
use quorate_queue::{AcknowledgeType, FailureReason};
use quorate_types::{ErrorCode, Offset, PartitionId, RequestError, TopicPartition};
use quorate_wire::ErrorInfo;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::convert::milliseconds;
use crate::convert::status::{invalid_request, stream_error, to_status};
use crate::messages::Messages;

/// How long a fetch waits for records.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// The pause of a worker whose fetches are refused for lack of memory.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// The worker's node reads every response at once, so a short buffer is enough.
const UNREAD_RESPONSES: usize = 16;

/// Ends a session in an orderly way unless it is emptied. The worker's node reports a lost worker, so any other end is a
/// failure of a node or of the network between them, for which no record is to blame (Q16).
struct CloseGuard<'a>(Option<&'a Worker>);

impl Drop for CloseGuard<'_> {
    fn drop(&mut self) {
        if let Some(worker) = self.0 {
            worker.announce_close();
        }
    }
}

pub(super) fn serve(
    caller: Caller,
    requests: impl Stream<Item = WorkerSessionRequest> + Send + 'static,
) -> Messages<WorkerSessionResponse> {
    let serve = async move |responses: mpsc::Sender<WorkerSessionResponse>| {
        let requests = requests.filter_map(|request| std::future::ready(request.message));
        tokio::select! {
            result = caller.quotas().metered(run(&caller, requests, &responses)) => result.map_err(|error| to_status(&error)),
            () = responses.closed() => Ok(()),
        }
    };
    serve_on_task(UNREAD_RESPONSES, serve).boxed()
}

async fn run(
    caller: &Caller,
    requests: impl Stream<Item = Request>,
    responses: &mpsc::Sender<WorkerSessionResponse>,
) -> Result<(), ErrorInfo> {
    let mut requests = pin!(requests);
    let Some(Request::Open(open)) = requests.next().await else {
        return Err(invalid_request("the first message must be `open`"));
    };
    let worker = open_worker(caller, open).await?;
    let mut close_guard = CloseGuard(Some(&worker));
    let send = async |message| {
        let message = Some(message);
        let _closed = responses.send(WorkerSessionResponse { message }).await;
    };
    send(Response::Opened(response::Opened {})).await;

    let mut fetch: Option<BoxFuture<'_, Result<Deliveries, RequestError>>> = None;
    let mut last_fetched = Vec::new();
    let mut answers = FuturesUnordered::new();
    loop {
        let fetch_end = async {
            match &mut fetch {
                Some(fetch) => fetch.await,
                None => pending().await,
            }
        };
        let message = tokio::select! {
            biased;
            Some(answer) = answers.next() => {
                send(Response::Acknowledged(answer)).await;
                continue;
            }
            result = fetch_end => {
                fetch = None;
                let deliveries = result?;
                last_fetched = records_of(&deliveries);
                send(Response::Fetched(fetched_to_proto(&worker, &deliveries))).await;
                continue;
            }
            message = requests.next() => message,
        };

        match message {
            Some(Request::Fetch(request)) if fetch.is_none() => {
                last_fetched.clear();
                fetch = Some(fetch_records(caller, &worker, request).boxed());
            }
            Some(Request::Acknowledge(request)) => {
                let results = worker
                    .acknowledge(caller, &parse_acknowledgments(&request)?)
                    .await;
                answers
                    .push(results.map(move |results| answer_to_proto(request.request_id, results)));
            }
            Some(Request::Unsent(unsent)) => {
                let records = unsent.records.iter().map(parse_record);
                worker.return_unsent(records.collect::<Result<Vec<_>, _>>()?);
            }
            Some(Request::Close(close)) => {
                // The fetch would get the returned records again.
                drop(fetch);
                if close.is_fetching {
                    worker.return_unsent(last_fetched);
                }
                if close.is_worker_lost {
                    close_guard.0.take();
                }
                return Ok(());
            }
            None => return Ok(()),
            Some(Request::Open(_) | Request::Fetch(_)) => {
                return Err(invalid_request("the message is out of order"));
            }
        }
    }
}

async fn open_worker(caller: &Caller, open: request::Open) -> Result<Worker, ErrorInfo> {
    let group = quorate_wire::group_id_from_proto(&open.group)?;
    let member = quorate_wire::member_id_from_proto(&open.member_id)?;
    let topics = quorate_wire::subscription_from_proto(&open.topics)?;

    let worker = caller.groups().open_worker(group, member).await?;
    worker.subscribe(topics);
    Ok(worker)
}

async fn fetch_records(
    caller: &Caller,
    worker: &Worker,
    request: request::Fetch,
) -> Result<Deliveries, RequestError> {
    let fetch = QueueFetch {
        max_records: request.max_records as usize,
        max_bytes: request.max_bytes as usize,
        max_wait: if request.waits {
            MAX_WAIT
        } else {
            Duration::ZERO
        },
        // The session reads acknowledgments meanwhile.
        max_quota_wait: Duration::MAX,
        asks_one_leader: false,
    };
    match worker.fetch(caller, fetch).await {
        // The error would end the session, and with it the locks (Q16).
        Err(error) if error.code == ErrorCode::ShareSessionLimitReached && worker.has_locks() => {
            sleep(REFUSED_PAUSE).await;
            Ok(Deliveries::default())
        }
        result => result,
    }
}

fn records_of(deliveries: &Deliveries) -> Vec<(TopicPartition, Offset)> {
    let records = deliveries.partitions.iter().flat_map(|delivery| {
        let records = delivery.records.iter();
        records.map(|(offset, _)| (delivery.partition, *offset))
    });
    records.collect()
}

fn fetched_to_proto(worker: &Worker, deliveries: &Deliveries) -> response::Fetched {
    let partitions = deliveries
        .partitions
        .iter()
        .map(|delivery| response::Partition {
            topic: delivery.topic.to_string(),
            topic_id: delivery.partition.topic_id.as_bytes().to_vec().into(),
            partition: delivery.partition.partition.to_signed(),
            batches: delivery.batches.clone(),
            offsets: delivery
                .records
                .iter()
                .map(|(offset, _)| offset.to_signed())
                .collect(),
            delivery_counts: delivery
                .records
                .iter()
                .map(|(_, count)| u32::from(*count))
                .collect(),
        });
    response::Fetched {
        partitions: partitions.collect(),
        lock_duration_ms: milliseconds(worker.lock_duration()),
    }
}

fn parse_partition(topic_id: &[u8], number: i32) -> Result<TopicPartition, ErrorInfo> {
    let topic = quorate_wire::topic_id_from_proto(topic_id).map_err(invalid_request)?;
    let partition = PartitionId::from_signed(number).map_err(invalid_request)?;
    Ok(TopicPartition::new(topic, partition))
}

fn parse_record(record: &QueuedRecord) -> Result<(TopicPartition, Offset), ErrorInfo> {
    let partition = parse_partition(&record.topic_id, record.partition)?;
    let offset = Offset::from_signed(record.offset).map_err(invalid_request)?;
    Ok((partition, offset))
}

fn parse_acknowledgments(
    request: &request::Acknowledge,
) -> Result<Vec<Acknowledgments>, ErrorInfo> {
    let delay = request
        .delay_ms
        .map(|millis| Duration::from_millis(millis.into()));
    let kind = match request.r#type() {
        request::Type::Accept => AcknowledgeType::Accept,
        request::Type::Release => AcknowledgeType::Release(delay),
        request::Type::Reject => AcknowledgeType::Reject,
        request::Type::Renew => AcknowledgeType::Renew,
    };

    let reason = FailureReason::new(&request.reason);
    let items = request.records.iter().map(|record| {
        let (partition, offset) = parse_record(record)?;
        let ranges = vec![(offset..offset.next(), kind)];
        Ok(Acknowledgments {
            partition,
            ranges,
            reason: reason.clone(),
        })
    });
    items.collect()
}

/// Groups the failures by their error code, and reports the first message of each.
fn answer_to_proto(
    request_id: u64,
    results: Vec<Result<(), RequestError>>,
) -> response::Acknowledged {
    let mut failures = BTreeMap::new();
    for (index, result) in (0..).zip(results) {
        if let Err(error) = result {
            let failure = failures
                .entry(error.code)
                .or_insert_with(|| response::Failure {
                    indexes: Vec::new(),
                    error: Some(v1::StreamError {
                        // An outcome must never be sent again.
                        retriable: false,
                        ..stream_error(error.into())
                    }),
                });
            failure.indexes.push(index);
        }
    }
    let failures = failures.into_values().collect();
    response::Acknowledged {
        request_id,
        failures,
    }
}
