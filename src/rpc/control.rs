//! Sessions with the active controller, and the probe that checks whether a process is alive.

use std::pin::Pin;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt};
use quorate_broker::{
    ControllerLink, ControllerSession, Heartbeat, HeartbeatReply, ImageDifference, TransportError,
};
use quorate_controller::{ControllerHandle, ProbeResult, Prober};
use quorate_net::tls::NodeTls;
use quorate_net::{Conn, Connector, Reached};
use quorate_proto::internal as proto;
use quorate_proto::internal::controller_client::ControllerClient;
use quorate_proto::internal::controller_server::Controller;
use quorate_proto::internal::raft_client::RaftClient;
use quorate_quorum::QuorumHandle;
use quorate_types::{BrokerEpoch, Endpoint, Incarnation, NodeId, RaftIndex, Timestamp};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::cluster_check::ClusterHeader;

/// A probe takes three round trips, and nodes may be far apart.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Opening a session takes two round trips.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Heartbeats and answers that may be queued.
const QUEUE_LENGTH: usize = 16;

/// Serves `quorate.internal.v1.Controller`.
#[derive(Clone)]
pub struct ControllerService {
    controller: ControllerHandle,
}

impl ControllerService {
    /// Serves the sessions of this node's controller.
    pub fn new(controller: ControllerHandle) -> Self {
        Self { controller }
    }

    async fn answer(
        &self,
        connection: quorate_controller::ConnectionId,
        message: proto::Heartbeat,
    ) -> Option<proto::HeartbeatAnswer> {
        let number = message.number;
        let hash = message.image_hash;
        let heartbeat = quorate_controller::Heartbeat {
            node: NodeId::new(message.node_id),
            incarnation: Incarnation {
                start: message.incarnation_start,
                random: message.incarnation_random,
            },
            broker_epoch: message.broker_epoch.map(BrokerEpoch::new),
            applied: RaftIndex::new(message.applied_index),
            wants_shutdown: message.wants_shutdown,
            ready: message.ready,
            stalled_for: Duration::from_millis(message.stalled_ms),
            wall: (message.wall_ms != 0).then(|| Timestamp::from_millis(message.wall_ms)),
        };
        let answer = match self.controller.heartbeat(connection, heartbeat, hash).await {
            Ok(answered) => {
                let reply = answered?;
                let image_differs = reply.image_differs.map(|differs| proto::ImageDifference {
                    index: differs.index.get(),
                    controller_hash: differs.controller,
                    broker_hash: differs.broker,
                });
                proto::HeartbeatAnswer {
                    number,
                    may_stop: reply.answer.may_stop,
                    stays_fenced: reply.answer.stays_fenced.map(|why| why.to_string()),
                    applied_index: reply.applied.get(),
                    cluster_time_ms: reply.answer.cluster_time.map(Timestamp::millis),
                    image_differs,
                    ..proto::HeartbeatAnswer::default()
                }
            }
            Err(not_active) => proto::HeartbeatAnswer {
                number,
                refused: true,
                reason: not_active.to_string(),
                not_controller: not_active.leader.map(NodeId::get),
                ..proto::HeartbeatAnswer::default()
            },
        };
        Some(answer)
    }
}

