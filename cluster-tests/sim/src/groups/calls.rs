//! The calls of members to nodes, and a network that loses, delays and repeats requests and replies.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_group::{
    Answer, ClassicAnswer, ClassicRequest, GroupError, Heartbeat, PartialHeartbeat,
};
use quorate_metadata::{Committer, OffsetToCommit};
use quorate_types::{MemberId, NodeId, TopicPartition};
use rand::Rng;

use super::{Connection, Groups, HeartbeatResponse};
use crate::environment::clock::us;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallId(pub(crate) u64);

#[derive(Debug, Clone)]
pub(crate) enum CallBody {
    Beat(Heartbeat),
    /// ConsumerGroupHeartbeat.
    Consumer(MemberId, PartialHeartbeat),
    /// By a member of a classic group.
    Classic(ClassicRequest),
    /// By a member, or by an operator if there is no committer.
    Commit(Option<Committer>, Vec<OffsetToCommit>),
    /// By an operator.
    Delete,
    /// Asks for committed offsets. The floors are the offsets acknowledged before.
    Fetch(BTreeMap<TopicPartition, u64>),
}

/// Routes with different delays.
#[derive(Clone, Copy)]
pub(super) enum Route {
    /// Through another node, where the message may wait for long.
    Forwarded,
    Direct,
    /// On the connection of a Kafka consumer, where nothing is repeated. A lost or slow message holds up all later ones,
    /// so fewer are.
    Connection,
}

#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) seat: usize,
    /// The number of the program that called.
    pub(super) process_id: u64,
    pub(super) group: usize,
    pub(super) to: NodeId,
    /// Set if the caller is a Kafka consumer.
    pub(super) connection: Option<Connection>,
    /// The member's session when it called.
    pub(super) incarnation: u64,
    /// By the member's clock.
    pub(super) sent: Duration,
    pub(super) body: CallBody,
}

#[derive(Debug, Clone)]
pub(crate) enum Reply {
    Beat(Result<Answer, GroupError>),
    Consumer(Result<HeartbeatResponse, GroupError>),
    Classic(Result<ClassicAnswer, GroupError>),
    Commit,
    Fetch(Vec<(TopicPartition, u64)>),
    /// This node is not the coordinator; the other one may be.
    Elsewhere(Option<NodeId>),
}

impl Groups {
    /// The delay of a message; none if it is lost.
    fn message_delay(&mut self, route: Route, is_converging: bool) -> Option<Duration> {
        let lost = match route {
            Route::Connection => self.plan.lost / 5.0,
            Route::Forwarded | Route::Direct => self.plan.lost,
        };
        if !is_converging && self.rng.random_bool(lost) {
            return None;
        }
        let (often, longest) = match route {
            Route::Forwarded => (self.plan.slow + 0.2, 500_000),
            Route::Direct => (self.plan.slow, 250_000),
            Route::Connection => (self.plan.slow / 5.0, 250_000),
        };
        let slow = !is_converging && self.rng.random_bool(often);
        let most = if slow { longest } else { 1_500 };
        Some(us(self.rng.random_range(50..most)))
    }

    /// The delays of a message and its repeats; none if it is lost.
    pub(super) fn arrival_delays(&mut self, route: Route, is_converging: bool) -> Vec<Duration> {
        let twice = !is_converging
            && !matches!(route, Route::Connection)
            && self.rng.random_bool(self.plan.twice);
        let tries = if twice { 2 } else { 1 };
        (0..tries)
            .filter_map(|_| self.message_delay(route, is_converging))
            .collect()
    }

    pub(super) fn is_cut(&self, seat: usize, node: NodeId, now: Duration) -> bool {
        let mut cuts = self.cuts.iter();
        cuts.any(|(cut, from, until)| (*cut, *from) == (seat, node) && *until > now)
    }

    pub(super) fn cut(&mut self, seat: usize, node: NodeId, until: Duration) {
        self.cuts.push((seat, node, until));
    }
}
