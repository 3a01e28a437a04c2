//! Checks that deferring the events of idle replicas does them no harm (R23): they get their ticks, and their followers
//! stay in sync.

use std::sync::Arc;

use quorate_replication::Replica;
use quorate_types::{NodeId, TopicPartition};

use crate::environment::clock::ms;
use crate::environment::disk::NodeDisk;
use crate::plan::{MAX_TURN_TIME, PermanentFault};
use crate::trace::note;
use crate::world::World;

impl World {
    /// Records when a replica that has just stepped needs a tick.
    pub(crate) fn note_deadline(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        replica: &Replica<NodeDisk>,
    ) {
        let now = self.clock_of(node);
        if let Some(deadline) = replica.next_deadline()
            && let Some(published) = self.published_mut(node, id)
        {
            let due_at = deadline.max(now);
            published.tick_due_at = Some(published.tick_due_at.map_or(due_at, |at| at.min(due_at)));
        }
    }

    /// Checks at the end of a turn that no replica has waited too long for its tick.
    pub(crate) fn check_ticks(&mut self, node: NodeId) {
        let now = self.clock_of(node);
        let options = self.plan.host;
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let replica_loop = &mut process.replica_loop;
        let last_turn_end = std::mem::replace(&mut replica_loop.last_turn_end, now);
        if now > last_turn_end + options.max_tick + MAX_TURN_TIME * 2 {
            replica_loop.running_since = now;
        }

        // Each turn that gives ticks may follow one delay for a closed stream and one for new views.
        let deferral = options.deferral;
        let turns = process.replicas.len().div_ceil(deferral.ticks_per_turn) as u32;
        let limit = options.max_tick + (deferral.max_delay + MAX_TURN_TIME) * 2 * turns;
        let running_since = replica_loop.running_since;
        let overdue = process.replicas.iter().find_map(|(id, replica)| {
            let wait = now.saturating_sub(replica.tick_due_at?.max(running_since));
            (wait > limit).then_some((*id, wait))
        });

        if let Some((id, wait)) = overdue {
            let why =
                format!("R23 idle replicas get ticks: node {node} has delayed one for {wait:?}");
            self.report_violation(Some(id), why);
        }
    }

    /// In a healthy cluster without producers, all streams break once. Only beats have shown for a while that the
    /// followers are caught up, and none may leave the ISR before `replica-lag-time-max` has passed since the last one (R5).
    pub(crate) fn check_idle_reconnects(&mut self) {
        if !self.plan.has_idle_partitions || self.plan.permanent_fault != PermanentFault::None {
            return;
        }

        // The last pause or congestion ends within 200 ms.
        self.run_until(self.now + ms(200));
        let timing = self.plan.timing;
        let calm_image = Arc::clone(self.quorum.latest());
        let process_ids = self.process_ids();
        self.run_until(self.now + timing.replica_lag_time_max);

        note!(self, None, "all streams break");
        let first_image = self.quorum.index();
        for stream in self.streams_where(|_| true) {
            self.break_stream(stream);
        }
        let safe_time = timing.replica_lag_time_max - timing.heartbeat_interval * 3;
        self.run_until(self.now + safe_time);

        // A process may still have been due to die at its next write, and late commands may still fence a broker.
        let brokers = self.quorum.latest().brokers();
        if self.process_ids() != process_ids || !brokers.ptr_eq(calm_image.brokers()) {
            return;
        }

        let mut changes = self.quorum.images[first_image..].windows(2);
        let removal = changes.find_map(|images| {
            images[0].partitions().iter().find_map(|(id, old)| {
                let new = images[1].partition(id)?;
                let removed = old.isr.iter().find(|node| !new.isr.contains(node))?;
                (new.leader_epoch == old.leader_epoch).then_some((*id, *removed))
            })
        });
        if let Some((id, node)) = removal {
            let why =
                format!("R23 idle followers stay in sync: a reconnect has removed node {node}");
            self.report_violation(Some(id), why);
        }
    }
}
