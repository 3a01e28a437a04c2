//! Stepping a replica: feed it an event, perform the actions that it decides on, let the checkers look.

use std::time::Duration;

use quorate_metadata::TransactionChange;
use quorate_replication::{
    Action, ConfirmedImage, Context, Event, Hosting, ProposalId, ProposalResult, Status,
    ToFollower, ToLeader,
};
use quorate_types::{NodeId, TopicPartition};
use rand::Rng;

use crate::cluster::hosted_replica::{DiskStep, FlushState, HostedReplica};
use crate::environment::clock::{ms, us};
use crate::environment::disk::NodeDisk;
use crate::environment::network::NodeStreams;
use crate::events::SimEvent;
use crate::trace::note;
use crate::world::World;

/// Interval of a replica loop's ticks, as in the broker.
const TICK: Duration = ms(10);

impl World {
    pub(crate) fn replica_mut(
        &mut self,
        node: NodeId,
        id: TopicPartition,
    ) -> Option<&mut HostedReplica> {
        self.process_mut(node)?.replicas.get_mut(&id)
    }

    /// The partitions that the node's process has a replica of.
    pub(crate) fn hosted_partitions(&self, node: NodeId) -> Vec<TopicPartition> {
        let process = self.process(node);
        process.map_or_else(Vec::new, |running| {
            running.replicas.keys().copied().collect()
        })
    }

    /// Ticks every replica of a node; returns whether any of them decided on an action.
    pub(crate) fn tick(&mut self, node: NodeId) -> bool {
        let actions_taken = self.actions_taken;
        let Some(process) = self.process(node).filter(|p| p.blocked.is_none()) else {
            return false;
        };
        let now = self.clock_of(node);
        let is_due = |replica: &HostedReplica| {
            let deadline = replica.core.next_deadline();
            replica.disk_step.is_none() && deadline.is_some_and(|at| at <= now)
        };
        let replicas = process.replicas.iter();
        let ready = replicas.filter(|(_, replica)| is_due(replica));
        let mut due: Vec<TopicPartition> = ready.map(|(id, _)| *id).collect();
        due.extend(self.send_beats(node, now));
        for id in due {
            self.run_replica(node, id, Some(Event::Tick));
            self.run_replica(node, id, None);
        }
        self.change_hosting(node, Hosting::tick);
        self.tick_within(node, TICK);
        self.actions_taken != actions_taken
    }

    /// Schedules the next tick in `wait`, in place of the one that was scheduled.
    pub(crate) fn tick_within(&mut self, node: NodeId, wait: Duration) {
        let at = self.now + wait;
        let Some(process) = self.process_mut(node) else {
            return;
        };
        process.tick_number += 1;
        process.next_tick = at;
        let (process_id, number) = (process.process_id, process.tick_number);
        self.schedule(
            wait,
            SimEvent::Tick {
                node,
                process_id,
                number,
            },
        );
    }

    /// Feeds one event to a replica. The replica settles at once or, like a broker's with more mail in its
    /// queue, up to 2 ms later and perhaps after more events.
    pub(crate) fn step_replica(&mut self, node: NodeId, id: TopicPartition, event: Event) {
        if self.replica_mut(node, id).is_none() {
            return;
        }
        self.run_replica(node, id, Some(event));
        if self.plan.late_turn_end_rate > 0.0 && self.rng.random_bool(self.plan.late_turn_end_rate)
        {
            let process_id = self.process_id(node);
            let wait = us(self.rng.random_range(0..2_000));
            self.schedule(
                wait,
                SimEvent::EndTurn {
                    node,
                    process_id,
                    id,
                },
            );
        } else {
            self.run_replica(node, id, None);
        }
    }

    /// Lets a replica take an event, or settle if there is none. Performs its actions, then runs the
    /// checkers.
    pub(crate) fn run_replica(&mut self, node: NodeId, id: TopicPartition, next: Option<Event>) {
        let now = self.now;
        let cluster_time = self.cluster_time(node);
        let mut out = std::mem::take(&mut self.actions);
        let Some(state) = self.nodes.get_mut(&node) else {
            return;
        };
        let clock = state.clock;
        let Some(process) = &mut state.process else {
            return;
        };
        if let Some(blocked) = &mut process.blocked {
            return blocked.push(id, next);
        }
        let Some(replica) = process.replicas.get_mut(&id) else {
            return;
        };
        let (pulses, controller) = (&process.pulses, process.known_election.leader);
        let streams = NodeStreams {
            all: &self.streams,
            is_link_cut: &|other| {
                controller.is_some_and(|id| pulses.is_link_cut(other, id, clock.now(now)))
            },
            beats: &process.beats,
        };
        let changes = self.setting_changes.as_ref();
        let is_confirmed_at_once = process.image == self.quorum.index()
            && changes.is_none_or(|changes| !changes.waits_for_heartbeats);
        let confirmed_image = ConfirmedImage {
            image: &self.quorum.images[process.image],
            as_of: if is_confirmed_at_once {
                clock.now(now)
            } else {
                process.controller_contact
            },
        };
        let cx = Context {
            now: clock.now(now),
            wall: clock.wall(now),
            controller_contact: process.controller_contact,
            cluster_time,
            streams: &streams,
            transactions: process.hosting.image().transactions(),
            confirmed_image: Some(confirmed_image),
        };
        if let Some(step) = &mut replica.disk_step {
            return step.keep(next);
        }
        let due = match next {
            Some(event) if replica.core.waits_for_disk(cx.now, &event) => {
                replica.disk_step = Some(DiskStep::new(event, cx.now));
                return self.schedule_disk_step(node, id);
            }
            other => other,
        };
        let takes = due.is_some();
        state.disk.take_syncs();
        match due {
            Some(event) => replica.core.handle(&cx, event, &mut out),
            None => {
                replica.core.settle(&cx, &mut out);
                process.beats.update(&mut replica.core);
            }
        }
        let synced = state.disk.take_syncs() > 0;
        // The replica may need an earlier tick, for example to send its followers a high watermark.
        let next = replica.core.next_deadline();
        let sooner = !takes && next.is_some_and(|at| clock.until(now, at) + ms(1) < TICK);
        if sooner && process.next_tick > now + ms(1) {
            self.tick_within(node, ms(1));
        }
        if synced {
            self.report_violation(
                Some(id),
                "S1 the replica loop has waited for the disk".to_owned(),
            );
        }
        self.actions_taken += out.len() as u64;
        for action in out.drain(..) {
            self.perform_replica_action(node, id, action);
        }
        self.actions = out;
        self.observe_replica(id, node);
    }

