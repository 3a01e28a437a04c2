//! Runs the turns of each production [`ReplicaHost`](quorate_replication::ReplicaHost), as the broker's threads do.
//!
//! A turn handles all waiting inputs at one instant. It may end up to 2 ms later. Until then, readers see the old state,
//! and further inputs wait for the next turn.

use std::sync::Arc;
use std::time::Duration;

use quorate_replication::{Event, Input, Replica};
use quorate_types::{LoopCount, NodeId, TopicPartition};
use rand::RngExt;

use crate::cluster::loop_state::{Host, PublishedReplica, ReplicaLoop};
use crate::cluster::shell::SimShell;
use crate::environment::clock::us;
use crate::environment::disk::NodeDisk;
use crate::events::{LoopEvent, LoopId, SimEvent};
use crate::plan::MAX_TURN_TIME;
use crate::world::World;

/// The shortest time between two turns without inputs.
const MIN_SLEEP: Duration = us(20);

impl World {
    pub(crate) fn replica_loop(&mut self, loop_id: LoopId) -> Option<&mut ReplicaLoop> {
        let process = self.process_mut(loop_id.node)?;
        Some(&mut process.replica_loops[loop_id.lanes.index()])
    }

    /// The replica loops of a node's process. Empty if the node is down.
    pub(crate) fn loops_of(&self, node: NodeId) -> Vec<LoopId> {
        let count = self.process(node).map(|process| process.loop_count);
        let loops = count.into_iter().flat_map(LoopCount::loops);
        loops.map(|lanes| LoopId { node, lanes }).collect()
    }

    /// The replica loop of a node's process that owns a partition.
    pub(super) fn loop_of(&self, node: NodeId, id: TopicPartition) -> Option<LoopId> {
        let lanes = self.process(node)?.loop_count.loop_of(&id);
        Some(LoopId { node, lanes })
    }

    /// A replica's own state, for checkers and faults. `None` while a disk job has it, and during a call of its host.
    pub(crate) fn replica(&self, node: NodeId, id: TopicPartition) -> Option<&Replica<NodeDisk>> {
        self.process(node)?.replica(id)
    }

    /// A replica as the node's readers see it.
    pub(crate) fn published(&self, node: NodeId, id: TopicPartition) -> Option<&PublishedReplica> {
        self.process(node)?.replicas.get(&id)
    }

    pub(crate) fn published_mut(
        &mut self,
        node: NodeId,
        id: TopicPartition,
    ) -> Option<&mut PublishedReplica> {
        self.process_mut(node)?.replicas.get_mut(&id)
    }

    /// The partitions that the node's process has a replica of.
    pub(crate) fn hosted_partitions(&self, node: NodeId) -> Vec<TopicPartition> {
        match self.process(node) {
            Some(process) => process.replicas.keys().copied().collect(),
            None => Vec::new(),
        }
    }

    /// Sends an input to a replica loop, which handles it at once unless it is busy.
    pub(crate) fn deliver(&mut self, loop_id: LoopId, input: Input<NodeDisk>) {
        let Some(replica_loop) = self.replica_loop(loop_id) else {
            return;
        };
        replica_loop.mailbox.push(input);
        self.run_turn(loop_id);
    }

    pub(crate) fn deliver_event(&mut self, node: NodeId, id: TopicPartition, event: Event) {
        if let Some(loop_id) = self.loop_of(node, id) {
            self.deliver(loop_id, Input::Event(id, event));
        }
    }

    /// Sends an image to all loops of a node. If there are several, each may get it later than the others.
    pub(super) fn deliver_image(&mut self, node: NodeId, index: usize) {
        for loop_id in self.loops_of(node) {
            if loop_id.lanes.count().is_one() || self.rng.random_bool(0.7) {
                self.deliver_image_to_loop(loop_id, index);
            } else {
                let lag = self.draw_image_lag(node);
                self.schedule_for_loop(loop_id, lag, LoopEvent::ImageArrives(index));
            }
        }
    }

    fn deliver_image_to_loop(&mut self, loop_id: LoopId, index: usize) {
        let image = Arc::clone(&self.quorum.images[index]);
        self.deliver(loop_id, Input::Image(image));
    }

    pub(crate) fn schedule_for_loop(&mut self, loop_id: LoopId, wait: Duration, event: LoopEvent) {
        let event = SimEvent::ReplicaLoop {
            loop_id,
            process_id: self.process_id(loop_id.node),
            event,
        };
        self.schedule(wait, event);
    }

