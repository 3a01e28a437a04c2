//! Hosting replicas as the broker's shell does: opens them from the disk at a start, then carries out what [`Hosting`]
//! decides.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_liveness::Timekeeper;
use quorate_log::{
    DirectoryState, LogError, LogOptions, PartitionLog, ReadError, RecoveryReport, open_journal,
};
use quorate_metadata::DamagedReplica;
use quorate_replication::{
    Beats, Event, Hosting, HostingAction, NodeCounters, OpenFailure, Replica,
};
use quorate_types::{Incarnation, NodeId, TopicName, TopicPartition};
use rand::Rng;

use crate::cluster::hosted_replica::HostedReplica;
use crate::cluster::node::{Process, ProposalPurpose};
use crate::cluster::pulses::new_pulses;
use crate::environment::clock::ms;
use crate::environment::disk::NodeDisk;
use crate::events::SimEvent;
use crate::trace::note;
use crate::world::World;

type OpenResult = Result<(Replica<NodeDisk>, RecoveryReport), LogError>;

fn read_through(log: &PartitionLog<NodeDisk>) -> Result<(), ReadError> {
    let (mut from, to) = (log.start().batch, log.log_end());
    while from < to {
        let next = log.reader().read(from, to, 64 << 10)?.to;
        from = if next > from { next } else { to };
    }
    Ok(())
}

/// Time until the next try to open a log.
const OPEN_RETRY: Duration = ms(30);

impl World {
    pub(crate) fn log_options(&self) -> LogOptions {
        LogOptions {
            segment_bytes: self.plan.segment_bytes,
            index_interval_bytes: 200,
            tail_cache_bytes: 1_000,
            save_bytes: self.plan.segment_bytes / 4,
            ..LogOptions::default()
        }
    }

    /// Starts a process with the replicas on its disk; false if the disk fails.
    pub(crate) fn recover(&mut self, node: NodeId) -> bool {
        let random = self.rng.random();
        // The node's metadata store may lag behind what the last process had applied; the images
        // after it arrive again.
        let image = self.rng.random_range(0..=self.node(node).last_image);
        let image = image.max(self.quorum.first_image);
        let clock = self.clock_of(node);
        let groups = self.new_group_host(node, clock);
        let options = self.journal_options;
        let secret = self.journal_rng.random();
        let state = self.node_mut(node);
        let boot = state.boot(node);
        state.is_powered_off = false;
        state.disk.fail_syncs(0);
        let Ok(disk) = open_journal(state.disk.clone(), options, secret).map(Arc::new) else {
            return false;
        };
        let Ok(directory_state) = DirectoryState::open(Arc::clone(&disk), boot) else {
            return false;
        };
        state.has_failed_sync = false;
        state.process_count += 1;
        let process_id = state.process_count;
        let incarnation = Incarnation {
            start: directory_state.start(),
            random,
        };
        let process = Process {
            process_id,
            incarnation,
            directory: state.directory,
            disk,
            is_checkpointing: false,
            has_journal_failed: false,
            directory_state,
            replicas: BTreeMap::new(),
            ticket_cancellers: BTreeMap::new(),
            beats: Beats::new(self.plan.timing.heartbeat_interval),
            hosting: Hosting::new(node, OPEN_RETRY),
            kept_epochs: Default::default(),
            settlement: None,
            damaged: Vec::new(),
            image,
            epoch: None,
            next_sequence: 0,
            isr_changes: Vec::new(),
            proposals: BTreeMap::new(),
            controller_contact: clock,
            timekeeper: Timekeeper::new(self.plan.timing.session_timeout),
            early_answers: VecDeque::new(),
            pulses: new_pulses(node, incarnation, clock),
            wants_shutdown: false,
            paused: false,
            stash: VecDeque::new(),
            blocked: None,
            counters: NodeCounters::new(process_id << 32),
            known_election: Default::default(),
            session: None,
            controller: None,
            groups,
            next_tick: Duration::ZERO,
            tick_number: 0,
        };
        note!(self, None, "node {node} starts life {process_id}");
        match self.open_replicas(node, process) {
            Ok(opened) => {
                self.node_mut(node).process = Some(opened);
                true
            }
            Err(error) => {
                note!(self, None, "node {node} does not start: {error}");
                false
            }
        }
    }