    pub(crate) fn perform_replica_action(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        action: Action<NodeDisk>,
    ) {
        if self.is_dying(node) {
            return;
        }
        match action {
            Action::ToFollower { stream, message } => {
                self.send_to_follower(node, stream, ToFollower::Replica(message))
            }
            Action::ToLeader { leader, message } => {
                self.send_to_leader(node, leader, ToLeader::Replica(message))
            }
            Action::Propose {
                id: number,
                command,
            } => self.propose_for_replica(node, id, number, command),
            Action::Answer {
                id: request,
                result,
            } => self.replica_answered(node, id, request, result),
            Action::Flush(ticket) => {
                let stalled = self.node(node).stalled_until.saturating_sub(self.now);
                let wait = stalled + self.draw_delay();
                let process_id = self.process_id(node);
                if let Some(replica) = self.replica_mut(node, id) {
                    replica.flushes += 1;
                    replica.flush = Some(FlushState::ToRun(ticket));
                    let flush = replica.flushes;
                    let runs = SimEvent::RunFlush {
                        node,
                        process_id,
                        id,
                        flush,
                    };
                    self.schedule(wait, runs);
                }
            }
            Action::FileWork(work) => {
                let (process_id, wait) = (self.process_id(node), self.draw_delay());
                self.schedule(
                    wait,
                    SimEvent::RunFileWork {
                        node,
                        process_id,
                        work,
                    },
                );
            }
            Action::Compact(ticket) => {
                let process_id = self.process_id(node);
                let wait = self.draw_delay() + self.queue_compaction(node, id);
                let run = SimEvent::RunCompaction {
                    node,
                    process_id,
                    id,
                    ticket,
                };
                self.schedule(wait, run);
            }
            Action::Repair { ticket, sources } => {
                let (process_id, wait) = (self.process_id(node), self.draw_delay());
                let run = SimEvent::RunRepair {
                    node,
                    process_id,
                    id,
                    ticket,
                    sources,
                };
                self.schedule(wait, run);
            }
            Action::Read(ticket) => {
                let (process_id, wait) = (self.process_id(node), self.draw_delay());
                self.schedule(
                    wait,
                    SimEvent::RunRead {
                        node,
                        process_id,
                        id,
                        ticket,
                    },
                );
            }
            Action::WatchProducer(producer) => {
                if let Some(process) = self.process_mut(node) {
                    process.hosting.watch(id, producer);
                }
            }
            Action::AbortTransaction(key) => {
                self.propose_change(node, None, TransactionChange::Abort(key))
            }
            Action::PublishHistory => self.note_status(node, id),
        }
    }

    fn note_status(&mut self, node: NodeId, id: TopicPartition) {
        let Some(replica) = self.replica_mut(node, id) else {
            return;
        };
        let status = replica.core.status();
        note!(self, Some(id), "node {node}: {status:?}");
        if status == Status::Damaged {
            self.counts.damaged += 1;
            self.damage_marks.insert((node, id));
            let state = self.node(node);
            if !state.has_failed_sync && !state.has_flipped_bit {
                let what = format!("node {node} is damaged on a disk that never failed");
                self.report_violation(Some(id), what);
            }
        }
    }

    pub(crate) fn complete_flush(&mut self, node: NodeId, id: TopicPartition, flush: u64) {
        let Some(replica) = self.replica_mut(node, id).filter(|s| s.flushes == flush) else {
            return;
        };
        if let Some(FlushState::Ended(done)) = replica.flush.take() {
            self.step_replica(node, id, Event::Flushed(done));
        }
    }

    pub(crate) fn replica_proposal_done(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        number: ProposalId,
        result: ProposalResult,
    ) {
        note!(
            self,
            Some(id),
            "node {node}: proposal {} {result:?}",
            number.0
        );
        self.step_replica(node, id, Event::ProposalEnded { id: number, result });
    }
}
