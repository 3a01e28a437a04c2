//! Forwards one client's produce requests to leaders on other nodes. The requests are pipelined and keep their order.
//!
//! Nothing is retried, because a request that was sent and not answered may have arrived (R11). If a
//! request was not sent, its error says so.
//!
//! A *tenant* is the principal whose share of a node's limits a request uses.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, ready};
use futures::{FutureExt, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use quorate_auth::{Login, Tenant};
use quorate_broker::ProduceCall;
use quorate_gateway::{PartitionMetadata, ProducePipeline, Retry};
use quorate_macros::boxed_methods;
use quorate_net::{Channel, SharedPermit};
use quorate_proto::v1;
use quorate_replication::Produced;
use quorate_types::{Endpoint, ErrorCode, RequestError};
use quorate_wire::{ErrorInfo, FORWARDED_TENANT};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use crate::convert::records::{produce_request, produced_from_proto};
use crate::forwarding::peers::{
    NODE_FENCED, PRODUCE_NETWORK_TIMEOUT, Peers, forward_error, mark_forwarded,
};
use crate::messages::{self, Messages, PRODUCE_STREAM};

/// The capacity of the channels between tasks. The memory of the requests in them is already reserved.
const QUEUE: usize = 64;
/// The interval at which requests are checked for timeouts.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A stream that was opened for one tenant is closed after this long without a request.
const TENANT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The memory for a request, which is held until the request has been passed to the connection and has either been
/// answered or timed out. Releasing it does not depend on the client's task, which may be blocked.
type RequestMemory = Arc<SharedPermit>;

/// A request that has not been sent yet.
struct QueuedProduce {
    request: v1::ProduceRequest,
    deadline: Instant,
    result: oneshot::Sender<Result<Produced, RequestError>>,
    memory: RequestMemory,
}

/// A request that the leader may have received.
struct SentProduce {
    deadline: Instant,
    result: oneshot::Sender<Result<Produced, RequestError>>,
    _memory: RequestMemory,
}

/// The parameters of a stream to a leader, other than its connection.
struct StreamContext {
    requested_by: Login,
    /// The tenant that the leader should charge, if the login does not determine it.
    charged_to: Option<Tenant>,
    /// Resolves when the leader is fenced.
    fenced: BoxFuture<'static, ()>,
}

/// The streams that a forwarder opens to each leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderStreams {
    /// One stream, for the writes of one client.
    Single,
    /// One stream for each principal, for the writes that this node makes with its own login on behalf of many clients. A
    /// principal is then charged at the leader, and waits for memory only behind its own requests (SEC-31).
    ///
    /// A request that arrives just as an idle stream is closed gets no result, so the requests must be safe to repeat.
    PerTenant,
}

/// Forwards requests to any number of leaders. Dropping it aborts the forwarding tasks.
pub(crate) struct ProduceForwarder {
    peers: Arc<Peers>,
    streams: LeaderStreams,
    leaders: Mutex<LeaderForwarders>,
}

impl ProduceForwarder {
    pub(crate) fn new(peers: &Arc<Peers>, streams: LeaderStreams) -> Self {
        Self {
            peers: Arc::clone(peers),
            streams,
            leaders: Mutex::default(),
        }
    }
}

/// One task for each leader and [`StreamContext::charged_to`].
#[derive(Default)]
struct LeaderForwarders {
    queues: BTreeMap<(Endpoint, Option<Tenant>), mpsc::Sender<QueuedProduce>>,
    tasks: JoinSet<()>,
}

impl LeaderForwarders {
    /// Returns the queue for a leader, and starts its task if none is running.
    fn queue_to(
        &mut self,
        leader: Endpoint,
        channel: Channel,
        context: StreamContext,
    ) -> mpsc::Sender<QueuedProduce> {
        // A task that has ended has answered all of its requests, so a new one can take over.
        self.queues.retain(|_, queue| !queue.is_closed());
        while self.tasks.try_join_next().is_some() {}

        let key = (leader, context.charged_to.clone());
        let queue = self.queues.entry(key).or_insert_with(|| {
            let (sender, requests) = mpsc::channel(QUEUE);
            self.tasks
                .spawn(LeaderForwarder::new(requests).run(channel, context));
            sender
        });
        queue.clone()
    }
}

