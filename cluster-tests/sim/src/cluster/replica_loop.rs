//! Runs the turns of a node's production [`ReplicaHost`](quorate_replication::ReplicaHost), as the broker's thread does.
//!
//! A turn handles all waiting inputs at one instant. It may end up to 2 ms later. Until then, readers see the old state,
//! and further inputs wait for the next turn.

use std::time::Duration;

use quorate_replication::{Event, Input, Replica};
use quorate_types::{NodeId, TopicPartition};
use rand::Rng;

use crate::cluster::loop_state::{Host, PublishedReplica, ReplicaLoop};
use crate::cluster::shell::SimShell;
use crate::environment::clock::us;
use crate::environment::disk::NodeDisk;
use crate::events::{LoopEvent, SimEvent};
use crate::plan::MAX_TURN_TIME;
use crate::world::World;

/// The shortest time between two turns without inputs.
const MIN_SLEEP: Duration = us(20);

impl World {
    pub(crate) fn replica_loop(&mut self, node: NodeId) -> Option<&mut ReplicaLoop> {
        Some(&mut self.process_mut(node)?.replica_loop)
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

    /// Sends an input to a node's replica loop, which handles it at once unless it is busy.
    pub(crate) fn deliver(&mut self, node: NodeId, input: Input<NodeDisk>) {
        let Some(replica_loop) = self.replica_loop(node) else {
            return;
        };
        replica_loop.mailbox.push(input);
        self.run_turn(node);
    }

    pub(crate) fn deliver_event(&mut self, node: NodeId, id: TopicPartition, event: Event) {
        self.deliver(node, Input::Event(id, event));
    }

    pub(crate) fn schedule_for_loop(&mut self, node: NodeId, wait: Duration, event: LoopEvent) {
        let event = SimEvent::ReplicaLoop {
            node,
            process_id: self.process_id(node),
            event,
        };
        self.schedule(wait, event);
    }

    pub(crate) fn handle_loop_event(&mut self, node: NodeId, event: LoopEvent) {
        let actions_taken = self.actions_taken;
        match event {
            LoopEvent::Wake(at) => {
                let replica_loop = self.replica_loop(node);
                let timer = replica_loop.and_then(|it| it.wakes_at.take_if(|due| *due == at));
                if timer.is_some() {
                    self.run_turn(node);
                }
                self.made_progress = self.actions_taken != actions_taken;
            }
            LoopEvent::EndTurn => {
                self.end_turn(node);
                self.made_progress = self.actions_taken != actions_taken;
            }
            LoopEvent::Unblock => self.unblock_replica_loop(node),
            LoopEvent::RunFlush(number) => self.run_flush(node, number),
            LoopEvent::ReportFlush(number) => self.report_flush(node, number),
            LoopEvent::RunDiskJob(number) => self.run_disk_job(node, number),
            LoopEvent::ReportDiskJob(number) => {
                self.report_disk_job(node, number);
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
    pub(super) fn call_host(&mut self, node: NodeId, call: impl FnOnce(&mut Host, &mut SimShell)) {
        let Some(mut host) = self.replica_loop(node).and_then(|it| it.host.take()) else {
            return;
        };

        self.node(node).disk.take_syncs();
        call(&mut host, &mut SimShell { world: self, node });
        if self.node(node).disk.take_syncs() > 0 {
            let why = format!("S1 the replica loop of node {node} has waited for the disk");
            self.report_violation(None, why);
        }

        let replica_loop = self.replica_loop(node);
        replica_loop.expect("an output ends no process").host = Some(host);
    }

    /// Passes the waiting inputs to the host. Returns whether there were any.
    pub(super) fn handle_mail(&mut self, node: NodeId) -> bool {
        let mailbox = self.replica_loop(node).map(|it| &mut it.mailbox);
        let inputs = mailbox.map(std::mem::take).unwrap_or_default();
        if inputs.is_empty() {
            return false;
        }

        self.call_host(node, |host, shell| {
            for input in inputs {
                host.handle(shell, input);
            }
        });
        true
    }

    /// Begins a turn, unless the loop is in one or stands still.
    pub(crate) fn run_turn(&mut self, node: NodeId) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let replica_loop = &mut process.replica_loop;
        if process.is_paused || replica_loop.blocked_since.is_some() || replica_loop.is_in_turn {
            return;
        }
        replica_loop.is_in_turn = true;

        if self.handle_mail(node) && self.rng.random_bool(self.plan.late_turn_end_rate) {
            let wait = self.rng.random_range(Duration::ZERO..MAX_TURN_TIME);
            self.schedule_for_loop(node, wait, LoopEvent::EndTurn);
        } else {
            self.end_turn(node);
        }
    }

    /// Ends the current turn, and sets the timer for the next one.
    pub(crate) fn end_turn(&mut self, node: NodeId) {
        let replica_loop = self.replica_loop(node);
        if !replica_loop.is_some_and(|it| it.is_in_turn && it.blocked_since.is_none()) {
            return;
        }

        let mut deadline = Duration::ZERO;
        self.call_host(node, |host, shell| {
            host.end_turn(shell);
            deadline = host.next_deadline();
        });
        self.check_ticks(node);

        let now = self.now;
        // The conversion rounds down, and the timer must not fire early.
        let sleep = self.node(node).clock.until(now, deadline) + MIN_SLEEP;
        let Some(replica_loop) = self.replica_loop(node) else {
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
            self.schedule_for_loop(node, wait, LoopEvent::Wake(at));
        }
    }
}
