//! Runs the checkers of remote logs when the image, a replica or the store changes.

use quorate_metadata::{MetadataImage, RemoteLog};
use quorate_replication::{LATE_WRITE_WAIT, Replica};
use quorate_types::{NodeId, Offset, TopicPartition};

use crate::environment::clock::ms;
use crate::environment::disk::NodeDisk;
use crate::invariants::Violation;
use crate::invariants::remote::{
    i07_producer_state as producers, i27_size_retention as size_limit,
    i50_object_contents as objects, i51_no_gap_between_logs as local_logs,
    i53_leader_continuity as leaders, i54_liveness as liveness,
};
use crate::trace::note;
use crate::world::World;

impl World {
    /// Checks the remote log of a partition that an entry of the metadata log has changed.
    pub(crate) fn check_remote_change(
        &mut self,
        id: TopicPartition,
        old: &MetadataImage,
        new: &MetadataImage,
    ) {
        let (Some(run), Some(monitor)) = (&mut self.remote, self.partitions.get_mut(&id)) else {
            return;
        };
        let committed = run.logs.entry(id).or_default();
        let old_log = old.remote_log(&id);
        let new_log = new.remote_log(&id);

        let unclean_epoch = |image: &MetadataImage| image.partition(&id)?.unclean_epoch;
        if unclean_epoch(new) > unclean_epoch(old) {
            committed.truncate(new_log.map_or(Offset::ZERO, |log| log.end()));
            // The start also applies to other records that the new leader has below it.
            monitor.retention_safety.on_delete_request(committed.start);
            self.counts.remote.dropped_plans +=
                u64::from(old_log.is_some_and(|log| !log.planned.is_empty()));
        }

        let Some(new_log) = new_log else {
            committed.was_local = true;
            committed.objects.clear();
            committed.folders.clear();
            if let Some(old_log) = old_log {
                // Replicas that do not know it yet may delete all that the remote log has had.
                committed.unprotected_end =
                    committed.unprotected_end.max(old_log.max_local_start());
                monitor
                    .retention_safety
                    .on_delete_request(old_log.max_local_start());
            }
            return;
        };

        committed.start = committed.start.max(new_log.start);
        committed
            .folders
            .insert(new_log.current_run().folder.partition_path(id.partition));

        if let Some(old_log) = old_log
            && old_log != new_log
        {
            self.counts.remote.objects += new_log.next.saturating_sub(old_log.next);
            let result =
                objects::check_change(committed, &run.store, id.partition, old_log, new_log);
            note!(
                self,
                Some(id),
                "remote log: {}..{} planned to {}, objects {:?}, run {}",
                new_log.start,
                new_log.end(),
                new_log.planned_end(),
                new_log.numbers(),
                new_log.current_run().id
            );

            if let Err(reason) = result {
                self.report_violation(Some(id), format!("{}: {reason}", objects::NAME));
            }

            // A plan may also raise the start, to that of the local log.
            if new_log.start > old_log.start
                && new_log.planned == old_log.planned
                && let Some(Err(reason)) = self.check_remaining_size(id, old_log, new)
            {
                self.report_violation(Some(id), reason);
            }
        }
    }

    /// Returns `None` if retention has not chosen the new log start, or the leader's log is unknown.
    fn check_remaining_size(
        &self,
        id: TopicPartition,
        old_log: &RemoteLog,
        image: &MetadataImage,
    ) -> Option<Result<(), String>> {
        let committed = self.remote.as_ref()?.logs.get(&id)?;
        let leader = self.replica(image.partition(&id)?.leader?, id)?;
        if committed.start <= self.partitions.get(&id)?.retention_safety.requested_start
            || leader.read_view().leading.is_none()
        {
            return None;
        }

        // With nothing in the store, the partition cannot start below the leader's log. That log may have been trimmed
        // while it was longer, before an unclean election.
        if old_log.end() <= old_log.start && committed.start <= leader.log().log_start() {
            return None;
        }

        let retention = image.topic(id.topic_id)?.settings.retention();
        Some(size_limit::check(committed, retention, leader.log()))
    }

