//! A wall clock that is off by days or years and jumps, while other nodes are down or paused (R15).
//!
//! The nodes derive the cluster time with the production code, and I27 checks every deletion against the true time. In
//! runs without this fault, any clock may jump a little, and the nodes are simply given the true time.

use std::time::Duration;

use quorate_types::{ClusterTime, NodeId};
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::environment::clock::{draw_clock_error, ms, true_time};
use crate::events::SimEvent;
use crate::plan::{PermanentFault, SESSION_TIMEOUT};
use crate::trace::note;
use crate::world::World;

/// The delays of heartbeats cannot explain a cluster time that lags by more than this.
const MAX_LAG_MS: i64 = 2_000;

impl World {
    /// Gives the wrong clock a new error, if the run has one.
    pub(crate) fn set_wrong_clock(&mut self) {
        let Some(wrong_clock) = &mut self.wrong_clock else {
            return;
        };

        let node = wrong_clock.node;
        let error = draw_clock_error(&mut wrong_clock.rng);
        note!(
            self,
            None,
            "node {node}: its wall clock is off by {error} ms"
        );
        self.node_mut(node).clock.wall_error_ms = error;
    }

    /// Makes the wrong clock jump. Often its node is then briefly the only active one: another node is paused and
    /// fenced, and the rest stay down for longer.
    pub(crate) fn disturb_wrong_clock(&mut self) {
        self.set_wrong_clock();
        let are_all_up = self.nodes.values().all(|node| node.process.is_some());
        let mut others = self.node_ids();
        let Some(wrong_clock) = &mut self.wrong_clock else {
            return;
        };
        if !are_all_up || wrong_clock.rng.random_bool(0.4) {
            return;
        }

        others.retain(|node| *node != wrong_clock.node);
        others.shuffle(&mut wrong_clock.rng);
        let downtime = ms(wrong_clock.rng.random_range(150..400));
        self.pause(others[0], ms(70));
        self.fence_live_broker(others[0]);
        for &node in &others[1..] {
            self.kill(node);
            self.schedule(downtime, SimEvent::Start { node });
        }
        self.shorten_retention();
    }

    /// Corrects the wrong clock if a permanent fault could leave too few correct ones. Otherwise the cluster must
    /// converge despite it.
    pub(crate) fn correct_wrong_clock(&mut self) {
        if let Some(wrong_clock) = &self.wrong_clock
            && self.plan.permanent_fault != PermanentFault::None
        {
            self.node_mut(wrong_clock.node).clock.wall_error_ms = 0;
        }
    }

    /// Passes the time in the controller's response to a node.
    pub(crate) fn update_cluster_time(&mut self, node: NodeId, time: ClusterTime, sent: Duration) {
        let clock = self.clock_of(node);
        if let Some(process) = self.process_mut(node) {
            process.timekeeper.on_response(time, sent, clock);
        }

        // Leave out the node's own wall clock, which can jump at any time.
        let timekeeper = self.process(node).map(|process| process.timekeeper);
        let time =
            timekeeper.and_then(|timekeeper| timekeeper.time(clock, Default::default()).latest());
        // The other nodes prefer their own clocks, which are exact.
        if let (Some(wrong_clock), Some(time)) = (&mut self.wrong_clock, time)
            && wrong_clock.node == node
        {
            let lag_ms = true_time(self.now).millis() - time.millis();
            if (0..=MAX_LAG_MS).contains(&lag_ms) {
                wrong_clock.lag_ms = wrong_clock.lag_ms.max(lag_ms as u64);
            }
        }
    }

    /// The number of milliseconds by which a record may expire too early.
    pub(crate) fn time_lag_ms(&self) -> u64 {
        self.wrong_clock
            .as_ref()
            .map_or(0, |wrong_clock| wrong_clock.lag_ms)
    }

    /// The cluster time as a node knows it. In runs in which no checker tracks the ages of records, it is only an
    /// estimate, so that nothing expires by age.
    pub(crate) fn cluster_time(&self, node: NodeId) -> ClusterTime {
        let Some(process) = self.process(node) else {
            return ClusterTime::Unknown;
        };
        let clock = self.node(node).clock;
        let now = clock.now(self.now);
        if self.wrong_clock.is_some() {
            return process.timekeeper.time(now, clock.wall(self.now));
        }

        let depends_on_time = self.setting_changes.is_some()
            || self.remote.is_some()
            || self.queue.is_some()
            || self.link.is_some();
        if depends_on_time && now.saturating_sub(process.controller_contact) <= SESSION_TIMEOUT {
            ClusterTime::exactly(true_time(self.now))
        } else {
            ClusterTime::Estimated(true_time(self.now))
        }
    }
}
