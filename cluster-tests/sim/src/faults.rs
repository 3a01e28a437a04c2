//! Injects faults.
//!
//! Each run has only a few kinds of faults, drawn from its seed, so that frequent faults do not mask a rare combination
//! (swarm testing).

mod blocked;
mod disk;
mod duplicates;
mod wrong_clock;

use std::time::Duration;

use quorate_metadata::Command;
use quorate_replication::StreamId;
use quorate_types::{NodeId, TopicPartition};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::events::SimEvent;
use super::plan::Fault;
use super::trace::note;
use super::world::World;
use crate::cluster::quorum::Delivery;
use crate::environment::clock::{ms, us};
use crate::environment::network::{BlockRule, Traffic};

impl World {
    pub(super) fn inject_fault(&mut self) {
        if let Some(fault) = self.plan.faults.choose(&mut self.rng).copied() {
            self.counts.faults += 1;
            self.inject(fault);
        }
    }

    fn draw_partition(&mut self) -> Option<TopicPartition> {
        let ids: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        ids.choose(&mut self.rng).copied()
    }

    fn draw_node(&mut self) -> NodeId {
        // Prefer leaders, because their faults are the most likely to break something.
        let id = self.draw_partition();
        let registration = id.and_then(|partition| self.quorum.latest().partition(&partition));
        match registration.and_then(|registration| registration.leader) {
            Some(leader) if self.rng.random_bool(0.4) => leader,
            _ => NodeId::new(self.rng.random_range(1..=self.plan.nodes)),
        }
    }

    /// The partitions that are assigned to a node.
    pub(super) fn replicas_on(&self, node: NodeId) -> Vec<TopicPartition> {
        let partitions = self.quorum.latest().partitions().iter();
        let assigned = partitions.filter(|(_, registration)| registration.has_replica(node));
        assigned.map(|(id, _)| *id).collect()
    }

    /// Whether a partition has two replicas or more, and all are running, registered and in the ISR.
    fn are_all_replicas_in_sync(&self, id: TopicPartition) -> bool {
        let Some(registration) = self.quorum.latest().partition(&id) else {
            return false;
        };

        let isr_size = registration.isr.len();
        let is_healthy = |node: &NodeId| {
            let process = self.process(*node);
            process.is_some_and(|process| process.epoch.is_some())
                && !self.node(*node).has_failed_sync
        };
        isr_size > 1
            && isr_size == registration.replicas.len()
            && registration.isr.iter().all(is_healthy)
    }

    /// Whether each partition of a node has another member of the ISR that runs and is not damaged.
    pub(super) fn has_redundant_replicas(&self, node: NodeId) -> bool {
        self.replicas_on(node).iter().all(|id| {
            let registration = self.quorum.latest().partition(id);
            let isr = registration.map_or(&[][..], |registration| &registration.isr);
            let mut others = isr.iter().filter(|other| **other != node);
            let is_intact = |other: &NodeId| {
                let process = self.process(*other);
                process.is_some_and(|process| process.epoch.is_some())
                    && !self.node(*other).has_flipped_bit
                    && self.node(*other).unreadable_log.is_none()
                    && !self.damage_marks.contains(&(*other, *id))
            };
            others.any(is_intact)
        })
    }

    fn draw_stream(&mut self) -> Option<StreamId> {
        let streams: Vec<StreamId> = self.streams.open.keys().copied().collect();
        streams.choose(&mut self.rng).copied()
    }

    fn inject(&mut self, fault: Fault) {
        let node = self.draw_node();
        let until = self.now + us(self.rng.random_range(3_000..200_000));
        match fault {
            Fault::Kill => {
                self.kill(node);
                self.start_later(node);
            }
            Fault::KillDuringWrite => self.kill_during_write(node),
            Fault::KillAll => {
                for node in self.node_ids() {
                    self.kill(node);
                    self.start_later(node);
                }
            }
            Fault::PowerLoss => self.schedule_power_loss(node),
            Fault::PowerLossEverywhere => self.cut_power_everywhere(),
            Fault::Pause => self.pause(node, until - self.now),
            Fault::BlockReplicaLoop => self.block_some_replica_loops_for(node, until - self.now),
            Fault::Shutdown => self.begin_shutdown(node),
            Fault::BreakStream => {
                if let Some(stream) = self.draw_stream() {
                    self.break_stream(stream);
                }
            }
            Fault::FlapStreams => self.flap_streams(node, until),
            Fault::ResetSession => self.reset_session(node),
            Fault::ElectPreferred => {
                let partitions = self.partitions.keys().copied().collect();
                let command = Command::ElectPreferredLeaders { partitions };
                self.propose_as_operator(command, Delivery::Prompt);
            }
            Fault::Disconnect => self.disconnect(node, until),
            Fault::FenceLiveBroker => self.fence_live_broker(node),
            Fault::NewTerm => self.elect(),
            Fault::QuorumUnavailable => {
                note!(self, None, "the quorum is unavailable");
                self.quorum.available_at = until;
            }
            Fault::StallDisk => self.stall_disk(node, until),
            Fault::FailSync => self.fail_sync(node),
            Fault::FillDisk => {
                note!(self, None, "node {node}: its disk is full");
                self.node(node).disk.set_full(true);
                self.schedule(until - self.now, SimEvent::FreeDiskSpace { node });
            }
            Fault::CongestStream => {
                if let Some(stream) = self.draw_stream() {
                    self.streams.congested.insert(stream);
                    self.schedule(until - self.now, SimEvent::StreamWritable { stream });
                }
            }
            Fault::FlipBit => self.flip_bit(node),
            Fault::FailReads => self.restart_with_unreadable_log(node),
            Fault::WipeDisk => self.replace_disk(node),
            Fault::RestoreBackup => self.back_up_or_restore(node),
            Fault::JumpWallClock if self.wrong_clock.is_some() => self.disturb_wrong_clock(),
            Fault::JumpWallClock => {
                let jump_ms = self.rng.random_range(-100_000..100_000);
                note!(
                    self,
                    None,
                    "node {node}: its wall clock jumps by {jump_ms} ms"
                );
                self.node_mut(node).clock.wall_error_ms += jump_ms;
            }
            Fault::Silence => self.silence(node),
            Fault::DeleteRecords => self.delete_before(node),
        }
    }