    fn open_replicas(&mut self, node: NodeId, mut process: Process) -> Result<Process, LogError> {
        let mut lost = process.directory_state.hosted();
        let damaged_replica = |partition, previous_end, is_missing, found: &str| DamagedReplica {
            partition,
            previous_end,
            is_missing,
            description: found.to_owned(),
        };
        for found in process.directory_state.partitions()? {
            let (id, path) = (found.id, found.path);
            lost.remove(&id);
            match self.open_found(&process, node, id, &path) {
                Err(LogError::Corrupt { reason, .. }) => {
                    note!(
                        self,
                        Some(id),
                        "node {node} cannot read its replica: {reason}"
                    );
                    self.record_damage(node, id, &reason);
                    process
                        .damaged
                        .push(damaged_replica(id, None, false, &reason));
                    let now = self.clock_of(node);
                    process.hosting.add_unreadable(id, now, reason);
                }
                Err(error) => return Err(error),
                Ok((core, report)) => {
                    note!(self, Some(id), "node {node} opens its replica: {report:?}");
                    if let Some(why) = &report.damaged {
                        self.record_damage(node, id, why);
                        process
                            .damaged
                            .push(damaged_replica(id, report.previous_end, false, why));
                    }
                    process.replicas.insert(id, HostedReplica::new(core, path));
                    process.hosting.add_open(id);
                }
            }
        }
        process
            .directory_state
            .note_hosted(process.replicas.keys().copied())?;
        process.directory_state.mark_logs_opened()?;
        for id in lost {
            self.record_damage(node, id, "its directory is gone");
            process
                .damaged
                .push(damaged_replica(id, None, true, "its directory is gone"));
            process.hosting.add_lost(id);
        }
        self.node_mut(node).has_flipped_bit = false;
        Ok(process)
    }

    fn open(&self, process: &Process, node: NodeId, id: TopicPartition, path: &str) -> OpenResult {
        let disk = Arc::clone(&process.disk);
        let recovery = process.directory_state.recovery_context();
        let (log, report) = PartitionLog::open(disk, path, self.log_options(), recovery)?;
        let counters = Arc::clone(&process.counters);
        let core = Replica::new(node, id, log, self.plan.timing, counters);
        Ok((core, report))
    }

    /// Opens a replica that a start finds on the disk.
    fn open_found(
        &self,
        process: &Process,
        node: NodeId,
        id: TopicPartition,
        path: &str,
    ) -> OpenResult {
        let (core, report) = self.open(process, node, id, path)?;
        // A start trusts what was on the disk (S20). A reader finds the flipped bit, and the next start repairs the
        // log.
        if self.node(node).has_flipped_bit
            && report.damaged.is_none()
            && let Err(error) = read_through(core.log())
        {
            core.log().mark_damaged(&error.to_string())?;
            return self.open(process, node, id, path);
        }
        Ok((core, report))
    }

    /// Recovery reports damage: a violation, unless a fault can have caused it.
    fn record_damage(&mut self, node: NodeId, id: TopicPartition, why: &str) {
        self.counts.damaged += 1;
        if let Some(monitor) = self.partitions.get_mut(&id) {
            monitor.damaged = true;
        }
        // Each start finds the damage again until the quorum has heard of it.
        let state = self.node(node);
        let expected = state.has_flipped_bit || state.may_have_damage_mark;
        if self.damage_marks.insert((node, id)) && !expected {
            let what = format!("recovery of node {node} claims damage: {why}");
            self.report_violation(Some(id), what);
        }
    }

