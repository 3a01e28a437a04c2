//! Replication streams: the service that a leader's node offers, and the link that a follower's
//! node opens. Each end first sends a greeting with its own identity and the id of the node that it
//! wants to reach.

mod messages;

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use quorate_broker::{
    Broker, LeaderStream, MessagesToFollower, ReplicationTransport, TransportError,
};
use quorate_log::Copied;
use quorate_net::tls::NodeTls;
use quorate_net::{Connector, MESSAGE_BYTES};
use quorate_proto::internal as proto;
use quorate_proto::internal::replication_client::ReplicationClient;
use quorate_proto::internal::replication_server::Replication;
use quorate_quorum::QuorumHandle;
use quorate_replication::{LeaderMessage, ToFollower};
use quorate_types::{Endpoint, Incarnation, NodeId, Offset, TopicPartition};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::debug;

use self::messages::{
    copied_from_proto, copied_to_proto, copy_from_proto, copy_request, each_of_follower,
    each_of_leader, follower_from_proto, follower_messages, follower_to_proto, leader_from_proto,
    leader_messages, leader_to_proto,
};

/// How long the greeting of the other end may take.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a read for a repair may take.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// Messages of a follower's node that may be queued, on either end. When a stream opens, each partition that it is for
/// sends one at once, so this limits the partitions that a node follows at one leader's node.
const FOLLOWER_QUEUE: usize = 1 << 17;
/// Messages that may be queued between a follower and its connection, in each direction. Most of the
/// incoming ones are batches.
const CONNECTION_QUEUE: usize = 64;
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
    let cluster = quorum.image().cluster_id();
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
    if hello.receiver != me.node.get() {
        return Err(format!("this is node {}, not {}", me.node, hello.receiver));
    }
    let image = quorum.image();
    if let Some(ours) = image.cluster_id()
        && hello.cluster_id != ours.as_bytes().as_slice()
    {
        return Err(format!("node {node} belongs to another cluster"));
    }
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
}

#[tonic::async_trait]
impl Replication for ReplicationService {
    async fn copy(
        &self,
        request: Request<proto::CopyRequest>,
    ) -> Result<Response<proto::CopyResponse>, Status> {
        let message = request.into_inner();
        let greeting = message.hello.clone().unwrap_or_default();
        check_greeting(&greeting, self.me, &self.quorum).map_err(Status::failed_precondition)?;
        let (partition, range) = copy_from_proto(&message)?;
        let answer = self.broker.copy_for_repair(partition, range).await;
        let copied = answer.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(copied_to_proto(copied)))
    }

    type StreamStream = Pin<Box<dyn Stream<Item = Result<proto::LeaderMessage, Status>> + Send>>;

    async fn stream(
        &self,
        request: Request<Streaming<proto::FollowerMessage>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let mut incoming = request.into_inner();
        let first = timeout(GREETING_TIMEOUT, incoming.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no greeting"))??;
        let greeting = match first.and_then(|message| message.message) {
            Some(proto::follower_message::Message::Hello(hello)) => hello,
            _ => return Err(Status::invalid_argument("a stream begins with a greeting")),
        };
        let from = check_greeting(&greeting, self.me, &self.quorum)
            .map_err(Status::failed_precondition)?;
        let (sender, messages) = mpsc::channel(FOLLOWER_QUEUE);
        // Ends with the follower's side of the stream, or with the broker.
        tokio::spawn(async move {
            while let Ok(Some(received)) = incoming.message().await {
                for message in each_of_follower(received) {
                    match follower_from_proto(message) {
                        Ok(decoded) => {
                            if sender.send(decoded).await.is_err() {
                                return;
                            }
                        }
                        Err(status) => {
                            debug!(%from, %status, "a follower's stream ends");
                            return;
                        }
                    }
                }
            }
        });
        let outgoing = LeaderMessages {
            queue: self.broker.follower_stream(from, messages).await,
            most_in_one: most_in_one(&greeting),
            next: None,
        };
        let message = proto::leader_message::Message::Hello(hello(self.me, from, &self.quorum));
        let answer = proto::LeaderMessage {
            message: Some(message),
        };
        let stream = futures::stream::once(async move { Ok(answer) }).chain(outgoing);
        Ok(Response::new(Box::pin(stream)))
    }
}

/// The messages of the leaders on this node, as a stream for tonic.
struct LeaderMessages {
    queue: MessagesToFollower,
    most_in_one: usize,
    /// Was taken from the queue and did not fit into the last message of the stream.
    next: Option<ToFollower>,
}

impl Stream for LeaderMessages {
    type Item = Result<proto::LeaderMessage, Status>;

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
        Poll::Ready(Some(Ok(leader_messages(encoded))))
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

    async fn connect(&self, to: NodeId, endpoint: &Endpoint) -> Result<LeaderStream, String> {
        let channel = self
            .connector
            .channel(endpoint)
            .map_err(|error| error.to_string())?;
        let mut client = ReplicationClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES)
            .max_encoding_message_size(MESSAGE_BYTES);
        let (outgoing, mut messages) = mpsc::channel(FOLLOWER_QUEUE);
        let (to_connection, requests) = mpsc::channel(CONNECTION_QUEUE);
        let message = proto::follower_message::Message::Hello(hello(self.me, to, &self.quorum));
        let greeting = proto::FollowerMessage {
            message: Some(message),
        };
        to_connection
            .send(greeting)
            .await
            .map_err(|error| error.to_string())?;
        let request = Request::new(ReceiverStream::new(requests));
        let answer = client
            .stream(request)
            .await
            .map_err(|status| status.message().to_owned())?;
        let mut incoming = answer.into_inner();
        let first = incoming
            .message()
            .await
            .map_err(|status| status.message().to_owned())?;
        let most_in_one = match first.and_then(|message| message.message) {
            Some(proto::leader_message::Message::Hello(hello)) => {
                if check_greeting(&hello, self.me, &self.quorum)? != to {
                    return Err(format!("node {} answered instead", hello.node_id));
                }
                most_in_one(&hello)
            }
            _ => return Err("no greeting".to_owned()),
        };
        // Both tasks end with the broker's ends of the channels, or with the connection.
        tokio::spawn(async move {
            let mut ready = Vec::new();
            while messages.recv_many(&mut ready, most_in_one).await > 0 {
                let message = follower_messages(ready.drain(..).map(follower_to_proto).collect());
                if to_connection.send(message).await.is_err() {
                    return;
                }
            }
        });
        let (sender, received) = mpsc::channel(CONNECTION_QUEUE);
        tokio::spawn(async move {
            loop {
                let next = tokio::select! {
                    message = incoming.message() => message,
                    () = sender.closed() => return,
                };
                let Ok(Some(message)) = next else { return };
                for part in each_of_leader(message) {
                    let Ok(decoded) = leader_from_proto(part) else {
                        return;
                    };
                    if sender.send(decoded).await.is_err() {
                        return;
                    }
                }
            }
        });
        Ok(LeaderStream {
            outgoing,
            incoming: received,
        })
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
            Err(_) => Err(failed("no answer in time".to_owned())),
        }
    }

    async fn open(&self, to: NodeId, endpoint: &Endpoint) -> Result<LeaderStream, TransportError> {
        let failed = |reason: String| TransportError { to, reason };
        match timeout(GREETING_TIMEOUT, self.connect(to, endpoint)).await {
            Ok(opened) => opened.map_err(failed),
            Err(_) => Err(failed("no answer in time".to_owned())),
        }
    }
}
