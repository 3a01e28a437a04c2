//! Serves `ProduceStream`: starts the requests in order, and responds to each as soon as its batch is acknowledged or
//! rejected.
//!
//! A client that does not read its responses does not block other clients. The memory of its requests is still
//! released, and its stream eventually times out.

use std::pin::pin;

use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use quorate_auth::QuotaKind;
use quorate_gateway::{Caller, serve_on_task};
use quorate_proto::v1;
use quorate_wire::ErrorInfo;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::convert::status::stream_error;
use crate::messages::Messages;
use crate::producer::forwarding::{LeaderStreams, ProduceForwarder};
use crate::producer::requests::{ParsedProduce, ProduceResult, parse};
use crate::services::GrpcServices;

/// Maximum number of requests in flight on one stream. A client uses one stream for all partitions that this node
/// leads, with up to five requests each, and partitions that wait for their followers must not block the others. With
/// the default settings, the produce memory is exhausted before this limit.
const MAX_IN_FLIGHT: usize = 32_768;
/// Replaces `MAX_IN_FLIGHT` while the client is not reading its responses.
const MAX_IN_FLIGHT_UNREAD: usize = 1_024;
/// Maximum number of buffered responses that the client has not read, in addition to one for each request in flight.
const MAX_UNREAD: usize = 64;

/// Serves one stream on a task of its own. The task ends when the client has closed its side and
/// has all responses, when the client disconnects, or when it has read no response for
/// [`GrpcConfig::client_read_timeout`](crate::GrpcConfig::client_read_timeout). If a request cannot be
/// received (too large, too slow), the status of the stream says so, after the responses to earlier
/// requests.
pub(crate) fn serve(
    services: GrpcServices,
    requests: Messages<v1::ProduceStreamRequest>,
    caller: Caller,
) -> Messages<v1::ProduceStreamResponse> {
    let serve = async move |responses| services.serve_requests(requests, &caller, &responses).await;
    serve_on_task(MAX_UNREAD, serve).boxed()
}

impl GrpcServices {
    async fn serve_requests(
        &self,
        mut requests: Messages<v1::ProduceStreamRequest>,
        caller: &Caller,
        responses: &mpsc::Sender<v1::ProduceStreamResponse>,
    ) -> Result<(), Status> {
        let forwarder = ProduceForwarder::new(self.peers(), LeaderStreams::Single);
        let mut pending: FuturesUnordered<BoxFuture<'static, _>> = FuturesUnordered::new();
        // The request that is waiting for memory. No further requests are read until it has started.
        let mut starting: Option<BoxFuture<'_, _>> = None;
        // The response that did not fit into the channel.
        let mut unread = None;

        let read_timeout = self.config().client_read_timeout;
        let mut read_deadline = pin!(sleep(read_timeout));
        let mut is_open = true;
        let mut stream_result = Ok(());

        while is_open || starting.is_some() || !pending.is_empty() || unread.is_some() {
            let limit = match unread {
                Some(_) => MAX_IN_FLIGHT_UNREAD,
                None => MAX_IN_FLIGHT,
            };
            let response: v1::ProduceStreamResponse = tokio::select! {
                biased;
                reservation = responses.reserve(), if unread.is_some() => {
                    let Ok(slot) = reservation else { return Ok(()) };
                    if let Some(response) = unread.take() {
                        slot.send(response);
                    }
                    continue;
                }
                Some(response) = pending.next(), if unread.is_none() => response,
                Some(response) = await_if_some(&mut starting) => {
                    starting = None;
                    pending.push(response);
                    continue;
                }
                message = requests.try_next(),
                    if is_open && starting.is_none() && pending.len() < limit =>
                {
                    match message {
                        Ok(Some(v1::ProduceStreamRequest { request_id, request })) => {
                            let produce = request.unwrap_or_default();
                            let start = start_request(request_id, produce, caller, &forwarder);
                            starting = Some(Box::pin(caller.quotas().metered(start)));
                        }
                        Ok(None) => is_open = false,
                        Err(status) => { is_open = false; stream_result = Err(status); }
                    }
                    continue;
                }
                () = &mut read_deadline, if unread.is_some() => {
                    let message = format!("the client has not read a response for {read_timeout:?}");
                    return Err(Status::deadline_exceeded(message));
                }
                () = responses.closed() => return Ok(()),
            };

            if let Some(v1::produce_stream_response::Result::Error(_)) = response.result {
                caller.usage.count_error();
            }
            match responses.try_send(response) {
                Ok(()) => {}
                Err(TrySendError::Full(response)) => {
                    unread = Some(response);
                    read_deadline.as_mut().reset(Instant::now() + read_timeout);
                }
                Err(TrySendError::Closed(_)) => return Ok(()),
            }
        }
        stream_result
    }
}

/// Submits a request to its leaders, on this node or others. The returned future waits for the result.
async fn start_request(
    request_id: u64,
    request: v1::ProduceRequest,
    caller: &Caller,
    forwarder: &ProduceForwarder,
) -> BoxFuture<'static, v1::ProduceStreamResponse> {
    let ParsedProduce {
        topic,
        mut calls,
        layout,
    } = match parse(request, caller).await {
        Ok(produce) => produce,
        Err(error) => {
            // Invalid requests must not let a client continue at full speed while it is over its quota.
            let throttling = caller.quotas().throttle(QuotaKind::ProducerByteRate).await;
            let error = throttling.err().map_or(error, ErrorInfo::from);
            return Box::pin(std::future::ready(stream_response(request_id, Err(error))));
        }
    };

    // Most requests have one partition.
    let writes = caller.writes().pipelined(forwarder);
    if calls.len() == 1 {
        let write = writes.start(&topic, calls.swap_remove(0)).await;
        return Box::pin(async move {
            let result = async { write?.wait().await }.await;
            stream_response(request_id, layout.merge(&[result]))
        });
    }

    let mut results = Vec::with_capacity(calls.len());
    for call in calls {
        let write = writes.start(&topic, call).await;
        results.push(async { write?.wait().await });
    }
    Box::pin(async move { stream_response(request_id, layout.merge(&join_all(results).await)) })
}

/// Awaits the future if there is one, and otherwise returns `None` immediately.
async fn await_if_some<T>(pending: &mut Option<BoxFuture<'_, T>>) -> Option<T> {
    match pending {
        Some(future) => Some(future.await),
        None => None,
    }
}

fn stream_response(request_id: u64, result: ProduceResult) -> v1::ProduceStreamResponse {
    use v1::produce_stream_response::Result as Outcome;
    let outcome = match result {
        Ok(response) => Outcome::Response(response),
        Err(error) => Outcome::Error(stream_error(error)),
    };
    v1::ProduceStreamResponse {
        request_id,
        result: Some(outcome),
    }
}
