//! Replication streams: the service that a leader's node offers, and the link that a follower's
//! node opens. Each end first sends a greeting with its own identity and the id of the node that it
//! wants to reach.

mod framing;
mod messages;

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::post;
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt};
use http::HeaderValue;
use http::header::{CONTENT_TYPE, TE};
use quorate_broker::{
    Broker, LeaderStream, MessagesToFollower, ReplicationTransport, TransportError,
};
use quorate_log::Copied;
use quorate_net::tls::NodeTls;
use quorate_net::{Connector, MESSAGE_BYTES, RuntimeChoice};
use quorate_proto::internal as proto;
use quorate_proto::internal::replication_client::ReplicationClient;
use quorate_quorum::QuorumHandle;
use quorate_replication::{LeaderMessage, ToFollower};
use quorate_types::{ClusterId, Endpoint, Incarnation, NodeId, Offset, TopicPartition};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;
use tower::ServiceExt;
use tracing::debug;

use self::framing::{MessageBody, MessageReader, WireMessage};
use self::messages::{
    copied_from_proto, copied_to_proto, copy_from_proto, copy_request, each_of_follower,
    each_of_leader, follower_from_proto, follower_messages, follower_to_proto, leader_from_proto,
    leader_messages, leader_to_proto,
};

const STREAM_PATH: &str = "/quorate.internal.v1.Replication/Stream";
const COPY_PATH: &str = "/quorate.internal.v1.Replication/Copy";
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// How long the greeting of the other end may take.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a read for a repair may take.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// Messages that may be queued at a follower's node. When a stream opens, each partition that it is for sends one at
/// once, so this limits the partitions that a node follows at one leader's node.
const FOLLOWER_QUEUE: usize = 1 << 17;
/// Small messages of many partitions that may share one message of the stream. Each takes at most 100 bytes.
const SEVERAL_MAX: usize = 1_024;

