//! Runs in which one node's wall clock is days or years wrong and jumps, while other nodes are down or paused (R15).
//!
//! The nodes derive the cluster time with the shipped code, and I27 judges every deletion by the true time. In the other
//! runs, any clock may jump a little, and the nodes are simply told the true time.

use std::time::Duration;

use quorate_types::{ClusterTime, NodeId};
use rand::Rng;
use rand::seq::SliceRandom;

use crate::environment::clock::{draw_clock_error, ms, true_time};
use crate::events::SimEvent;
use crate::plan::{PermanentFault, SESSION_TIMEOUT};
use crate::trace::trace;
use crate::world::World;

/// The delays of heartbeats cannot explain a cluster time that lags by more than this.
const MAX_LAG_MS: i64 = 2_000;

impl World {
    /// Gives the wrong clock a new error, if the run has one.
    pub(crate) fn set_wrong_clock(&mut self) {
        let Some(wrong) = &mut self.wrong_clock else {
            return;
        };
        let node = wrong.node;
        let error = draw_clock_error(&mut wrong.rng);
        trace!(
            self,
            None, "node {node}: its wall clock is off by {error} ms"
        );
        self.node_mut(node).clock.wall_error_ms = error;
    }

    /// Lets the wrong clock jump. Often it is then the only one for a moment: one other node is paused and fenced, and the
    /// rest stay down for longer.
    pub(crate) fn disturb_wrong_clock(&mut self) {
        self.set_wrong_clock();
        let are_all_up = self.nodes.values().all(|node| node.process.is_some());
        let mut others = self.node_ids();
        let Some(wrong) = self.wrong_clock.as_mut().filter(|_| are_all_up) else {
            return;
        };
        if wrong.rng.random_bool(0.4) {
            return;
        }

        others.retain(|node| *node != wrong.node);
        others.shuffle(&mut wrong.rng);
        let downtime = ms(wrong.rng.random_range(150..400));
        self.pause(others[0], ms(70));
        self.fence_live_broker(others[0]);
        for &node in &others[1..] {
            self.kill(node);
            self.schedule(downtime, SimEvent::Start { node });
        }
        self.shorten_retention();
    }

    /// Corrects the wrong clock if a lasting fault could leave too few correct ones. Otherwise it must not hold anything up.
    pub(crate) fn correct_wrong_clock(&mut self) {
        if let Some(wrong) = &self.wrong_clock
            && self.plan.permanent_fault != PermanentFault::None
        {
            self.node_mut(wrong.node).clock.wall_error_ms = 0;
        }
    }

    /// Passes the time in the controller's response to a node.
    pub(crate) fn update_cluster_time(&mut self, node: NodeId, time: ClusterTime, sent: Duration) {
        let clock = self.clock_of(node);
        if let Some(process) = self.process_mut(node) {
            process.timekeeper.on_response(time, sent, clock);
        }

        // Without the node's own wall clock, which can jump at any time.
        let timekeeper = self.process(node).map(|process| process.timekeeper);
        let time = timekeeper.and_then(|keeper| keeper.time(clock, Default::default()).latest());
        // The other nodes prefer their own clocks, which are exact.
        if let (Some(wrong), Some(time)) = (&mut self.wrong_clock, time)
            && wrong.node == node
        {
            let lag_ms = true_time(self.now).millis() - time.millis();
            if (0..=MAX_LAG_MS).contains(&lag_ms) {
                wrong.lag_ms = wrong.lag_ms.max(lag_ms as u64);
            }
        }
    }

    /// By how many milliseconds a record may expire too early.
    pub(crate) fn time_lag_ms(&self) -> u64 {
        self.wrong_clock.as_ref().map_or(0, |wrong| wrong.lag_ms)
    }

    /// The cluster time as a node knows it. If no checker follows the ages of records, it is never agreed, so that nothing
    /// expires by age.
    pub(crate) fn cluster_time(&self, node: NodeId) -> ClusterTime {
        let Some(process) = self.process(node) else {
            return ClusterTime::Unknown;
        };
        let clock = self.node(node).clock;
        let now = clock.now(self.now);
        if self.wrong_clock.is_some() {
            return process.timekeeper.time(now, clock.wall(self.now));
        }

        let has_ages = self.setting_changes.is_some() || self.remote.is_some();
        if has_ages && now.saturating_sub(process.controller_contact) <= SESSION_TIMEOUT {
            ClusterTime::exactly(true_time(self.now))
        } else {
            ClusterTime::Estimated(true_time(self.now))
        }
    }
}
