//! Both ends of the replication streams: the service on a leader's node, and the link that a follower's node opens to
//! it. Each end first sends a greeting with its own identity and the ID of the node that it expects to reach.

mod framing;
mod messages;

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::post;
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue};
use quorate_broker::{
    Broker, LeaderStream, MessagesToFollower, ReplicationTransport, StreamRefusal, TransportError,
};
use quorate_log::Copied;
use quorate_macros::boxed_methods;
use quorate_net::{Connector, MESSAGE_BYTES, RuntimeChoice};
use quorate_proto::internal as proto;
use quorate_proto::internal::replication_client::ReplicationClient;
use quorate_quorum::QuorumHandle;
use quorate_replication::{LeaderLink, LeaderMessage, ToFollower};
use quorate_types::{ClusterId, Endpoint, Incarnation, Lanes, NodeId, Offset, TopicPartition};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;
use tower::ServiceExt;
use tracing::debug;

use self::framing::{MessageBody, MessageReader, WireMessage};
use self::messages::{
    copied_from_proto, copied_to_proto, copy_from_proto, copy_request, follower_from_proto,
    follower_messages, follower_to_proto, leader_from_proto, leader_messages, leader_to_proto,
    split_follower_message, split_leader_message,
};

const STREAM_PATH: &str = "/quorate.internal.v1.Replication/Stream";
const COPY_PATH: &str = "/quorate.internal.v1.Replication/Copy";
/// The request header that names the [`Lanes`] of a stream. They cannot be part of the greeting, because the connection
/// moves to their replica loop before the body is read.
const LANES_HEADER: &str = "quorate-lanes";
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// The timeout for the other end's greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for reading a range of a log from another replica during a repair.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of messages queued at a follower's node. When a stream opens, all of its partitions send a message at
/// once, so this also limits how many partitions one stream can carry.
const FOLLOWER_QUEUE: usize = 1 << 17;
/// Maximum number of small messages that are combined into one message of the stream. Each takes at most 100 bytes.
const MAX_COMBINED_MESSAGES: usize = 1_024;

/// How this process introduces itself to other nodes.
#[derive(Debug, Clone, Copy)]
pub struct Identity {
    /// The node's id.
    pub node: NodeId,
    /// Distinguishes this process from earlier runs of the same node.
    pub incarnation: Incarnation,
}

fn hello(me: Identity, receiver: NodeId, quorum: &QuorumHandle) -> proto::Hello {
    let cluster = quorum.cluster();
    proto::Hello {
        node_id: me.node.get(),
        incarnation_start: me.incarnation.start,
        incarnation_random: me.incarnation.random,
        receiver: receiver.get(),
        cluster_id: cluster
            .map(|id| Bytes::copy_from_slice(id.as_bytes()))
            .unwrap_or_default(),
        takes_several: true,
    }
}

/// Returns how many small messages may be combined for the node that sent this greeting.
fn max_combined(greeting: &proto::Hello) -> usize {
    if greeting.takes_several {
        MAX_COMBINED_MESSAGES
    } else {
        1
    }
}

/// Validates a greeting, and returns its sender. The greeting must be addressed to this node and come from the same
/// cluster, and the image must not show a newer incarnation of the sender.
fn check_greeting(
    hello: &proto::Hello,
    me: Identity,
    quorum: &QuorumHandle,
) -> Result<NodeId, Status> {
    let refusal = |message: String| Status::failed_precondition(message);
    let node = NodeId::new(hello.node_id);
    let cluster = ClusterId::from_slice(&hello.cluster_id)
        .ok_or_else(|| refusal(format!("node {node} has not joined a cluster yet")))?;
    quorum.check_cluster(node, cluster)?;
    if hello.receiver != me.node.get() {
        return Err(refusal(format!(
            "this is node {}, not {}",
            me.node, hello.receiver
        )));
    }

    let image = quorum.image();
    let incarnation = Incarnation {
        start: hello.incarnation_start,
        random: hello.incarnation_random,
    };
    match image.broker(node) {
        Some(broker)
            if broker.incarnation.start > incarnation.start
                && broker.incarnation != incarnation =>
        {
            Err(refusal(format!(
                "node {node} has restarted: its current incarnation is {}, not {incarnation}",
                broker.incarnation
            )))
        }
        _ => Ok(node),
    }
}

fn requested_lanes(headers: &HeaderMap) -> Option<Lanes> {
    headers.get(LANES_HEADER)?.to_str().ok()?.parse().ok()
}

/// Serves `quorate.internal.v1.Replication`.
#[derive(Clone)]
pub struct ReplicationService {
    me: Identity,
    broker: Broker,
    quorum: QuorumHandle,
}

impl ReplicationService {
    /// Serves the followers of this node's replicas.
    pub fn new(me: Identity, broker: Broker, quorum: QuorumHandle) -> Self {
        Self { me, broker, quorum }
    }

