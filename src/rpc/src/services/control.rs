//! Both ends of a broker's session with the active controller, and the probe that checks whether a process is alive.

use std::pin::Pin;
use std::time::Duration;

use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt};
use quorate_broker::{
    ControllerLink, ControllerSession, Heartbeat, HeartbeatReply, ImageDifference, TransportError,
};
use quorate_controller::{ControllerHandle, ProbeResult, Prober};
use quorate_macros::boxed_methods;
use quorate_net::{Conn, Connector, Reached};
use quorate_proto::internal as proto;
use quorate_proto::internal::controller_client::ControllerClient;
use quorate_proto::internal::controller_server::Controller;
use quorate_proto::internal::raft_client::RaftClient;
use quorate_quorum::QuorumHandle;
use quorate_types::{
    BrokerEpoch, ClusterTime, Endpoint, Incarnation, NodeId, RaftIndex, Timestamp,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// A probe takes three round trips, and nodes may be far apart.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Opening a session takes two round trips.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of queued heartbeats, and of queued answers.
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
            insists: message.insists,
            ready: message.ready,
            stalled_for: Duration::from_millis(message.stalled_ms),
            clock: Some(quorate_controller::ClockReading {
                wall: Timestamp::from_millis(message.wall_ms),
                holdover: message.holdover_ms.map(Timestamp::from_millis),
            }),
        };

        let answer = match self.controller.heartbeat(connection, heartbeat, hash).await {
            Ok(reply) => {
                let reply = reply?;
                let image_differs = reply
                    .image_differs
                    .map(|difference| proto::ImageDifference {
                        index: difference.index.get(),
                        controller_hash: difference.controller,
                        broker_hash: difference.broker,
                    });
                let time = reply.answer.cluster_time;
                proto::HeartbeatAnswer {
                    number,
                    may_stop: reply.answer.may_stop,
                    stays_fenced: reply.answer.stays_fenced.map(|why| why.to_string()),
                    shutdown_delay: reply.answer.shutdown_delay.map(|why| why.to_string()),
                    applied_index: reply.applied.get(),
                    cluster_time_ms: time.latest().map(Timestamp::millis),
                    agreed_time_ms: time.agreed().map(Timestamp::millis),
                    is_time_disputed: matches!(time, ClusterTime::Disputed(_)),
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

#[boxed_methods]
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

        // The task ends with the broker's side of the stream, and tells the controller whether the stream was reset.
        tokio::spawn(async move {
            // An answer takes a round trip to the other voters, which may take longer than the
            // interval between two heartbeats.
            let mut pending = FuturesOrdered::new();
            let was_reset = loop {
                tokio::select! {
                    message = heartbeats.message(), if pending.len() < QUEUE_LENGTH => match message {
                        Ok(Some(heartbeat)) => pending.push_back(service.answer(connection, heartbeat)),
                        Ok(None) => break false,
                        Err(_reset) => break true,
                    },
                    Some(answer) = pending.next() => {
                        if let Some(answer) = answer && answers.send(Ok(answer)).await.is_err() {
                            break true;
                        }
                    }
                }
            };

            drop(pending);
            service
                .controller
                .session_ended(connection, was_reset)
                .await;
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }
}

/// Opens sessions with the controller, on a connection that carries nothing else.
pub struct ControlLink {
    connector: Connector,
}

impl ControlLink {
    /// Creates a link that connects with this node's certificate, if it has one.
    pub fn new(quorum: &QuorumHandle) -> Self {
        let connector = quorum.new_connector();
        Self { connector }
    }
}

#[boxed_methods]
impl ControllerLink for ControlLink {
    async fn open(
        &self,
        to: NodeId,
        endpoint: &Endpoint,
    ) -> Result<ControllerSession, TransportError> {
        let transport_error = |reason: String| TransportError { to, reason };
        let channel = self
            .connector
            .channel(endpoint, Some(to))
            .map_err(|error| transport_error(error.to_string()))?;

        let (outgoing, mut heartbeats) = mpsc::channel::<Heartbeat>(QUEUE_LENGTH);
        let (to_connection, requests) = mpsc::channel(QUEUE_LENGTH);
        let request = Request::new(ReceiverStream::new(requests));
        let mut client = ControllerClient::new(channel);
        let answer = timeout(OPEN_TIMEOUT, client.session(request))
            .await
            .map_err(|_| transport_error("no response in time".to_owned()))?
            .map_err(|status| transport_error(status.message().to_owned()))?;
        let mut answers = answer.into_inner();

        // Both tasks end when the broker drops its ends of the channels, or when the connection closes.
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
                let message = tokio::select! {
                    answer = answers.message() => answer,
                    () = sender.closed() => return,
                };
                let Ok(Some(answer)) = message else { return };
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
        insists: heartbeat.insists,
        ready: heartbeat.ready,
        number: heartbeat.number,
        led: heartbeat.led,
        image_hash: Some(heartbeat.image_hash),
        stalled_ms: u64::try_from(heartbeat.stalled_for.as_millis()).unwrap_or(u64::MAX),
        wall_ms: heartbeat.clock.wall.millis(),
        holdover_ms: heartbeat.clock.holdover.map(Timestamp::millis),
    }
}

fn from_proto(answer: proto::HeartbeatAnswer) -> HeartbeatReply {
    let earliest = answer.agreed_time_ms.map(Timestamp::from_millis);
    let cluster_time = match (earliest, answer.cluster_time_ms.map(Timestamp::from_millis)) {
        (_, None) => ClusterTime::Unknown,
        (Some(earliest), Some(latest)) => ClusterTime::Agreed { earliest, latest },
        (None, Some(time)) if answer.is_time_disputed => ClusterTime::Disputed(time),
        (None, Some(time)) => ClusterTime::Estimated(time),
    };

    HeartbeatReply {
        number: answer.number,
        may_stop: answer.may_stop,
        not_controller: answer.not_controller.map(NodeId::new),
        refused: answer.refused.then_some(answer.reason),
        applied: RaftIndex::new(answer.applied_index),
        image_differs: answer.image_differs.map(|difference| ImageDifference {
            index: RaftIndex::new(difference.index),
            controller: difference.controller_hash,
            broker: difference.broker_hash,
        }),
        stays_fenced: answer.stays_fenced,
        shutdown_delay: answer.shutdown_delay,
        cluster_time,
    }
}

/// Checks whether a process answers at a node's internal address.
pub struct TcpProber {
    quorum: QuorumHandle,
    connector: Connector,
}

#[boxed_methods]
impl Prober for TcpProber {
    async fn probe(&self, node: NodeId, to: &Endpoint) -> ProbeResult {
        match timeout(PROBE_TIMEOUT, self.identify(node, to)).await {
            Ok(result) => result,
            Err(_) => ProbeResult::Silent,
        }
    }
}

impl TcpProber {
    /// Creates a prober that connects with this node's certificate, if it has one.
    pub fn new(quorum: QuorumHandle) -> Self {
        let connector = quorum.new_connector();
        Self { quorum, connector }
    }

    async fn identify(&self, node: NodeId, to: &Endpoint) -> ProbeResult {
        match Conn::probe(to, PROBE_TIMEOUT).await {
            Reached::Accepted => {}
            // The process is still there, so it is the address that is wrong.
            Reached::Refused if self.quorum.is_connected_to(node) => return ProbeResult::Silent,
            Reached::Refused => return ProbeResult::Refused,
            Reached::Silent => return ProbeResult::Silent,
        }

        // Use a new connection, because an error on an existing one may come from the node's previous process.
        let Ok(channel) = self.connector.connect(to, Some(node)).await else {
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
