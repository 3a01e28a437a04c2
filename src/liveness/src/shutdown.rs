//! Decides whether a controlled shutdown should wait for other nodes to catch up (OPS-27).
//!
//! A shutdown waits only if waiting can help: the node that it waits for must be running and must not be stopping too.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_metadata::{Broker, BrokerState, DiskState, MetadataImage, Registration};
use quorate_types::{Bug, DirectoryId, NodeId, is_injected};

use crate::messages::ShutdownDelay;
use crate::session::Session;

/// The checks for the shutdown of one broker.
pub(crate) struct ShutdownCheck<'a> {
    /// The broker that wants to stop.
    pub(crate) node: NodeId,
    pub(crate) image: &'a MetadataImage,
    pub(crate) sessions: &'a BTreeMap<NodeId, Session>,
}

impl ShutdownCheck<'_> {
    /// Fails if a partition would be below its minimum ISR size while another of its replicas is catching up. This scans
    /// all partitions.
    pub(crate) fn partitions(&self) -> Result<(), ShutdownDelay> {
        for (id, registration) in self.image.partitions() {
            // A partition without a leader counts too, because this broker can be elected again at any time (M20).
            if !registration.isr.contains(&self.node) {
                continue;
            }

            let can_catch_up = |node: &NodeId| {
                self.staying_broker(*node)
                    .is_some_and(|broker| broker.disk != DiskState::Full)
            };
            let Some(catching_up) = registration.out_of_sync().find(can_catch_up) else {
                continue;
            };
            let Some(topic) = self.image.topic(id.topic_id) else {
                continue;
            };

            if self.remaining_in_sync(registration)
                < registration.effective_min_isr(&topic.settings)
            {
                return Err(ShutdownDelay::Replica(catching_up));
            }
        }
        Ok(())
    }

    /// The smallest number of in-sync replicas that can remain after this shutdown and all proposed shutdowns.
    fn remaining_in_sync(&self, registration: &Registration) -> usize {
        let isr = &registration.isr;
        // Another shutdown can complete a move (OPS-6), which removes the replicas outside the move's target.
        let may_finish_move = isr
            .iter()
            .any(|node| *node != self.node && self.leaves(*node));
        let may_be_removed =
            |node: &NodeId| may_finish_move && registration.removing.contains(node);
        isr.iter()
            .filter(|node| !self.leaves(**node) && !may_be_removed(node))
            .count()
    }

    /// Fails if the broker is a voter, and the others will be a majority only when one of them has caught up. A voter is
    /// behind if it is starting, lags by more than `max_lag`, or has a new data directory that does not vote yet (M1).
    pub(crate) fn quorum(
        &self,
        voters: &[(NodeId, DirectoryId)],
        max_lag: Duration,
    ) -> Result<(), ShutdownDelay> {
        // While its vote moves to a new directory, a node is listed twice.
        let nodes: BTreeSet<NodeId> = voters.iter().map(|(node, _)| *node).collect();
        if !nodes.contains(&self.node) {
            return Ok(());
        }

        let is_current = |broker: &Broker| {
            let mut votes = voters.iter().filter(|(node, _)| *node == broker.node);
            let session = self.sessions.get(&broker.node);
            broker.state == BrokerState::Active
                && votes.all(|(_, directory)| *directory == broker.directory)
                && session.is_some_and(|session| session.lag() <= max_lag)
        };
        let mut current = 0;
        let mut behind = Vec::new();
        for node in nodes.iter().copied().filter(|node| !self.leaves(*node)) {
            if self.image.broker(node).is_some_and(is_current) {
                current += 1;
            } else if self.staying_broker(node).is_some() {
                behind.push(node);
            }
        }

        let majority = nodes.len() / 2 + 1;
        if current < majority && current + behind.len() >= majority {
            return Err(ShutdownDelay::Voter(behind[0]));
        }
        Ok(())
    }

    /// Whether `node` is the broker that wants to stop, or one whose shutdown is already proposed. The image may not show
    /// such a shutdown yet.
    fn leaves(&self, node: NodeId) -> bool {
        let session = self.sessions.get(&node);
        let is_proposed = session.is_some_and(|session| session.is_shutdown_proposed);
        node == self.node || (is_proposed && !is_injected(Bug::IgnoreProposedStops))
    }

    /// Returns the broker if it is running and does not want to stop.
    fn staying_broker(&self, node: NodeId) -> Option<&Broker> {
        let broker = self.image.broker(node)?;
        let is_stopping =
            broker.state == BrokerState::ShuttingDown || self.sessions.get(&node)?.wants_shutdown;
        (!broker.is_gone() && !is_stopping).then_some(broker)
    }
}