#[boxed_methods]
impl ProducePipeline for ProduceForwarder {
    #[allow(
        clippy::async_yields_async,
        reason = "the caller awaits the response after it has sent later requests"
    )]
    async fn send(
        &self,
        leader: Endpoint,
        partition: &PartitionMetadata,
        call: ProduceCall,
        memory: SharedPermit,
        client: &Login,
        tenant: Tenant,
    ) -> BoxFuture<'static, Result<Produced, RequestError>> {
        let channel = match self.peers.channel(&leader) {
            Ok(channel) => channel,
            Err(error) => return ready(Err(error.into_leader_error(Retry::Unsafe))).boxed(),
        };

        let (result, pending) = oneshot::channel();
        let request = QueuedProduce {
            deadline: Instant::now() + call.timeout + PRODUCE_NETWORK_TIMEOUT,
            request: produce_request(partition, call),
            result,
            memory: Arc::new(memory),
        };
        let is_charged = self.streams == LeaderStreams::PerTenant && tenant != Tenant::Privileged;
        let context = StreamContext {
            requested_by: client.clone(),
            charged_to: is_charged.then_some(tenant),
            fenced: self.peers.fenced(&leader).boxed(),
        };
        let queue = self.leaders.lock().queue_to(leader, channel, context);
        // This does not block for long, because the leader's task accepts requests immediately. If the task has just
        // ended, the result's sender is dropped together with the request.
        let _ = queue.send(request).await;

        Box::pin(async move {
            pending.await.unwrap_or_else(|_ended| {
                let message = "the stream to the leader ended without a response";
                Err(RequestError::new(ErrorCode::RequestTimedOut, message))
            })
        })
    }
}

/// Forwards requests to one leader over one gRPC stream.
struct LeaderForwarder {
    requests: mpsc::Receiver<QueuedProduce>,
    /// The requests that have not been sent yet. Their number is bounded by the client's limit on requests in flight.
    queued: VecDeque<QueuedProduce>,
    /// The requests that have been sent, by request ID.
    in_flight: BTreeMap<u64, SentProduce>,
    last_request_id: u64,
}

impl LeaderForwarder {
    fn new(requests: mpsc::Receiver<QueuedProduce>) -> Self {
        Self {
            requests,
            queued: VecDeque::new(),
            in_flight: BTreeMap::new(),
            last_request_id: 0,
        }
    }

    /// Runs until there is nothing more to forward, or until the leader is fenced.
    async fn run(mut self, channel: Channel, context: StreamContext) {
        let status = tokio::select! {
            status = self.forward_requests(channel, &context.requested_by, context.charged_to.as_ref()) => status,
            () = context.fenced => Status::unavailable(NODE_FENCED),
        };

        // A request that was never sent is safe to retry. One that is in flight may have arrived.
        let error = |retry| forward_error(&status).into_leader_error(retry);
        self.requests.close();
        while let Ok(produce) = self.requests.try_recv() {
            self.queued.push_back(produce);
        }

        for produce in self.queued {
            let _ = produce.result.send(Err(error(Retry::Safe)));
        }
        for produce in self.in_flight.into_values() {
            let _ = produce.result.send(Err(error(Retry::Unsafe)));
        }
    }

