//! The clocks of a queue run in which one node's wall clock is days or years wrong (R15). The nodes derive the cluster time
//! with the shipped code, from heartbeats that arrive without delay or not at all.

use std::time::Duration;

use quorate_liveness::{ClockOwner, ClockSurvey, Timekeeper};
use quorate_types::{ClusterTime, NodeId, Timestamp};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::environment::clock::{draw_clock_error, has_wrong_clock, ms, true_time};
use crate::queues::oracle::NODES;

const SESSION_TIMEOUT: Duration = ms(3);

pub(super) struct QueueClocks {
    rng: StdRng,
    wrong_node: usize,
    error_ms: i64,
    /// The nodes that are fenced and send no heartbeats. They may still believe that they lead.
    is_silent: [bool; NODES],
    survey: ClockSurvey,
    timekeepers: [Timekeeper; NODES],
}

impl QueueClocks {
    /// Returns `None` unless the seed's run has a wrong clock.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x636c_6f63);
        has_wrong_clock(seed).then(|| Self {
            wrong_node: rng.random_range(0..NODES),
            error_ms: draw_clock_error(&mut rng),
            is_silent: [false; NODES],
            survey: ClockSurvey::new(SESSION_TIMEOUT),
            timekeepers: [Timekeeper::new(SESSION_TIMEOUT); NODES],
            rng,
        })
    }

    pub(super) fn wall(&self, node: usize, now: Duration) -> Timestamp {
        let error_ms = if node == self.wrong_node {
            self.error_ms
        } else {
            0
        };
        Timestamp::from_millis(true_time(now).millis() + error_ms)
    }

    pub(super) fn time(&self, node: usize, now: Duration) -> ClusterTime {
        self.timekeepers[node].time(now, self.wall(node, now))
    }

    pub(super) fn restart(&mut self, node: usize) {
        self.timekeepers[node] = Timekeeper::new(SESSION_TIMEOUT);
    }

    /// May let the wrong clock jump, silence or resume a node, or replace the controller.
    pub(super) fn disturb(&mut self) {
        match self.rng.random_range(0..10) {
            0 => self.error_ms = draw_clock_error(&mut self.rng),
            1 | 2 => self.is_silent[self.rng.random_range(0..NODES)] ^= true,
            3 => self.survey = ClockSurvey::new(SESSION_TIMEOUT),
            _ => {}
        }
    }

    /// Resumes all nodes. The clock stays wrong.
    pub(super) fn heal(&mut self) {
        self.is_silent = [false; NODES];
    }

    pub(super) fn exchange_heartbeats(&mut self, now: Duration) {
        let owners: [ClockOwner; NODES] = std::array::from_fn(|node| ClockOwner {
            node: NodeId::new(node as u32),
            is_gone: self.is_silent[node],
        });
        for node in (0..NODES).filter(|node| !owners[*node].is_gone) {
            let reading = self.timekeepers[node].reading(now, self.wall(node, now));
            self.survey.record(owners[node].node, reading, now);
            let time = self.survey.cluster_time(&owners, now);
            self.timekeepers[node].on_response(time, now, now);
        }
    }
}