    pub(crate) fn stall_disk(&mut self, node: NodeId, until: Duration) {
        note!(self, None, "node {node}: its disk stalls");
        let state = self.node_mut(node);
        state.stalled_until = state.stalled_until.max(until);
    }

    /// Cuts a node's power. If a topic acknowledges from the page cache, this first stalls the disk for a few
    /// milliseconds, so that the node loses acknowledged records.
    fn schedule_power_loss(&mut self, node: NodeId) {
        let relies_on_page_cache = self.partitions.values().any(|monitor| monitor.page_cache);
        if !relies_on_page_cache {
            return self.cut_power(node);
        }

        // The stalled disk keeps records in the page cache, where they can be lost.
        let delay = ms(self.rng.random_range(2..40));
        self.stall_disk(node, self.now + delay);
        self.hold_streams_of(node);

        // Without new batches, the lost records stay at the end of the log.
        let quiet_from = self.now + delay * 2 / 3;
        self.clients.quiet = quiet_from..quiet_from + ms(150);
        self.schedule(delay, SimEvent::CutPower { node });
    }

    /// Whether a node may lose its page cache. If another replica is missing too, the two together may lose
    /// acknowledged records.
    fn can_lose_page_cache(&self, node: NodeId) -> bool {
        self.replicas_on(node).iter().all(|id| {
            let monitor = self.partitions.get(id);
            monitor.is_none_or(|monitor| !monitor.page_cache) || self.are_all_replicas_in_sync(*id)
        })
    }

    fn fail_sync(&mut self, node: NodeId) {
        if self.process(node).is_some() && self.can_lose_page_cache(node) {
            note!(self, None, "node {node}: its syncs fail");
            let state = self.node_mut(node);
            state.has_failed_sync = true;
            state.may_have_damage_mark = true;
            state.disk.fail_syncs(1);
            for id in self.replicas_on(node) {
                if let Some(monitor) = self.partitions.get_mut(&id) {
                    monitor.damaged = true;
                }
            }
        }
    }

    pub(super) fn cut_power(&mut self, node: NodeId) {
        if self.is_converging {
            return;
        }
        // Recovery cannot tell a flipped bit from a write that the power loss tore (R9).
        if self.can_lose_page_cache(node) && !self.node(node).has_flipped_bit {
            self.lose_power(node);
            self.start_later(node);
        } else {
            self.release_streams_of(node);
        }
    }

    /// Cuts the power of all nodes, unless acknowledged records may be in page caches only.
    pub(super) fn cut_power_everywhere(&mut self) {
        let relies_on_page_cache = self.partitions.values().any(|monitor| monitor.page_cache);
        let has_flipped_bit = self.nodes.values().any(|node| node.has_flipped_bit);
        if relies_on_page_cache || has_flipped_bit || self.is_converging {
            return;
        }
        for node in self.node_ids() {
            self.lose_power(node);
            self.start_later(node);
        }
    }

    /// Blocks traffic between a node and one other or all others, in one direction or both.
    pub(super) fn disconnect(&mut self, node: NodeId, until: Duration) {
        let mut others = self.node_ids();
        others.retain(|other| *other != node);
        let Some(chosen) = others.choose(&mut self.rng).copied() else {
            return;
        };

        let other = self.rng.random_bool(0.6).then_some(chosen);
        let traffic = match self.rng.random_range(0..4) {
            0 => None,
            1 => Some(Traffic::Control),
            _ => Some(Traffic::Replication),
        };
        // Half of the time, both directions are blocked.
        let direction: usize = self.rng.random_range(0..4);
        let blocks_outgoing = direction != 3;
        let blocks_incoming = direction != 2;
        note!(
            self,
            None,
            "node {node} is cut off from {other:?} for {traffic:?}: out {blocks_outgoing}, in {blocks_incoming}"
        );

        if blocks_outgoing {
            self.network.add(BlockRule {
                from: Some(node),
                to: other,
                traffic,
                until,
            });
        }

        if blocks_incoming {
            self.network.add(BlockRule {
                from: other,
                to: Some(node),
                traffic,
                until,
            });
        }

        // Blocked connections either break or deliver late.
        if traffic != Some(Traffic::Control) && self.rng.random_bool(0.6) {
            self.break_streams_between(node, other);
        }
    }

    /// Breaks a node's streams, and then each new one within a few milliseconds.
    fn flap_streams(&mut self, node: NodeId, until: Duration) {
        note!(self, None, "node {node}: its streams keep breaking");
        self.streams.flapping_until.insert(node, until);
        self.break_streams_between(node, None);
    }

    pub(super) fn break_streams_between(&mut self, node: NodeId, other: Option<NodeId>) {
        let matches =
            |end: NodeId, peer: NodeId| end == node && other.is_none_or(|other| other == peer);
        let streams = self.streams_where(|state| {
            matches(state.leader, state.follower) || matches(state.follower, state.leader)
        });
        for stream in streams {
            self.break_stream(stream);
        }
    }
}