    pub(crate) fn handle_loop_event(&mut self, loop_id: LoopId, event: LoopEvent) {
        let node = loop_id.node;
        let actions_taken = self.actions_taken;
        match event {
            LoopEvent::Wake(at) => {
                let replica_loop = self.replica_loop(loop_id);
                let timer = replica_loop.and_then(|it| it.wakes_at.take_if(|due| *due == at));
                if timer.is_some() {
                    self.run_turn(loop_id);
                }
                self.made_progress = self.actions_taken != actions_taken;
            }
            LoopEvent::EndTurn => {
                self.end_turn(loop_id);
                self.made_progress = self.actions_taken != actions_taken;
            }
            LoopEvent::Unblock => self.unblock_replica_loop(loop_id),
            LoopEvent::ImageArrives(index) => {
                self.deliver_image_to_loop(loop_id, index);
                self.made_progress = false;
            }
            LoopEvent::RunFlush(number) => self.run_flush(loop_id, number),
            LoopEvent::ReportFlush(number) => self.report_flush(node, number),
            LoopEvent::RunDiskJob(number) => self.run_disk_job(loop_id, number),
            LoopEvent::ReportDiskJob(number) => {
                self.report_disk_job(loop_id, number);
                self.made_progress = false;
            }
            LoopEvent::RunRead(id, ticket) => {
                let done = ticket.run(|_| Box::new(()));
                self.deliver_event(node, id, Event::Read(done));
            }
            LoopEvent::RunCompaction(id, ticket) => self.run_compaction(node, id, ticket),
            LoopEvent::RunRepair(id, ticket, sources) => {
                self.run_repair(node, id, ticket, &sources);
            }
            // A full or failing disk only makes the next start read more.
            LoopEvent::RunFileWork(work) => drop(work.run()),
        }
    }

    /// Calls the host, and checks that the call has not synced a file (S1).
    pub(super) fn call_host(
        &mut self,
        loop_id: LoopId,
        call: impl FnOnce(&mut Host, &mut SimShell),
    ) {
        let Some(mut host) = self.replica_loop(loop_id).and_then(|it| it.host.take()) else {
            return;
        };

        let node = loop_id.node;
        self.node(node).disk.take_syncs();
        call(
            &mut host,
            &mut SimShell {
                world: self,
                loop_id,
            },
        );
        if self.node(node).disk.take_syncs() > 0 {
            let why = format!("S1 a replica loop of node {node} has waited for the disk");
            self.report_violation(None, why);
        }

        let replica_loop = self.replica_loop(loop_id);
        replica_loop.expect("an output ends no process").host = Some(host);
    }

    /// Passes the waiting inputs to the host. Returns whether there were any.
    pub(super) fn handle_mail(&mut self, loop_id: LoopId) -> bool {
        let mailbox = self.replica_loop(loop_id).map(|it| &mut it.mailbox);
        let inputs = mailbox.map(std::mem::take).unwrap_or_default();
        if inputs.is_empty() {
            return false;
        }

        self.call_host(loop_id, |host, shell| {
            for input in inputs {
                host.handle(shell, input);
            }
        });
        true
    }

    /// Begins a turn, unless the loop is in one or stands still.
    pub(crate) fn run_turn(&mut self, loop_id: LoopId) {
        let Some(process) = self.process_mut(loop_id.node) else {
            return;
        };
        let replica_loop = &mut process.replica_loops[loop_id.lanes.index()];
        if process.is_paused || replica_loop.blocked_since.is_some() || replica_loop.is_in_turn {
            return;
        }
        replica_loop.is_in_turn = true;

        if self.handle_mail(loop_id) && self.rng.random_bool(self.plan.late_turn_end_rate) {
            let wait = self.rng.random_range(Duration::ZERO..MAX_TURN_TIME);
            self.schedule_for_loop(loop_id, wait, LoopEvent::EndTurn);
        } else {
            self.end_turn(loop_id);
        }
    }

    /// Ends the current turn, and sets the timer for the next one.
    pub(crate) fn end_turn(&mut self, loop_id: LoopId) {
        let replica_loop = self.replica_loop(loop_id);
        if !replica_loop.is_some_and(|it| it.is_in_turn && it.blocked_since.is_none()) {
            return;
        }

        let mut deadline = Duration::ZERO;
        self.call_host(loop_id, |host, shell| {
            host.end_turn(shell);
            deadline = host.next_deadline();
        });
        self.check_ticks(loop_id);

        let now = self.now;
        // The conversion rounds down, and the timer must not fire early.
        let sleep = self.node(loop_id.node).clock.until(now, deadline) + MIN_SLEEP;
        let Some(replica_loop) = self.replica_loop(loop_id) else {
            return;
        };
        replica_loop.is_in_turn = false;
        let wait = if replica_loop.mailbox.is_empty() {
            sleep
        } else {
            Duration::ZERO
        };

        let at = now + wait;
        if replica_loop.wakes_at.is_none_or(|due| at + MIN_SLEEP < due) {
            replica_loop.wakes_at = Some(at);
            self.schedule_for_loop(loop_id, wait, LoopEvent::Wake(at));
        }
    }
}