#[tonic::async_trait]
impl Controller for ControllerService {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<proto::HeartbeatAnswer, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<proto::Heartbeat>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let mut heartbeats = request.into_inner();
        let connection = self.controller.open_session();
        let (answers, outgoing) = mpsc::channel(QUEUE_LENGTH);
        let service = self.clone();
        // Ends with the broker's side of the stream. The controller is told whether it was reset.
        tokio::spawn(async move {
            // An answer takes a round trip to the other voters, which may take longer than the
            // interval between two heartbeats.
            let mut pending = FuturesOrdered::new();
            let reset = loop {
                tokio::select! {
                    received = heartbeats.message(), if pending.len() < QUEUE_LENGTH => match received {
                        Ok(Some(heartbeat)) => pending.push_back(service.answer(connection, heartbeat)),
                        Ok(None) => break false,
                        Err(_reset) => break true,
                    },
                    Some(answered) = pending.next() => {
                        if let Some(answer) = answered && answers.send(Ok(answer)).await.is_err() {
                            break true;
                        }
                    }
                }
            };
            drop(pending);
            service.controller.session_ended(connection, reset).await;
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }
}

/// Opens sessions with the controller, on a connection that carries nothing else.
pub struct ControlLink {
    quorum: QuorumHandle,
    connector: Connector,
}

impl ControlLink {
    /// Calls with this node's certificate, if it has one.
    pub fn new(quorum: QuorumHandle, tls: &NodeTls) -> Self {
        let connector = Connector::between_nodes(tls);
        Self { quorum, connector }
    }
}

#[async_trait]
impl ControllerLink for ControlLink {
    async fn open(
        &self,
        to: NodeId,
        endpoint: &Endpoint,
    ) -> Result<ControllerSession, TransportError> {
        let failed = |reason: String| TransportError { to, reason };
        let channel = self
            .connector
            .channel(endpoint)
            .map_err(|error| failed(error.to_string()))?;
        let (outgoing, mut heartbeats) = mpsc::channel::<Heartbeat>(QUEUE_LENGTH);
        let (to_connection, requests) = mpsc::channel(QUEUE_LENGTH);
        let mut request = Request::new(ReceiverStream::new(requests));
        ClusterHeader::new(&self.quorum).add_to(&mut request);
        let mut client = ControllerClient::new(channel);
        let answer = timeout(OPEN_TIMEOUT, client.session(request))
            .await
            .map_err(|_| failed("no response in time".to_owned()))?
            .map_err(|status| failed(status.message().to_owned()))?;
        let mut answers = answer.into_inner();
        // Both tasks end with the broker's ends of the channels, or with the connection.
        tokio::spawn(async move {
            while let Some(heartbeat) = heartbeats.recv().await {
                if to_connection.send(to_proto(&heartbeat)).await.is_err() {
                    return;
                }
            }
        });
        let (sender, incoming) = mpsc::channel(QUEUE_LENGTH);
        tokio::spawn(async move {
            loop {
                let received = tokio::select! {
                    answer = answers.message() => answer,
                    () = sender.closed() => return,
                };
                let Ok(Some(answer)) = received else { return };
                if sender.send(from_proto(answer)).await.is_err() {
                    return;
                }
            }
        });
        Ok(ControllerSession { outgoing, incoming })
    }
}

fn to_proto(heartbeat: &Heartbeat) -> proto::Heartbeat {
    proto::Heartbeat {
        node_id: heartbeat.node.get(),
        incarnation_start: heartbeat.incarnation.start,
        incarnation_random: heartbeat.incarnation.random,
        broker_epoch: heartbeat.broker_epoch.map(BrokerEpoch::get),
        applied_index: heartbeat.applied.get(),
        wants_shutdown: heartbeat.wants_shutdown,
        ready: heartbeat.ready,
        number: heartbeat.number,
        led: heartbeat.led,
        image_hash: Some(heartbeat.image_hash),
        stalled_ms: u64::try_from(heartbeat.stalled_for.as_millis()).unwrap_or(u64::MAX),
        wall_ms: heartbeat.wall.millis(),
    }
}

fn from_proto(answer: proto::HeartbeatAnswer) -> HeartbeatReply {
    HeartbeatReply {
        number: answer.number,
        may_stop: answer.may_stop,
        not_controller: answer.not_controller.map(NodeId::new),
        refused: answer.refused.then_some(answer.reason),
        applied: RaftIndex::new(answer.applied_index),
        image_differs: answer.image_differs.map(|differs| ImageDifference {
            index: RaftIndex::new(differs.index),
            controller: differs.controller_hash,
            broker: differs.broker_hash,
        }),
        stays_fenced: answer.stays_fenced,
        cluster_time: answer.cluster_time_ms.map(Timestamp::from_millis),
    }
}

/// Checks whether a process answers at a node's internal address.
#[derive(Debug)]
pub struct TcpProber {
    connector: Connector,
}

#[async_trait]
impl Prober for TcpProber {
    async fn probe(&self, to: &Endpoint) -> ProbeResult {
        match timeout(PROBE_TIMEOUT, self.identify(to)).await {
            Ok(result) => result,
            Err(_) => ProbeResult::Silent,
        }
    }
}

impl TcpProber {
    /// Calls with this node's certificate, if it has one.
    pub fn new(tls: &NodeTls) -> Self {
        let connector = Connector::between_nodes(tls);
        Self { connector }
    }

    async fn identify(&self, to: &Endpoint) -> ProbeResult {
        match Conn::probe(to, PROBE_TIMEOUT).await {
            Reached::Accepted => {}
            Reached::Refused => return ProbeResult::Refused,
            Reached::Silent => return ProbeResult::Silent,
        }
        // Connect anew: an error on an existing connection may come from the process that ran before.
        let Ok(channel) = self.connector.connect(to).await else {
            return ProbeResult::Silent;
        };
        let mut client = RaftClient::new(channel);
        let Ok(answer) = client.identify(proto::IdentifyRequest::default()).await else {
            return ProbeResult::Silent;
        };
        let identity = answer.into_inner();
        match identity.id {
            Some(id) => ProbeResult::Alive {
                node: NodeId::new(id.node_id),
                incarnation: Incarnation {
                    start: identity.incarnation_start,
                    random: identity.incarnation_random,
                },
            },
            None => ProbeResult::Silent,
        }
    }
}