    /// Checks the objects that the store has just written or deleted.
    pub(super) fn check_changed_objects(&mut self, paths: &[String]) {
        let Some(run) = &self.remote else {
            return;
        };

        let mut logs = run
            .logs
            .iter()
            .filter(|(id, _)| self.partitions.contains_key(id));
        let violation = logs.find_map(|(id, committed)| {
            let mut results = paths
                .iter()
                .map(|path| objects::check_object(committed, &run.store, path));
            Some((*id, results.find_map(Result::err)?))
        });
        if let Some((id, reason)) = violation {
            self.report_violation(Some(id), format!("{}: {reason}", objects::NAME));
        }
    }

    /// Updates the tasks of a replica that has stepped, and checks it against the remote log.
    pub(crate) fn observe_remote_replica(
        &mut self,
        id: TopicPartition,
        node: NodeId,
        core: &Replica<NodeDisk>,
        was_truncated: bool,
    ) {
        if self.remote.is_none() {
            return;
        }
        if let Some(Err(reason)) = self.check_remote_replica(id, node, core, was_truncated) {
            self.report_violation(Some(id), format!("{reason}: node {node}"));
        }
    }

    fn check_remote_replica(
        &mut self,
        id: TopicPartition,
        node: NodeId,
        core: &Replica<NodeDisk>,
        was_truncated: bool,
    ) -> Option<Result<(), String>> {
        let state = &self.nodes[&node];
        let committed = self.remote.as_mut()?.logs.get_mut(&id)?;
        let image = self.quorum.latest();
        let view = core.read_view();

        if was_truncated
            && view.local_start == view.log_end
            && view.remote_end == Some(view.log_end)
        {
            self.counts.remote.leader_restarts += u64::from(view.leading.is_some());
            self.counts.remote.skipping_copies +=
                u64::from(view.leading.is_none() && view.log_end > view.log_start);
        }

        let mut result =
            local_logs::check(committed, image.remote_log(&id).map(|log| &**log), &view);
        if let Some((epoch, _)) = view.leading
            && Some(epoch) >= image.partition(&id)?.unclean_epoch
        {
            let is_new_leader = Some(epoch) > committed.checked_epoch;
            committed.checked_epoch = committed.checked_epoch.max(Some(epoch));
            let new_batches = state
                .disk
                .without_bit_rot(|| committed.copy_from(core.log()));

            result = result.and(leaders::check_end(&view));
            if is_new_leader {
                result = result.and(leaders::check_records(committed, &view, core.log()));
            }

            let forgets_producers = self
                .transactions
                .as_ref()
                .is_some_and(|transactions| transactions.forgets_producers);
            if !forgets_producers && !committed.was_truncated {
                result = result.and(producers::check_sequences(committed, &new_batches));
                if is_new_leader {
                    let leader_result =
                        producers::check_leader(committed, core.log(), image.transactions());
                    result = result.and(leader_result);
                }
            }
        }
        Some(result)
    }

    /// At the end of a run, waits for retention, deletes the remaining records, and waits until the store has none of their objects (I54).
    pub(crate) fn delete_remote_logs(&mut self) {
        if self.remote.is_none() {
            return;
        }

        self.run_until_satisfied(|world| liveness::unexpired_objects(world));

        let mut ends = Vec::new();
        for (id, node, view) in liveness::working_leaders(self) {
            self.request_deletion(node, id, view.high_watermark);
            ends.push((id, view.high_watermark));
        }

        // The request is repeated, because a late command may still replace the leader.
        self.run_until_satisfied(|world| {
            let violation = liveness::undropped_objects(world, &ends)?;
            let leaders = liveness::working_leaders(world).into_iter();
            for (id, node, view) in leaders.filter(|(id, ..)| Some(*id) == violation.0) {
                world.request_deletion(node, id, view.high_watermark);
            }
            Some(violation)
        });

        let last_write_at = self.remote_run().store.last_write_at;
        self.run_until(last_write_at.max(self.now));
        self.run_until_satisfied(|world| {
            // A leader may have to delete twice, so time is skipped at each attempt.
            world.remote_run().skipped_time += LATE_WRITE_WAIT;
            liveness::leftover_objects(world)
        });
    }

    /// Runs until `find_violation` returns `None`, and reports its result if that takes too long.
    fn run_until_satisfied(
        &mut self,
        mut find_violation: impl FnMut(&mut Self) -> Option<Violation>,
    ) {
        let deadline = self.now + ms(5_000);
        while self.violation.is_none() {
            match find_violation(self) {
                None => return,
                Some((id, reason)) if self.now >= deadline => self.report_violation(id, reason),
                Some(_) => self.run_until(self.now + ms(30)),
            }
        }
    }
}
