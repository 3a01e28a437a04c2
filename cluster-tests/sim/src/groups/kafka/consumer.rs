//! A client that runs a Kafka consumer, and the choice of its protocol.

use std::time::Duration;

use quorate_types::{Assignor, MemberId, NodeId};
use rand::RngExt;
use rand::rngs::StdRng;

use super::classic_protocol::ClassicProtocol;
use super::consumer_protocol::ConsumerProtocol;
use super::membership::{Membership, Partitions};
use crate::environment::clock::ms;
use crate::groups::CallId;
use crate::groups::calls::NetworkState;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProtocolKind {
    Grpc,
    Consumer,
    Classic,
}

/// The parameters of a group that has Kafka consumers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KafkaPlan {
    is_cooperative: bool,
    /// Clients that start before this time use the classic protocol.
    classic_until: Duration,
    /// The probability that a later client does.
    classic_rate: f64,
    /// The probability that a client which does not use the classic protocol uses gRPC.
    grpc_rate: f64,
}

impl KafkaPlan {
    pub(crate) fn draw(assignor: Assignor, rng: &mut StdRng) -> Self {
        Self {
            is_cooperative: assignor == Assignor::Uniform && rng.random_bool(0.8),
            classic_until: ms([0, 50, 80, 200][rng.random_range(0..4)]),
            classic_rate: [0.1, 0.5, 0.7, 1.0][rng.random_range(0..4)],
            grpc_rate: [0.0, 0.4][rng.random_range(0..2)],
        }
    }

    /// Draws the protocol of a slot's next client. Once faults have stopped, it is never gRPC, because such a member
    /// cannot join while the group is a classic one.
    pub(crate) fn draw_protocol(
        &self,
        now: Duration,
        network: NetworkState,
        rng: &mut StdRng,
    ) -> ProtocolKind {
        if now < self.classic_until || rng.random_bool(self.classic_rate) {
            ProtocolKind::Classic
        } else if network == NetworkState::Faulty && rng.random_bool(self.grpc_rate) {
            ProtocolKind::Grpc
        } else {
            ProtocolKind::Consumer
        }
    }
}

/// A connection to one process of a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    /// Later connections have higher numbers.
    pub(crate) number: u64,
    pub(super) node: NodeId,
    pub(super) process_id: u64,
}

/// The request that a consumer is waiting for.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingRequest {
    pub(super) call: CallId,
    pub(super) sent_at: Duration,
    pub(super) timeout_at: Duration,
}

#[derive(Debug)]
pub(super) enum ClientProtocol {
    Consumer(ConsumerProtocol),
    Classic(ClassicProtocol),
}

#[derive(Debug)]
pub(crate) struct Consumer {
    pub(super) protocol: ClientProtocol,
    pub(crate) membership: Membership,
    pub(super) connection: Option<Connection>,
    pub(super) pending: Option<PendingRequest>,
    /// When it sent the last request that succeeded, other than a commit.
    pub(super) confirmed_at: Duration,
    /// After a failure, it sends nothing until its next turn.
    pub(super) is_backing_off: bool,
    pub(super) is_heartbeat_due: bool,
    pub(super) is_commit_due: bool,
    /// Set if the client commits a map of all partitions that it has ever read, including revoked ones (G6).
    pub(super) offset_map: Option<Partitions>,
}

impl Consumer {
    /// Creates a consumer, or returns `None` for gRPC. Only the consumer protocol lets it choose its `id`.
    pub(crate) fn new(
        kind: ProtocolKind,
        id: MemberId,
        plan: &KafkaPlan,
        rng: &mut StdRng,
    ) -> Option<Self> {
        let mut membership = Membership::default();
        let protocol = match kind {
            ProtocolKind::Grpc => return None,
            ProtocolKind::Consumer => {
                membership.id = Some(id);
                ClientProtocol::Consumer(ConsumerProtocol::new(rng.random_bool(0.3)))
            }
            ProtocolKind::Classic => {
                ClientProtocol::Classic(ClassicProtocol::new(plan.is_cooperative))
            }
        };
        Some(Self {
            protocol,
            membership,
            connection: None,
            pending: None,
            confirmed_at: Duration::ZERO,
            is_backing_off: false,
            is_heartbeat_due: false,
            is_commit_due: false,
            offset_map: rng.random_bool(0.4).then(Partitions::new),
        })
    }

    pub(crate) fn is_classic(&self) -> bool {
        matches!(self.protocol, ClientProtocol::Classic(_))
    }

    /// Whether it is a member and has acted on everything that the coordinator has told it.
    pub(crate) fn is_idle(&self) -> bool {
        self.membership.reconciliation.is_none()
            && match &self.protocol {
                ClientProtocol::Consumer(protocol) => protocol.is_idle(&self.membership),
                ClientProtocol::Classic(protocol) => protocol.is_idle(),
            }
    }

    /// Whether it is trying to join a classic generation with this encoded subscription.
    pub(crate) fn is_joining_with(&self, subscription: &[u8]) -> bool {
        matches!(&self.protocol, ClientProtocol::Classic(protocol) if protocol.is_joining_with(subscription))
    }

    pub(crate) fn waits_for(&self, call: CallId) -> bool {
        self.pending.is_some_and(|pending| pending.call == call)
    }

    /// Whether its next request to the group does not wait for the heartbeat interval.
    pub(super) fn has_urgent_request(&self) -> bool {
        match &self.protocol {
            ClientProtocol::Consumer(protocol) => protocol.has_urgent_request(&self.membership),
            ClientProtocol::Classic(protocol) => !protocol.is_stable(),
        }
    }

    /// A request has failed or got no response.
    pub(super) fn on_failure(&mut self) {
        self.pending = None;
        self.is_backing_off = true;
        match &mut self.protocol {
            ClientProtocol::Consumer(protocol) => protocol.on_failure(),
            ClientProtocol::Classic(protocol) => protocol.on_failure(),
        }
    }
}