    /// Returns the rule that moves the connection of a replication stream to the runtime of its replica loop (S25).
    pub fn runtime_choice(&self) -> RuntimeChoice {
        let broker = self.broker.clone();
        Arc::new(move |path, headers| {
            if path != STREAM_PATH {
                return None;
            }
            broker
                .runtime_for_stream(requested_lanes(headers)?)
                .ok()
                .cloned()
        })
    }

    /// The routes of the service's methods.
    pub fn router(self) -> Router {
        let stream = async |State(service): State<Self>, headers: HeaderMap, body| {
            service
                .stream(&headers, body)
                .await
                .unwrap_or_else(Status::into_http)
        };
        let copy = async |State(service): State<Self>, body| {
            service.copy(body).await.unwrap_or_else(Status::into_http)
        };
        Router::new()
            .route(STREAM_PATH, post(stream))
            .route(COPY_PATH, post(copy))
            .with_state(self)
    }

    async fn copy(&self, body: Body) -> Result<Response, Status> {
        let message: proto::CopyRequest = first_message(&mut MessageReader::new(body)).await?;
        let greeting = message.hello.clone().unwrap_or_default();
        check_greeting(&greeting, self.me, &self.quorum)?;

        let (partition, range) = copy_from_proto(&message)?;
        let result = self.broker.copy_for_repair(partition, range).await;
        let copied = result.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(response(stream::iter([copied_to_proto(copied)])))
    }

    async fn stream(&self, headers: &HeaderMap, body: Body) -> Result<Response, Status> {
        let lanes = requested_lanes(headers).ok_or_else(|| {
            Status::invalid_argument(format!("a stream needs a valid {LANES_HEADER} header"))
        })?;

        // The stream must run on its replica loop's runtime, to which `runtime_choice` moves its connection.
        let refusal = |error: StreamRefusal| Status::unavailable(error.to_string());
        let runtime = self.broker.runtime_for_stream(lanes).map_err(refusal)?;
        if runtime.id() != Handle::current().id() {
            return Err(refusal(StreamRefusal::NotRunning));
        }

        let mut reader = MessageReader::new(body);
        let first: proto::FollowerMessage = first_message(&mut reader).await?;
        let Some(proto::follower_message::Message::Hello(greeting)) = first.message else {
            return Err(Status::invalid_argument(
                "a stream must begin with a greeting",
            ));
        };
        let from = check_greeting(&greeting, self.me, &self.quorum)?;

        let incoming = incoming_messages(reader, from, split_follower_message, follower_from_proto);
        let outgoing = LeaderMessages {
            queue: self
                .broker
                .follower_stream(from, lanes, incoming)
                .map_err(refusal)?,
            max_combined: max_combined(&greeting),
            next: None,
        };

        let message = proto::leader_message::Message::Hello(hello(self.me, from, &self.quorum));
        let reply = proto::LeaderMessage {
            message: Some(message),
        };
        Ok(response(stream::iter([reply]).chain(outgoing)))
    }
}

async fn first_message<M: prost::Message + Default>(
    reader: &mut MessageReader<Body>,
) -> Result<M, Status> {
    let first = timeout(GREETING_TIMEOUT, reader.read()).await;
    first.map_err(|_| Status::deadline_exceeded("no greeting"))?
}

