//! The calls from members to nodes, and a network that loses, delays and duplicates requests and replies.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_group::{
    Answer, ClassicAnswer, ClassicRequest, GroupError, Heartbeat, PartialHeartbeat,
};
use quorate_metadata::{Committer, OffsetToCommit};
use quorate_types::{MemberId, NodeId, TopicPartition};
use rand::RngExt;

use super::{Connection, Groups, HeartbeatResponse};
use crate::environment::clock::us;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallId(pub(crate) u64);

#[derive(Debug, Clone)]
pub(crate) enum CallBody {
    Heartbeat(Heartbeat),
    /// A ConsumerGroupHeartbeat request of a Kafka consumer.
    Consumer(MemberId, PartialHeartbeat),
    /// A request by a member of a classic group.
    Classic(ClassicRequest),
    /// An offset commit by a member, or by an operator if there is no committer.
    Commit(Option<Committer>, Vec<OffsetToCommit>),
    /// An operator's request to delete the group.
    Delete,
    /// A fetch of committed offsets, with the offsets that were acknowledged before it was sent.
    Fetch(BTreeMap<TopicPartition, u64>),
}

/// The route of a message, which determines its delay.
#[derive(Clone, Copy)]
pub(super) enum Route {
    /// Through another node, where the message may wait for a long time.
    Forwarded,
    Direct,
    /// On a Kafka consumer's connection, which duplicates nothing. Fewer messages are lost or slow, because each of
    /// them holds up all later ones.
    Connection,
}

/// Whether the network may still lose, delay and duplicate messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NetworkState {
    Faulty,
    Healthy,
}

#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) slot: usize,
    /// The ID of the client process that made the call.
    pub(super) process_id: u64,
    pub(super) group: usize,
    pub(super) to: NodeId,
    /// Set if the caller is a Kafka consumer.
    pub(super) connection: Option<Connection>,
    /// The member's session when it called.
    pub(super) incarnation: u64,
    /// When the call was sent, by the member's clock.
    pub(super) sent: Duration,
    pub(super) body: CallBody,
}

#[derive(Debug, Clone)]
pub(crate) enum Reply {
    Heartbeat(Result<Answer, GroupError>),
    Consumer(Result<HeartbeatResponse, GroupError>),
    Classic(Result<ClassicAnswer, GroupError>),
    Commit,
    Fetch(Vec<(TopicPartition, u64)>),
    /// This node is not the coordinator, but the named one may be.
    NotCoordinator(Option<NodeId>),
}

impl Groups {
    /// Draws the delay of a message, or `None` if it is lost.
    fn draw_message_delay(&mut self, route: Route, network: NetworkState) -> Option<Duration> {
        let loss_rate = match route {
            Route::Connection => self.plan.loss_rate / 5.0,
            Route::Forwarded | Route::Direct => self.plan.loss_rate,
        };
        if network == NetworkState::Faulty && self.rng.random_bool(loss_rate) {
            return None;
        }

        let (slow_rate, max_slow_us) = match route {
            Route::Forwarded => (self.plan.slow_rate + 0.2, 500_000),
            Route::Direct => (self.plan.slow_rate, 250_000),
            Route::Connection => (self.plan.slow_rate / 5.0, 250_000),
        };
        let is_slow = network == NetworkState::Faulty && self.rng.random_bool(slow_rate);
        let max_us = if is_slow { max_slow_us } else { 1_500 };
        Some(us(self.rng.random_range(50..max_us)))
    }

    /// Draws a delay for each copy of a message that arrives.
    pub(super) fn draw_arrival_delays(
        &mut self,
        route: Route,
        network: NetworkState,
    ) -> Vec<Duration> {
        let is_duplicated = network == NetworkState::Faulty
            && !matches!(route, Route::Connection)
            && self.rng.random_bool(self.plan.duplicate_rate);
        let copies = if is_duplicated { 2 } else { 1 };
        (0..copies)
            .filter_map(|_| self.draw_message_delay(route, network))
            .collect()
    }

    pub(super) fn is_connection_blocked(&self, slot: usize, node: NodeId, now: Duration) -> bool {
        let mut connections = self.blocked_connections.iter();
        connections.any(|&(blocked_slot, blocked_node, until)| {
            blocked_slot == slot && blocked_node == node && until > now
        })
    }

    pub(super) fn block_connection(&mut self, slot: usize, node: NodeId, until: Duration) {
        self.blocked_connections.push((slot, node, until));
    }
}
