//! Checks that deferring the events of idle replicas does them no harm (R23): they get their ticks, and their followers
//! stay in sync.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_metadata::MetadataImage;
use quorate_replication::{LeaderLink, Replica};
use quorate_types::{NodeId, TopicPartition};
use rand::seq::IndexedRandom;

use crate::environment::clock::ms;
use crate::environment::disk::NodeDisk;
use crate::events::LoopId;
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
    pub(crate) fn check_ticks(&mut self, loop_id: LoopId) {
        let LoopId { node, lanes } = loop_id;
        let now = self.clock_of(node);
        let options = self.plan.host;
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let replica_loop = &mut process.replica_loops[lanes.index()];
        let last_turn_end = std::mem::replace(&mut replica_loop.last_turn_end, now);
        if now > last_turn_end + options.max_tick + MAX_TURN_TIME * 2 {
            replica_loop.running_since = now;
        }

        // Each turn that gives ticks may follow one delay for a closed stream and one for new views.
        let deferral = options.deferral;
        let mut replicas = process.replicas.iter().filter(|(id, _)| lanes.contains(id));
        let turns = replicas.clone().count().div_ceil(deferral.ticks_per_turn) as u32;
        let limit = options.max_tick + (deferral.max_delay + MAX_TURN_TIME) * 2 * turns;
        let running_since = replica_loop.running_since;
        let overdue = replicas.find_map(|(id, replica)| {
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
    /// Before that, a single stream breaks, which must end no subscription on any other stream (R24).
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
        let disturbed_link = self.break_one_stream(&calm_image);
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

        if let Some((follower, LeaderLink { leader, lanes })) = disturbed_link {
            let why = format!(
                "R24 streams fail independently: node {follower} has subscribed again at node {leader}, lanes {lanes}"
            );
            self.report_violation(None, why);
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

    /// Breaks a stream. Returns another stream on which a follower subscribes afterward although no metadata has changed.
    fn break_one_stream(&mut self, calm_image: &MetadataImage) -> Option<(NodeId, LeaderLink)> {
        let streams = self.streams_where(|state| state.follower_has_it);
        let stream = *streams.choose(&mut self.rng)?;
        let state = &self.streams.open[&stream];
        let broken_link = (state.follower, state.link());

        self.streams.subscribed_links = Some(BTreeSet::new());
        self.break_stream(stream);
        self.run_until(self.now + self.plan.timing.heartbeat_interval);
        let links = self.streams.subscribed_links.take()?;

        // Followers also subscribe when they learn of a new leader, which may have been elected just before the break.
        if !calm_image
            .partitions()
            .ptr_eq(self.quorum.latest().partitions())
        {
            return None;
        }
        links.into_iter().find(|link| *link != broken_link)
    }
}
