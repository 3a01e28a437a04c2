//! The faults of groups: members crash, pause and lose their connection to a node, coordinators are cut off from the
//! quorum, and an operator resets offsets and deletes groups.

use quorate_group::Leave;
use quorate_metadata::OffsetToCommit;
use quorate_types::{NodeId, Offset, TopicPartition};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::calls::CallBody;
use super::{CallId, GroupEvent};
use crate::environment::clock::us;
use crate::environment::network::{BlockRule, Traffic};
use crate::events::SimEvent;
use crate::trace::note;
use crate::world::World;

impl World {
    pub(super) fn inject_group_fault(&mut self) {
        let nodes = self.plan.nodes;
        let now = self.now;
        if self.is_converging {
            return;
        }
        let Some(groups) = &mut self.groups else {
            return;
        };

        let gap = groups.plan.max_fault_gap.as_micros() as u64;
        let wait = us(groups.rng.random_range(gap / 4..=gap));
        self.schedule(wait, SimEvent::Group(GroupEvent::Fault));
        let Some(groups) = &mut self.groups else {
            return;
        };

        let rng = &mut groups.rng;
        let slot = rng.random_range(0..groups.slots.len());
        // Up to twice the session timeout.
        let session = groups.slots[slot].profile.session_timeout_ms;
        let until = now + us(rng.random_range(10_000..2_000 * u64::from(session)));
        let node = NodeId::new(rng.random_range(1..=nodes));
        let has_operator_faults = groups.plan.has_deletions || groups.plan.short_lived_groups > 0;
        let kinds = if has_operator_faults { 14 } else { 10 };
        let kind = rng.random_range(0..kinds);
        let member = &mut groups.slots[slot];
        let id = member.id().clone();
        let to = member.coordinator;

        match kind {
            0 if member.is_running => {
                note!(self, None, "member {id} is killed");
                self.end_member(slot);
            }
            1..=3 => {
                note!(self, None, "member {id} is paused");
                member.paused_until = member.paused_until.max(until);
            }
            4 | 5 => {
                note!(self, None, "member {id} cannot reach node {node}");
                groups.block_connection(slot, node, until);
            }
            6 | 7 => self.isolate_coordinator(),
            8 => drop(self.reset_offset(slot, to)),
            10.. if groups.plan.short_lived_groups > 0 => self.use_short_lived_group(slot, to),
            10.. => self.stop_and_delete_group(slot),
            _ => {}
        }
    }

    /// Stops all members of a group for a while, and lets an operator delete it then or a little later.
    fn stop_and_delete_group(&mut self, any_slot: usize) {
        let now = self.now;
        let Some(groups) = &mut self.groups else {
            return;
        };

        let group = groups.slots[any_slot].group;
        let wait = us(groups.rng.random_range(0..30_000));
        let tries = groups.rng.random_range(1..8);
        let downtime_us = groups.rng.random_range(20_000..300_000);
        for slot in 0..groups.slots.len() {
            let Some(member) = self.groups.as_ref().map(|groups| &groups.slots[slot]) else {
                return;
            };
            if member.group != group || !member.is_running {
                continue;
            }

            if member.paused_until <= now {
                self.send_leave(slot, Leave::Permanent);
            }

            let Some(groups) = &mut self.groups else {
                return;
            };

            groups.slots[slot].is_running = false;
            let downtime = us(downtime_us + groups.rng.random_range(0..50_000));
            self.schedule(downtime, SimEvent::Group(GroupEvent::StartMember { slot }));
        }

        self.schedule(
            wait,
            SimEvent::Group(GroupEvent::DeleteGroup { group, tries }),
        );
    }

    pub(super) fn delete_group(&mut self, group: usize, tries: u32) {
        let coordinator_in = |world: &Self| {
            let id = &world.groups.as_ref()?.ids[group];
            world.quorum.latest().coordinator(id).coordinator
        };
        let coordinator = coordinator_in(self);
        if self.is_converging {
            return;
        }
        let Some(groups) = &mut self.groups else {
            return;
        };

        let wait = us(groups.rng.random_range(2_000..60_000));
        // A reset of offsets at the same time changes the group, so that it must not be deleted.
        let resets = groups.rng.random_bool(0.5);
        let mut slots = groups.slots.iter();
        let slot = slots.position(|member| member.group == group);
        if let Some((slot, node)) = slot.zip(coordinator) {
            note!(self, None, "an operator deletes group {group}");
            self.call_node(slot, node, CallBody::Delete);
            if resets {
                self.reset_offset(slot, node);
            }
        }

        if tries > 1 {
            self.schedule(
                wait,
                SimEvent::Group(GroupEvent::DeleteGroup {
                    group,
                    tries: tries - 1,
                }),
            );
        }
    }

    /// Cuts a coordinator off from the quorum, but not from its members.
    fn isolate_coordinator(&mut self) {
        let Some(groups) = &mut self.groups else {
            return;
        };

        let until = self.now + us(groups.rng.random_range(200_000..900_000));
        let group = groups.ids.choose(&mut groups.rng);
        let image = self.quorum.latest();
        let Some(node) = group.and_then(|id| image.coordinator(id).coordinator) else {
            return;
        };

        note!(self, None, "the coordinator on node {node} is cut off");
        for (from, to) in [(Some(node), None), (None, Some(node))] {
            self.network.add(BlockRule {
                from,
                to,
                traffic: Some(Traffic::Control),
                until,
            });
        }

        if self.quorum.election.leader == Some(node) {
            self.schedule_election();
        }
    }

    /// Commits an offset for a group that has no members.
    fn use_short_lived_group(&mut self, slot: usize, to: NodeId) {
        let call = self.reset_offset(slot, to);
        if let (Some(groups), Some(id)) = (&mut self.groups, call) {
            let first = groups.plan.groups.len();
            let other = groups.rng.random_range(first..groups.ids.len());
            if let Some(call) = groups.calls.get_mut(&id) {
                call.group = other;
            }
        }
    }

    /// Lets an operator reset an offset of a group. That is refused if the group has members.
    fn reset_offset(&mut self, slot: usize, to: NodeId) -> Option<CallId> {
        let ids: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        let groups = self.groups.as_mut()?;
        let partition = ids.choose(&mut groups.rng).copied()?;
        let offset = groups.rng.random_range(0..20);
        let item = OffsetToCommit {
            partition,
            offset: groups
                .rng
                .random_bool(0.8)
                .then_some(Offset::new(offset).into()),
            leader_epoch: None,
            metadata: String::new(),
        };
        self.call_node(slot, to, CallBody::Commit(None, vec![item]))
    }

    /// Ends the faults of groups. Some members stop permanently, and the others start if they are not running.
    pub(crate) fn end_group_faults(&mut self) {
        let Some(groups) = &mut self.groups else {
            return;
        };

        groups.blocked_connections.clear();
        let mut starts = Vec::new();
        for slot in 0..groups.slots.len() {
            let has_ended = groups.rng.random_bool(0.2);
            let member = &mut groups.slots[slot];
            member.has_ended = has_ended;
            member.paused_until = member.paused_until.min(self.now);
            if has_ended {
                member.is_running = false;
            } else {
                starts.push((slot, us(groups.rng.random_range(1_000..50_000))));
            }
        }

        for (slot, wait) in starts {
            self.schedule(wait, SimEvent::Group(GroupEvent::StartMember { slot }));
        }
    }
}
