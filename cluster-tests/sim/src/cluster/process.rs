//! Starting, pausing and ending processes: by a kill, a power loss or a clean stop.

use std::time::Duration;

use quorate_types::NodeId;
use rand::RngExt;

use crate::cluster::node::Process;
use crate::cluster::shell::SimShell;
use crate::environment::clock::ms;
use crate::events::{LoopId, SimEvent};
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
        self.install(node);
        // The data directory has the format of the last image that the node has applied.
        let last_image = self.node(node).last_image.max(self.quorum.first_image);
        let last_image = self.quorum.images[last_image].clone();
        if self.refuses_level(node, &last_image) || !self.recover(node) {
            return self.start_later(node);
        }
        self.counts.starts += 1;

        let process_id = self.process_id(node);
        let index = self.process(node).map_or(0, |process| process.image);
        self.deliver_image(node, index);
        self.schedule_missed_images(node);

        let delay = self.draw_delay();
        self.schedule(delay, SimEvent::Register { node, process_id });
        self.schedule_heartbeat(node);
        self.schedule_pulses(node);
        self.start_coordinator(node);
        self.update_link_tasks(node);
        if self.is_permanently_blocked(node) {
            self.block_any_replica_loop(node);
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

    /// Lets a new process catch up with the quorum, up to 20 entries at a time.
    fn schedule_missed_images(&mut self, node: NodeId) {
        let process_id = self.process_id(node);
        let latest = self.quorum.index();
        let mut index = self.process(node).map_or(0, |process| process.image);
        let mut lag = Duration::ZERO;
        while index < latest {
            index = (index + self.rng.random_range(1..=20)).min(latest);
            lag += self.draw_delay();
            self.schedule(
                lag,
                SimEvent::ImageArrives {
                    node,
                    process_id,
                    index,
                },
            );
        }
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
        if let Some(queue) = &mut self.queue {
            queue.end_process(node, self.now);
        }
        if let Some(link) = &mut self.link {
            link.processes.remove(&node);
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
            let had_unclean_election = image.partition(id).is_some_and(|registration| {
                registration.has_replica(node) && registration.unclean_epoch.is_some()
            });
            let replica = monitor.replicas.get(&node);
            monitor.damaged |= had_unclean_election
                && replica.is_none_or(|replica| replica.flushed < replica.log_end);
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
        if !process.is_paused {
            process.is_paused = true;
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
        process.is_paused = false;
        let stash = std::mem::take(&mut process.stash);
        note!(self, None, "node {node} continues");
        for event in stash {
            self.handle(event);
        }
        for loop_id in self.loops_of(node) {
            self.run_turn(loop_id);
        }
    }

    /// Closes every log, and marks the stop as clean if none failed.
    pub(crate) fn stop_cleanly(&mut self, node: NodeId) {
        note!(self, None, "node {node} stops cleanly");
        let loops = self.loops_of(node);
        for loop_id in &loops {
            self.stop_replica_loop(*loop_id);
        }
        self.finish_flushes(node);
        let Some(mut process) = self.end_process(node) else {
            return;
        };

        let mut is_clean = true;
        let mut has_disk_jobs = false;
        for (loop_id, replica_loop) in loops.into_iter().zip(&mut process.replica_loops) {
            let host = replica_loop.host.take();
            let shell = &mut SimShell {
                world: self,
                loop_id,
            };
            is_clean &= host.is_some_and(|host| host.close(shell, &process.disk, || {}));
            has_disk_jobs |= !replica_loop.disk_jobs.is_empty();
        }
        if is_clean && has_disk_jobs {
            let why = format!("R9 node {node} calls its stop clean while a disk job is running");
            self.report_violation(None, why);
        }

        if is_clean
            && let Some(epoch) = process.epoch
            && process.disk.close().is_ok()
            && let Err(error) = process.directory_state.mark_clean_shutdown(epoch)
        {
            note!(self, None, "node {node}: no clean mark: {error}");
        }
        self.start_later(node);
    }

    /// Runs the last turn of a replica loop, and completes its disk jobs at once.
    fn stop_replica_loop(&mut self, loop_id: LoopId) {
        // The request to stop is the last input of its turn.
        self.handle_mail(loop_id);
        self.call_host(loop_id, |host, _| host.begin_stop());
        let Some(replica_loop) = self.replica_loop(loop_id) else {
            return;
        };
        replica_loop.is_in_turn = true;

        for number in Vec::from_iter(replica_loop.disk_jobs.keys().copied()) {
            self.report_disk_job(loop_id, number);
        }
        self.handle_mail(loop_id);
        self.call_host(loop_id, |host, shell| host.end_turn(shell));
        self.submit_flushes(loop_id);
    }

    /// Completes the flushes of a node whose loops have stopped, and passes their results to the hosts.
    fn finish_flushes(&mut self, node: NodeId) {
        let flushes = self.process(node).map(|it| it.flushes.keys().copied());
        for number in Vec::from_iter(flushes.into_iter().flatten()) {
            self.report_flush(node, number);
        }
        for loop_id in self.loops_of(node) {
            self.handle_mail(loop_id);
        }
    }
}