    pub(crate) fn image_arrives(&mut self, node: NodeId, index: usize) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        if index <= process.image {
            return;
        }
        process.image = index;
        let new = Arc::clone(&self.quorum.images[index]);
        if let Some(process) = self.process(node)
            && let (Some(mine), Some(now)) = (process.epoch, new.broker(node))
            && now.epoch > mine
        {
            // Another process has registered in this one's place.
            note!(self, None, "node {node} was registered by another life");
            self.kill(node);
            return self.start_later(node);
        }
        self.update_controller_contact(node);
        self.update_controller_image(node, &new);
        self.change_hosting(node, |hosting, now, out| hosting.on_image(new, now, out));
        self.report_progress(node);
        self.update_coordinator_image(node);
    }

    /// Passes the newest image and the process's registration to the replica loop, unless that is blocked.
    pub(crate) fn replica_loop_catches_up(&mut self, node: NodeId) {
        let Some(process) = self.process(node) else {
            return;
        };
        let image = Arc::clone(&self.quorum.images[process.image]);
        let registered = process.epoch;
        self.change_hosting(node, |hosting, now, out| {
            hosting.on_image(image, now, out);
            if let Some(epoch) = registered {
                hosting.on_registered(epoch, now, out);
            }
        });
    }

    /// Lets the replica loop's [`Hosting`] decide, and carries out its decisions.
    pub(crate) fn change_hosting(
        &mut self,
        node: NodeId,
        decide: impl FnOnce(&mut Hosting, Duration, &mut Vec<HostingAction>),
    ) {
        let now = self.clock_of(node);
        let found = self.process_mut(node);
        let Some(process) = found.filter(|process| process.blocked.is_none()) else {
            return;
        };
        let mut actions = Vec::new();
        decide(&mut process.hosting, now, &mut actions);
        for action in actions {
            let process_id = self.process_id(node);
            match action {
                HostingAction::Open(logs) => {
                    let wait = self.draw_delay();
                    self.schedule(
                        wait,
                        SimEvent::OpenLogs {
                            node,
                            process_id,
                            logs,
                        },
                    );
                }
                HostingAction::Delete(ids, why) => {
                    self.remove_replicas(node, &ids, why);
                    let wait = self.draw_delay();
                    self.schedule(
                        wait,
                        SimEvent::DeleteLogs {
                            node,
                            process_id,
                            ids,
                        },
                    );
                }
                HostingAction::View(id) => {
                    let hosting = self.process(node).map(|process| &process.hosting);
                    if let Some(view) = hosting.and_then(|known| known.view_of(&id)) {
                        self.update_log_options(node, id, &view);
                        self.step_replica(node, id, Event::View(view));
                    }
                }
                HostingAction::ProducerChanged(id, producer) => {
                    self.step_replica(node, id, Event::ProducerChanged(producer))
                }
                HostingAction::Propose {
                    partition,
                    id,
                    command,
                } => {
                    let purpose = ProposalPurpose::OfflineReplica(partition, id);
                    self.propose(node, purpose, None, *command);
                }
            }
        }
    }

    /// Opens the logs of new replicas. Records durably that the node hosts them before one of them takes a role (R9).
    pub(crate) fn open_logs(&mut self, node: NodeId, logs: Vec<(TopicPartition, TopicName)>) {
        if self.is_blocked(node) {
            // Nobody would take the logs.
            let process_id = self.process_id(node);
            return self.schedule(
                ms(5),
                SimEvent::OpenLogs {
                    node,
                    process_id,
                    logs,
                },
            );
        }
        let each = logs
            .into_iter()
            .map(|(id, name)| (id, self.open_log(node, id, &name)));
        let opened: Vec<_> = each.collect();
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let open = opened.iter().filter(|(_, log)| log.is_ok());
        let result = process.directory_state.note_hosted(open.map(|(id, _)| *id));
        let noted = result.map_err(|error| OpenFailure {
            can_retry: true,
            reason: error.to_string(),
        });
        let mut results = Vec::new();
        for (id, result) in opened {
            let log = noted.clone().and(result);
            let hosted = log.map(|replica| drop(process.replicas.insert(id, replica)));
            results.push((id, hosted));
        }
        if !self.is_dying(node) {
            self.change_hosting(node, |hosting, now, out| {
                hosting.on_opened(results, now, out)
            });
        }
    }

    fn open_log(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        name: &TopicName,
    ) -> Result<HostedReplica, OpenFailure> {
        let failure = |can_retry, reason| OpenFailure { can_retry, reason };
        let found = self.process(node);
        let process = found.ok_or_else(|| failure(true, "the process has ended".to_owned()))?;
        let path = process.directory_state.partition_path(name, &id);
        match self.open(process, node, id, &path) {
            Ok((core, report)) => match report.damaged {
                None => {
                    note!(self, Some(id), "node {node} makes its replica");
                    Ok(HostedReplica::new(core, path))
                }
                // The log is marked as damaged: the next start reports it and hosts the rest.
                Some(why) => {
                    self.record_damage(node, id, &why);
                    Err(failure(false, why))
                }
            },
            Err(error) => {
                note!(
                    self,
                    Some(id),
                    "node {node}: no replica can be made: {error}"
                );
                Err(failure(true, error.to_string()))
            }
        }
    }

    fn remove_replicas(&mut self, node: NodeId, ids: &BTreeSet<TopicPartition>, why: &str) {
        for id in ids {
            let removed = self.process_mut(node).and_then(|process| {
                process.beats.remove(id);
                let replica = process.replicas.remove(id)?;
                let canceller = replica.core.log().ticket_canceller();
                process.ticket_cancellers.insert(*id, Box::new(canceller));
                Some(replica)
            });
            let Some(mut replica) = removed else {
                continue;
            };
            note!(self, Some(*id), "node {node}: replica removed: {why}");
            let mut actions = Vec::new();
            replica.core.abandon(&mut actions);
            for action in actions {
                self.perform_replica_action(node, *id, action);
            }
            if let Some(monitor) = self.partitions.get_mut(id) {
                monitor.replicas.remove(&node);
            }
        }
    }

    pub(crate) fn delete_logs(&mut self, node: NodeId, ids: BTreeSet<TopicPartition>) {
        if self.is_blocked(node) {
            let process_id = self.process_id(node);
            return self.schedule(
                ms(5),
                SimEvent::DeleteLogs {
                    node,
                    process_id,
                    ids,
                },
            );
        }
        let Some(process) = self.process_mut(node) else {
            return;
        };
        for id in &ids {
            if let Some(cancel_tickets) = process.ticket_cancellers.remove(id) {
                cancel_tickets();
            }
        }
        if let Err(error) = process.directory_state.mark_deleted(&ids) {
            note!(
                self,
                None,
                "node {node}: a replica's directory stays: {error}"
            );
        }
        if !self.is_dying(node) {
            let deleted: Vec<_> = ids.into_iter().collect();
            self.change_hosting(node, |hosting, now, out| {
                hosting.on_deleted(&deleted, now, out)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_log::FileWork;

    use super::*;
    use crate::trace::TraceMode;

    /// Runs a cluster without faults until a save is due, and returns that save instead of running it.
    fn next_save(world: &mut World) -> (NodeId, FileWork<NodeDisk>) {
        loop {
            let (at, event) = world.events.pop(ms(60_000)).expect("a log saves its index");
            world.now = at;
            match event {
                SimEvent::RunFileWork { node, work, .. } if matches!(work, FileWork::Save(_)) => {
                    return (node, work);
                }
                event => world.handle(event),
            }
        }
    }

    /// The save could otherwise write into the directory of a new replica of the same partition.
    #[test]
    fn the_deletion_of_a_log_cancels_its_pending_saves() {
        let mut world = World::new(0, TraceMode::HashOnly);
        world.start_cluster();
        let (node, save) = next_save(&mut world);

        let ids = world.replicas_on(node).into_iter().collect();
        world.remove_replicas(node, &ids, "a test");
        world.delete_logs(node, ids);

        // The directory is gone, so any attempt to write fails.
        save.run().unwrap();
    }
}