fn response(messages: impl Stream<Item: WireMessage> + Send + Unpin + 'static) -> Response {
    let mut response = Response::new(Body::new(MessageBody::response(messages)));
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// Returns the individual messages from another node. The stream ends at the first error.
fn incoming_messages<M: prost::Message + Default, T>(
    reader: MessageReader<Body>,
    from: NodeId,
    split: fn(M) -> Vec<M>,
    convert: fn(M) -> Result<T, Status>,
) -> impl Stream<Item = T> {
    let state = (reader, Vec::new().into_iter());
    stream::unfold(state, move |(mut reader, mut parts)| async move {
        let next = loop {
            if let Some(part) = parts.next() {
                break convert(part);
            }
            match reader.read().await {
                Ok(message) => parts = split(message).into_iter(),
                Err(status) => break Err(status),
            }
        };
        let next = next.inspect_err(|status| debug!(%from, %status, "a replication stream ends"));
        Some((next.ok()?, (reader, parts)))
    })
}

/// The messages of the leaders on this node to one follower's node.
struct LeaderMessages {
    queue: MessagesToFollower,
    max_combined: usize,
    /// A message that was taken from the queue but could not be combined with the previous ones.
    next: Option<ToFollower>,
}

impl Stream for LeaderMessages {
    type Item = proto::LeaderMessage;

    fn poll_next(
        mut self: Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> Poll<Option<Self::Item>> {
        let is_small = |message: &ToFollower| match message {
            ToFollower::Replica(LeaderMessage::Batches(_)) => false,
            ToFollower::Replica(LeaderMessage::Accepted(accepted)) => accepted.producers.is_empty(),
            _ => true,
        };

        let first = match self.next.take() {
            Some(message) => message,
            None => match ready!(self.queue.poll_recv(cx)) {
                Some(message) => message,
                None => return Poll::Ready(None),
            },
        };

        let mut combined = vec![first];
        while is_small(&combined[0])
            && combined.len() < self.max_combined
            && let Poll::Ready(Some(message)) = self.queue.poll_recv(cx)
        {
            if !is_small(&message) {
                self.next = Some(message);
                break;
            }
            combined.push(message);
        }

        let messages = combined.into_iter().map(leader_to_proto).collect();
        Poll::Ready(Some(leader_messages(messages)))
    }
}

/// Opens replication streams to leaders.
pub struct ReplicationLink {
    me: Identity,
    quorum: QuorumHandle,
    connector: Arc<Connector>,
}

impl ReplicationLink {
    /// Creates a link that opens streams as this node.
    pub fn new(me: Identity, quorum: QuorumHandle) -> Self {
        Self {
            me,
            connector: Arc::new(quorum.new_connector()),
            quorum,
        }
    }

    /// Opens a dedicated connection for this stream, which is driven by the caller's runtime.
    async fn connect(&self, link: LeaderLink, endpoint: &Endpoint) -> Result<LeaderStream, Status> {
        let to = link.leader;
        let channel = self.connector.connect(endpoint, Some(to)).await;
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;

        let (outgoing, mut queue) = mpsc::channel(FOLLOWER_QUEUE);
        // The leader's greeting says how many messages may be combined. Nothing is queued before that greeting arrives.
        let limit = Arc::new(AtomicUsize::new(1));
        let shared_limit = Arc::clone(&limit);
        let message = proto::follower_message::Message::Hello(hello(self.me, to, &self.quorum));
        let greeting = proto::FollowerMessage {
            message: Some(message),
        };

        let messages = stream::poll_fn(move |cx| {
            let mut ready = Vec::new();
            let count =
                ready!(queue.poll_recv_many(cx, &mut ready, shared_limit.load(Ordering::Relaxed)));
            let messages = ready.into_iter().map(follower_to_proto).collect();
            Poll::Ready((count > 0).then(|| follower_messages(messages)))
        });

        let body = MessageBody::request(stream::iter([greeting]).chain(messages));
        let request = http::Request::post(STREAM_PATH)
            .header(CONTENT_TYPE, GRPC)
            .header(TE, "trailers")
            .header(LANES_HEADER, link.lanes.to_string())
            .body(tonic::body::Body::new(body))
            .map_err(|error| Status::internal(error.to_string()))?;

        let (head, body) = channel.oneshot(request).await?.into_parts();
        if let Some(status) = Status::from_header_map(&head.headers) {
            return Err(status);
        }

        let mut reader = MessageReader::new(Body::new(body));
        let reply = reader.read::<proto::LeaderMessage>().await?;
        let Some(proto::leader_message::Message::Hello(hello)) = reply.message else {
            return Err(Status::unavailable("no greeting"));
        };
        if check_greeting(&hello, self.me, &self.quorum)? != to {
            let message = format!("node {} responded instead", hello.node_id);
            return Err(Status::unavailable(message));
        }

        limit.store(max_combined(&hello), Ordering::Relaxed);
        let incoming =
            incoming_messages(reader, to, split_leader_message, leader_from_proto).boxed();
        Ok(LeaderStream { outgoing, incoming })
    }
}

#[boxed_methods]
impl ReplicationTransport for ReplicationLink {
    async fn copy(
        &self,
        from: NodeId,
        endpoint: &Endpoint,
        partition: TopicPartition,
        range: Range<Offset>,
    ) -> Result<Copied, TransportError> {
        let transport_error = |reason: String| TransportError { to: from, reason };
        let channel = self.connector.channel(endpoint, Some(from));
        let channel = channel.map_err(|error| transport_error(error.to_string()))?;
        let mut client = ReplicationClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
        let request = copy_request(hello(self.me, from, &self.quorum), partition, range);
        match timeout(COPY_TIMEOUT, client.copy(request)).await {
            Ok(Ok(response)) => Ok(copied_from_proto(response.into_inner())),
            Ok(Err(status)) => Err(transport_error(status.message().to_owned())),
            Err(_) => Err(transport_error("no response in time".to_owned())),
        }
    }

    async fn open(
        &self,
        link: LeaderLink,
        endpoint: &Endpoint,
    ) -> Result<LeaderStream, TransportError> {
        let to = link.leader;
        let transport_error = |reason: String| TransportError { to, reason };
        match timeout(GREETING_TIMEOUT, self.connect(link, endpoint)).await {
            Ok(result) => result.map_err(|status| transport_error(status.message().to_owned())),
            Err(_) => Err(transport_error("no response in time".to_owned())),
        }
    }
}
