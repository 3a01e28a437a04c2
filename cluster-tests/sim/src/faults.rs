//! Injecting faults. Each run has only a few kinds, drawn from its seed, so that frequent faults do not
//! drown a rare combination (swarm testing).

mod blocked;
mod disk;
mod duplicates;
mod wrong_clock;

use std::time::Duration;

use quorate_metadata::Command;
use quorate_replication::StreamId;
use quorate_types::{NodeId, TopicPartition};
use rand::Rng;
use rand::seq::IndexedRandom;

use super::events::SimEvent;
use super::plan::Fault;
use super::trace::trace;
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

    fn any_partition(&mut self) -> Option<TopicPartition> {
        let ids: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        ids.choose(&mut self.rng).copied()
    }

    fn any_node(&mut self) -> NodeId {
        // A fault of a leader is the most likely to break something.
        let id = self.any_partition();
        let registration = id.and_then(|partition| self.quorum.latest().partition(&partition));
        match registration.and_then(|known| known.leader) {
            Some(leader) if self.rng.random_bool(0.4) => leader,
            _ => NodeId::new(self.rng.random_range(1..=self.plan.nodes)),
        }
    }

    /// Partitions that are assigned to a node.
    pub(super) fn replicas_on(&self, node: NodeId) -> Vec<TopicPartition> {
        let partitions = self.quorum.latest().partitions().iter();
        let here = partitions.filter(|(_, registration)| registration.has_replica(node));
        here.map(|(id, _)| *id).collect()
    }

    /// Whether a partition has two replicas or more, and all are running, registered and in the ISR.
    fn all_in_sync(&self, id: TopicPartition) -> bool {
        let Some(registration) = self.quorum.latest().partition(&id) else {
            return false;
        };
        let members = registration.isr.len();
        let lives = |node: &NodeId| {
            let process = self.process(*node);
            process.is_some_and(|running| running.epoch.is_some())
                && !self.node(*node).has_failed_sync
        };
        members > 1 && members == registration.replicas.len() && registration.isr.iter().all(lives)
    }

    /// Whether each partition of a node has another member of the ISR that runs and is not damaged.
    pub(super) fn has_redundant_replicas(&self, node: NodeId) -> bool {
        self.replicas_on(node).iter().all(|id| {
            let registration = self.quorum.latest().partition(id);
            let isr = registration.map_or(&[][..], |known| &known.isr);
            let mut others = isr.iter().filter(|other| **other != node);
            let whole = |other: &NodeId| {
                let process = self.process(*other);
                process.is_some_and(|running| running.epoch.is_some())
                    && !self.node(*other).has_flipped_bit
                    && !self.damage_marks.contains(&(*other, *id))
            };
            others.any(whole)
        })
    }

    fn any_stream(&mut self) -> Option<StreamId> {
        let streams: Vec<StreamId> = self.streams.open.keys().copied().collect();
        streams.choose(&mut self.rng).copied()
    }

    fn inject(&mut self, fault: Fault) {
        let node = self.any_node();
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
            Fault::BlockReplicaLoop => self.block_replica_loop_for(node, until - self.now),
            Fault::Shutdown => self.begin_shutdown(node),
            Fault::BreakStream => {
                if let Some(stream) = self.any_stream() {
                    self.break_stream(stream);
                }
            }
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
                trace!(self, None, "the quorum is away");
                self.quorum.available_at = until;
            }
            Fault::StallDisk => self.stall(node, until),
            Fault::FailSync => self.fail_sync(node),
            Fault::FillDisk => {
                trace!(self, None, "node {node}: its disk is full");
                self.node(node).disk.set_full(true);
                self.schedule(until - self.now, SimEvent::FreeDiskSpace { node });
            }
            Fault::CongestStream => {
                if let Some(stream) = self.any_stream() {
                    self.streams.congested.insert(stream);
                    self.schedule(until - self.now, SimEvent::StreamWritable { stream });
                }
            }
            Fault::FlipBit => self.flip_bit(node),
            Fault::WipeDisk => self.replace_disk(node),
            Fault::RestoreBackup => self.back_up_or_restore(node),
            Fault::JumpWallClock if self.wrong_clock.is_some() => self.disturb_wrong_clock(),
            Fault::JumpWallClock => {
                let by = self.rng.random_range(-100_000..100_000);
                trace!(self, None, "node {node}: its wall clock jumps by {by} ms");
                self.node_mut(node).clock.wall_error_ms += by;
            }
            Fault::Silence => self.silence(node),
            Fault::DeleteRecords => self.delete_before(node),
        }
    }

    fn stall(&mut self, node: NodeId, until: Duration) {
        trace!(self, None, "node {node}: its disk stalls");
        let state = self.node_mut(node);
        state.stalled_until = state.stalled_until.max(until);
    }

    /// Cuts a node's power: at once, or after a few milliseconds if a topic acknowledges from the page
    /// cache, so that acknowledged records are lost.
    fn schedule_power_loss(&mut self, node: NodeId) {
        let page_cache = self.partitions.values().any(|monitor| monitor.page_cache);
        if !page_cache {
            return self.cut_power(node);
        }
        // The stalled disk keeps records in the page cache, where they can be lost.
        let soon = ms(self.rng.random_range(2..40));
        self.stall(node, self.now + soon);
        self.hold_streams_of(node);
        // Without new batches, the lost records stay at the end of the log.
        let quiet = self.now + soon * 2 / 3;
        self.clients.quiet = quiet..quiet + ms(150);
        self.schedule(soon, SimEvent::CutPower { node });
    }

    /// Whether a node may lose its page cache. If another replica is missing too, the two together may lose
    /// acknowledged records.
    fn can_lose_page_cache(&self, node: NodeId) -> bool {
        self.replicas_on(node).iter().all(|id| {
            let monitor = self.partitions.get(id);
            monitor.is_none_or(|known| !known.page_cache) || self.all_in_sync(*id)
        })
    }

    fn fail_sync(&mut self, node: NodeId) {
        if self.process(node).is_some() && self.can_lose_page_cache(node) {
            trace!(self, None, "node {node}: its syncs fail");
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
        let page_cache = self.partitions.values().any(|monitor| monitor.page_cache);
        let flipped = self.nodes.values().any(|node| node.has_flipped_bit);
        if page_cache || flipped || self.is_converging {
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
        let (there, back) =
            [(true, true), (true, true), (true, false), (false, true)][self.rng.random_range(0..4)];
        trace!(
            self,
            None,
            "nodes {node} and {other:?} are apart for {traffic:?}: there {there}, back {back}"
        );
        if there {
            self.network.add(BlockRule {
                from: Some(node),
                to: other,
                traffic,
                until,
            });
        }
        if back {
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

    pub(super) fn break_streams_between(&mut self, node: NodeId, other: Option<NodeId>) {
        let meets = |end: NodeId, far: NodeId| end == node && other.is_none_or(|o| o == far);
        let streams = self.streams_where(|state| {
            meets(state.leader, state.follower) || meets(state.follower, state.leader)
        });
        for stream in streams {
            self.break_stream(stream);
        }
    }
}