/// How this process introduces itself to other nodes.
#[derive(Debug, Clone, Copy)]
pub struct Identity {
    /// The node's id.
    pub node: NodeId,
    /// Tells this process from earlier ones of the same node.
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

/// How many small messages the node with this greeting takes in one.
fn most_in_one(greeting: &proto::Hello) -> usize {
    if greeting.takes_several {
        SEVERAL_MAX
    } else {
        1
    }
}

/// Checks a greeting, and returns its sender. The greeting must be meant for this node and come from the
/// same cluster. The image must not show a newer process of the sender.
fn check_greeting(
    hello: &proto::Hello,
    me: Identity,
    quorum: &QuorumHandle,
) -> Result<NodeId, String> {
    let node = NodeId::new(hello.node_id);
    let cluster = ClusterId::from_slice(&hello.cluster_id)
        .ok_or_else(|| format!("node {node} has not joined a cluster yet"))?;
    quorum.check_cluster(node, cluster)?;
    if hello.receiver != me.node.get() {
        return Err(format!("this is node {}, not {}", me.node, hello.receiver));
    }

    let image = quorum.image();
    let incarnation = Incarnation {
        start: hello.incarnation_start,
        random: hello.incarnation_random,
    };
    match image.broker(node) {
        Some(known)
            if known.incarnation.start > incarnation.start && known.incarnation != incarnation =>
        {
            Err(format!(
                "node {node} has restarted: its current incarnation is {}, not {incarnation}",
                known.incarnation
            ))
        }
        _ => Ok(node),
    }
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

    /// Chooses the plane's runtime for the connection of a replication stream (S25).
    pub fn runtime_choice(&self) -> RuntimeChoice {
        let broker = self.broker.clone();
        Arc::new(move |path| (path == STREAM_PATH).then(|| broker.plane_runtime().cloned())?)
    }

    /// The routes of the service's methods.
    pub fn router(self) -> Router {
        let stream = async |State(service): State<Self>, body| {
            service.stream(body).await.unwrap_or_else(Status::into_http)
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
        check_greeting(&greeting, self.me, &self.quorum).map_err(Status::failed_precondition)?;
        let (partition, range) = copy_from_proto(&message)?;
        let answer = self.broker.copy_for_repair(partition, range).await;
        let copied = answer.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(response(stream::iter([copied_to_proto(copied)])))
    }

    async fn stream(&self, body: Body) -> Result<Response, Status> {
        if self.broker.plane_runtime().map(Handle::id) != Some(Handle::current().id()) {
            return Err(Status::unavailable(
                "this node is recovering its logs or is blocked",
            ));
        }
        let mut reader = MessageReader::new(body);
        let first: proto::FollowerMessage = first_message(&mut reader).await?;
        let Some(proto::follower_message::Message::Hello(greeting)) = first.message else {
            return Err(Status::invalid_argument(
                "a stream must begin with a greeting",
            ));
        };
        let from = check_greeting(&greeting, self.me, &self.quorum)
            .map_err(Status::failed_precondition)?;
        let incoming = received(reader, from, each_of_follower, follower_from_proto);
        let outgoing = LeaderMessages {
            queue: self.broker.follower_stream(from, incoming),
            most_in_one: most_in_one(&greeting),
            next: None,
        };
        let message = proto::leader_message::Message::Hello(hello(self.me, from, &self.quorum));
        let answer = proto::LeaderMessage {
            message: Some(message),
        };
        Ok(response(stream::iter([answer]).chain(outgoing)))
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

/// The messages of another node, one by one. They end at the first error.
fn received<M: prost::Message + Default, T>(
    reader: MessageReader<Body>,
    from: NodeId,
    split: fn(M) -> Vec<M>,
    convert: fn(M) -> Result<T, Status>,
) -> impl Stream<Item = T> {
    let state = (reader, Vec::new().into_iter());
    stream::unfold(state, move |(mut source, mut parts)| async move {
        let next = loop {
            if let Some(part) = parts.next() {
                break convert(part);
            }
            match source.read().await {
                Ok(message) => parts = split(message).into_iter(),
                Err(status) => break Err(status),
            }
        };
        let checked =
            next.inspect_err(|status| debug!(%from, %status, "a replication stream ends"));
        Some((checked.ok()?, (source, parts)))
    })
}

/// The messages of the leaders on this node to one follower's node.
struct LeaderMessages {
    queue: MessagesToFollower,
    most_in_one: usize,
    /// Was taken from the queue and did not fit into the last message of the stream.
    next: Option<ToFollower>,
}

impl Stream for LeaderMessages {
    type Item = proto::LeaderMessage;

    fn poll_next(
        mut self: Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> Poll<Option<Self::Item>> {
        let is_small = |message: &ToFollower| {
            !matches!(message, ToFollower::Replica(LeaderMessage::Batches(_)))
        };
        let first = match self.next.take() {
            Some(kept) => kept,
            None => match ready!(self.queue.poll_recv(cx)) {
                Some(message) => message,
                None => return Poll::Ready(None),
            },
        };
        let mut ready = vec![first];
        while is_small(&ready[0])
            && ready.len() < self.most_in_one
            && let Poll::Ready(Some(message)) = self.queue.poll_recv(cx)
        {
            if !is_small(&message) {
                self.next = Some(message);
                break;
            }
            ready.push(message);
        }
        let encoded = ready.into_iter().map(leader_to_proto).collect();
        Poll::Ready(Some(leader_messages(encoded)))
    }
}

/// Opens replication streams to leaders.
pub struct ReplicationLink {
    me: Identity,
    quorum: QuorumHandle,
    connector: Arc<Connector>,
}

impl ReplicationLink {
    /// Opens streams in the name of this node.
    pub fn new(me: Identity, quorum: QuorumHandle, tls: &NodeTls) -> Self {
        Self {
            me,
            quorum,
            connector: Arc::new(Connector::between_nodes(tls)),
        }
    }

    /// Opens a connection for this stream alone, which the caller's runtime drives.
    async fn connect(&self, to: NodeId, endpoint: &Endpoint) -> Result<LeaderStream, String> {
        let connected = self.connector.connect(endpoint).await;
        let channel = connected.map_err(|error| error.to_string())?;
        let (outgoing, mut queued) = mpsc::channel(FOLLOWER_QUEUE);
        // The leader's greeting says how many messages may share one. The queue is empty until then.
        let limit = Arc::new(AtomicUsize::new(1));
        let most = Arc::clone(&limit);
        let message = proto::follower_message::Message::Hello(hello(self.me, to, &self.quorum));
        let greeting = proto::FollowerMessage {
            message: Some(message),
        };
        let later = stream::poll_fn(move |cx| {
            let mut ready = Vec::new();
            let count = ready!(queued.poll_recv_many(cx, &mut ready, most.load(Ordering::Relaxed)));
            let encoded = ready.into_iter().map(follower_to_proto).collect();
            Poll::Ready((count > 0).then(|| follower_messages(encoded)))
        });
        let body = MessageBody::request(stream::iter([greeting]).chain(later));
        let request = http::Request::post(STREAM_PATH)
            .header(CONTENT_TYPE, GRPC)
            .header(TE, "trailers")
            .body(tonic::body::Body::new(body))
            .map_err(|error| error.to_string())?;
        let response = channel.oneshot(request).await;
        let (head, answers) = response.map_err(|error| error.to_string())?.into_parts();
        if let Some(refusal) = Status::from_header_map(&head.headers) {
            return Err(refusal.message().to_owned());
        }
        let mut reader = MessageReader::new(Body::new(answers));
        let first = reader.read::<proto::LeaderMessage>().await;
        let answer = first.map_err(|status| status.message().to_owned())?;
        let Some(proto::leader_message::Message::Hello(hello)) = answer.message else {
            return Err("no greeting".to_owned());
        };
        if check_greeting(&hello, self.me, &self.quorum)? != to {
            return Err(format!("node {} responded instead", hello.node_id));
        }
        limit.store(most_in_one(&hello), Ordering::Relaxed);
        let incoming = received(reader, to, each_of_leader, leader_from_proto).boxed();
        Ok(LeaderStream { outgoing, incoming })
    }
}

#[async_trait]
impl ReplicationTransport for ReplicationLink {
    async fn copy(
        &self,
        from: NodeId,
        endpoint: &Endpoint,
        partition: TopicPartition,
        range: Range<Offset>,
    ) -> Result<Copied, TransportError> {
        let failed = |reason: String| TransportError { to: from, reason };
        let found = self.connector.channel(endpoint);
        let channel = found.map_err(|error| failed(error.to_string()))?;
        let mut client = ReplicationClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
        let request = copy_request(hello(self.me, from, &self.quorum), partition, range);
        match timeout(COPY_TIMEOUT, client.copy(request)).await {
            Ok(Ok(response)) => Ok(copied_from_proto(response.into_inner())),
            Ok(Err(status)) => Err(failed(status.message().to_owned())),
            Err(_) => Err(failed("no response in time".to_owned())),
        }
    }

    async fn open(&self, to: NodeId, endpoint: &Endpoint) -> Result<LeaderStream, TransportError> {
        let failed = |reason: String| TransportError { to, reason };
        match timeout(GREETING_TIMEOUT, self.connect(to, endpoint)).await {
            Ok(opened) => opened.map_err(failed),
            Err(_) => Err(failed("no response in time".to_owned())),
        }
    }
}
