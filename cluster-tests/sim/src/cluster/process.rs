//! Starting, pausing and ending processes: by a kill, a power loss or a clean stop.

use std::time::Duration;

use quorate_types::NodeId;
use rand::Rng;

use crate::cluster::hosted_replica::FlushState;
use crate::cluster::node::Process;
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::trace::note;
use crate::world::World;

impl World {
    pub(crate) fn start_later(&mut self, node: NodeId) {
        let wait = ms(self.rng.random_range(1..60));
        self.schedule(wait, SimEvent::Start { node });
    }

    /// Starts a node's process: recovery, then registration.
    pub(crate) fn start(&mut self, node: NodeId) {
        if self.process(node).is_some() || self.node(node).is_lost {
            return;
        }
        if !self.recover(node) {
            return self.start_later(node);
        }
        self.counts.starts += 1;
        for id in self.hosted_partitions(node) {
            self.observe_replica(id, node);
        }
        let process_id = self.process_id(node);
        let image = self.process(node).map_or(0, |process| process.image);
        self.replica_loop_catches_up(node);
        let (latest, mut at) = (self.quorum.index(), image);
        let mut lag = Duration::ZERO;
        while at < latest {
            at = (at + self.rng.random_range(1..=20)).min(latest);
            lag += self.draw_delay();
            let index = at;
            self.schedule(
                lag,
                SimEvent::ImageArrives {
                    node,
                    process_id,
                    index,
                },
            );
        }
        let delay = self.draw_delay();
        self.schedule(delay, SimEvent::Register { node, process_id });
        self.schedule_heartbeat(node);
        self.schedule_pulses(node);
        self.start_coordinator(node);
        self.tick_within(node, Duration::ZERO);
        if self.is_permanently_blocked(node) {
            self.block_replica_loop(node);
        }
        // Leader restore is off: a new process never leads in the term of the old one.
        let mut election = self.quorum.election;
        election.leader.take_if(|leader| *leader == node);
        let delay = self.draw_delay();
        self.schedule(
            delay,
            SimEvent::ElectionLearned {
                node,
                process_id,
                election,
            },
        );
    }

    /// Ends a process; its files keep what the page cache has.
    pub(crate) fn end_process(&mut self, node: NodeId) -> Option<Process> {
        let process = self.node_mut(node).process.take()?;
        self.node(node).disk.forget_bit_rot();
        self.node_mut(node).last_image = process.image;
        if self.recoveries.is_some() && process.epoch.is_some() {
            self.keep_stopped_replicas(node);
        }
        for id in process.replicas.keys() {
            if let Some(monitor) = self.partitions.get_mut(id) {
                monitor.replicas.remove(&node);
            }
        }
        if let Some(remote) = &mut self.remote {
            remote.end_tasks_of(node);
        }
        self.break_all_of(node);
        self.fail_requests_of(node);
        self.end_session(node, &process);
        if self.quorum.election.leader == Some(node) {
            self.schedule_election();
        }
        Some(process)
    }

    pub(crate) fn kill(&mut self, node: NodeId) {
        if self.end_process(node).is_some() {
            note!(self, None, "node {node} is killed");
        }
    }

    pub(crate) fn lose_power(&mut self, node: NodeId) {
        self.node_mut(node).is_powered_off = true;
        // A leader passed over by an unclean election may have acknowledged batches since, or before its
        // process ended. Nobody can tell which of them it loses with its page cache.
        let image = self.quorum.latest();
        for (id, monitor) in &mut self.partitions {
            let unclean = image.partition(id).is_some_and(|registration| {
                registration.has_replica(node) && registration.unclean_epoch.is_some()
            });
            let replica = monitor.replicas.get(&node);
            monitor.damaged |= unclean && replica.is_none_or(|held| held.flushed < held.log_end);
        }
        drop(self.end_process(node));
        let disk = self.node(node).disk.clone();
        disk.lose_power(&mut self.rng);
        self.node_mut(node).boots += 1;
        note!(self, None, "node {node} loses power");
    }

    pub(crate) fn pause(&mut self, node: NodeId, time: Duration) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        if !process.paused {
            process.paused = true;
            let process_id = process.process_id;
            note!(self, None, "node {node} is paused");
            self.schedule(
                time,
                SimEvent::Resume {
                    node,
                    process_id,
                    pause: time,
                },
            );
            if self.quorum.election.leader == Some(node) {
                self.schedule_election();
            }
        }
    }

    /// Resumes a paused process, which then handles the deferred events in their order.
    pub(crate) fn resume(&mut self, node: NodeId) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        process.paused = false;
        let stash = std::mem::take(&mut process.stash);
        note!(self, None, "node {node} continues");
        for event in stash {
            self.handle(event);
        }
    }

    /// Closes every log, and marks the stop as clean if none failed.
    pub(crate) fn stop_cleanly(&mut self, node: NodeId) {
        let registered = self.process(node).and_then(|process| process.epoch);
        note!(self, None, "node {node} stops cleanly");
        let Some(process) = self.end_process(node) else {
            return;
        };
        let mut closed = true;
        for (id, replica) in process.replicas {
            let mut log = replica.core.into_log();
            let flushed = replica.flush.map_or(Ok(()), |under_way| {
                log.complete_flush(match under_way {
                    FlushState::ToRun(ticket) => ticket.run(),
                    FlushState::Ended(done) => done,
                })
            });
            if let Err(error) = flushed.and_then(|()| log.close()) {
                note!(self, Some(id), "node {node}: not closed: {error}");
                closed = false;
            }
        }
        if let (true, Some(epoch)) = (closed, registered)
            && process.disk.close().is_ok()
            && let Err(error) = process.directory_state.mark_clean_shutdown(epoch)
        {
            note!(self, None, "node {node}: no clean mark: {error}");
        }
        self.start_later(node);
    }
}