    /// Runs until the stream ends or there is nothing more to forward. Returns the reason.
    async fn forward_requests(
        &mut self,
        channel: Channel,
        requested_by: &Login,
        charged_to: Option<&Tenant>,
    ) -> Status {
        let (outgoing, receiver) =
            mpsc::channel::<(v1::ProduceStreamRequest, RequestMemory)>(QUEUE);
        // Once a request is taken from this stream, it is in the connection's buffers.
        let stream = ReceiverStream::new(receiver).map(|(request, _memory)| request);
        let mut request = Request::new(stream.boxed());
        mark_forwarded(&mut request, requested_by);
        if let Some(tenant) = charged_to {
            let value = quorate_wire::encode_forwarded_tenant(tenant);
            request.metadata_mut().insert_bin(FORWARDED_TENANT, value);
        }

        let mut opening = pin!(messages::call(channel, PRODUCE_STREAM, request));
        let mut responses: Option<Messages<_>> = None;
        let mut tick = interval(TIMEOUT_CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_open = true;
        let mut last_busy = Instant::now();

        loop {
            tokio::select! {
                result = &mut opening, if responses.is_none() => match result {
                    Ok(stream) => responses = Some(stream),
                    Err(status) => return status,
                },
                Some(message) = next_response(&mut responses) => match message {
                    Ok(Some(response)) => self.on_response(response),
                    Ok(None) => return Status::unavailable("the stream ended"),
                    Err(status) => return status,
                },
                message = self.requests.recv(), if is_open => match message {
                    Some(request) => self.queued.push_back(request),
                    None => is_open = false,
                },
                reservation = outgoing.reserve(), if responses.is_some() && !self.queued.is_empty() => {
                    match reservation {
                        Ok(slot) => self.send_next(slot),
                        Err(_) => return Status::unavailable("the stream is closed"),
                    }
                }
                _ = tick.tick() => self.fail_late_requests(Instant::now()),
            }

            if !self.queued.is_empty() || !self.in_flight.is_empty() {
                last_busy = Instant::now();
            } else if !is_open {
                return Status::cancelled("forwarding has stopped");
            } else if charged_to.is_some() && last_busy.elapsed() >= TENANT_IDLE_TIMEOUT {
                // Requests that are already in the channel are still forwarded.
                self.requests.close();
            }
        }
    }

    fn send_next(&mut self, slot: mpsc::Permit<'_, (v1::ProduceStreamRequest, RequestMemory)>) {
        let Some(next) = self.queued.pop_front() else {
            return;
        };

        self.last_request_id += 1;
        let produce = SentProduce {
            deadline: next.deadline,
            result: next.result,
            _memory: Arc::clone(&next.memory),
        };
        self.in_flight.insert(self.last_request_id, produce);

        let request = v1::ProduceStreamRequest {
            request_id: self.last_request_id,
            request: Some(next.request),
        };
        slot.send((request, next.memory));
    }

    fn on_response(&mut self, response: v1::ProduceStreamResponse) {
        use v1::produce_stream_response::Result as Outcome;
        // A request that has timed out may still be answered.
        let Some(produce) = self.in_flight.remove(&response.request_id) else {
            return;
        };

        let result = match response.result {
            Some(Outcome::Response(response)) => produced_from_proto(&response)
                .map_err(|error| error.into_leader_error(Retry::Unsafe)),
            Some(Outcome::Error(error)) => Err(RequestError::from(ErrorInfo {
                code: ErrorCode::from_name(&error.reason).unwrap_or(ErrorCode::UnknownServerError),
                message: error.message,
                metadata: error.metadata.into_iter().collect(),
            })),
            None => {
                let message = "the leader's response is empty";
                Err(RequestError::new(ErrorCode::RequestTimedOut, message))
            }
        };
        let _ = produce.result.send(result);
    }

    fn fail_late_requests(&mut self, now: Instant) {
        let expired = self
            .in_flight
            .iter()
            .filter(|(_, produce)| produce.deadline <= now);
        let expired_ids: Vec<u64> = expired.map(|(id, _)| *id).collect();
        for produce in expired_ids
            .iter()
            .filter_map(|id| self.in_flight.remove(id))
        {
            let message = "the leader did not respond in time";
            let error = RequestError::new(ErrorCode::RequestTimedOut, message);
            let _ = produce.result.send(Err(error));
        }

        if self.queued.iter().all(|produce| produce.deadline > now) {
            return;
        }
        for produce in std::mem::take(&mut self.queued) {
            if produce.deadline > now {
                self.queued.push_back(produce);
                continue;
            }
            let message =
                "the leader is not accepting more requests, so this one was not sent; try again";
            let error = RequestError::new(ErrorCode::ThrottlingQuotaExceeded, message);
            let _ = produce.result.send(Err(error));
        }
    }
}

/// Awaits the next response, or returns `None` immediately if the stream is not open yet.
async fn next_response(
    responses: &mut Option<Messages<v1::ProduceStreamResponse>>,
) -> Option<Result<Option<v1::ProduceStreamResponse>, Status>> {
    match responses {
        Some(stream) => Some(stream.try_next().await),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use quorate_auth::Tenant;
    use quorate_net::tls::NodeTls;
    use quorate_net::{Connector, SharedLimit};

    use super::*;

    #[tokio::test]
    async fn requests_that_a_silent_leader_was_not_sent_are_refused_in_time() {
        // Accepts connections and never answers.
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let leader: Endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        let connector = Connector::between_nodes(&NodeTls::default());
        let channel = connector.channel(&leader, None).unwrap();
        let memory = SharedLimit::new(100);
        let mut forwarders = LeaderForwarders::default();
        let mut results = Vec::new();
        // More requests than the channel between the tasks can hold.
        for _ in 0..100 {
            let (result, pending) = oneshot::channel();
            let request = QueuedProduce {
                request: v1::ProduceRequest::default(),
                deadline: Instant::now() + Duration::from_millis(500),
                result,
                memory: Arc::new(memory.try_acquire(&Tenant::Privileged, 1).unwrap()),
            };
            let context = StreamContext {
                requested_by: Login::node(),
                charged_to: None,
                fenced: std::future::pending().boxed(),
            };
            let queue = forwarders.queue_to(leader.clone(), channel.clone(), context);
            assert!(queue.send(request).await.is_ok());
            results.push(pending);
        }
        let pending = futures::future::join_all(results);
        let all = tokio::time::timeout(Duration::from_secs(10), pending).await;
        for result in all.unwrap() {
            let refused = result.unwrap().unwrap_err();
            assert_eq!(
                refused.code,
                ErrorCode::ThrottlingQuotaExceeded,
                "{refused:?}"
            );
        }
        assert_eq!(memory.used(), 0);
    }
}
