//! Faults of groups: members crash, sleep and lose the connection to a node, coordinators are cut off
//! from the quorum, and an operator resets offsets and deletes groups.

use quorate_group::Leave;
use quorate_metadata::OffsetToCommit;
use quorate_types::{NodeId, Offset, TopicPartition};
use rand::Rng;
use rand::seq::IndexedRandom;

use super::calls::CallBody;
use super::{CallId, GroupEvent};
use crate::environment::clock::us;
use crate::environment::network::{BlockRule, Traffic};
use crate::events::SimEvent;
use crate::trace::trace;
use crate::world::World;

impl World {
    pub(super) fn group_fault(&mut self) {
        let nodes = self.plan.nodes;
        let now = self.now;
        if self.is_converging {
            return;
        }
        let Some(groups) = &mut self.groups else {
            return;
        };
        let gap = groups.plan.max_fault_gap.as_micros() as u64;
        let again = us(groups.rng.random_range(gap / 4..=gap));
        self.schedule(again, SimEvent::Group(GroupEvent::Fault));
        let Some(groups) = &mut self.groups else {
            return;
        };
        let rng = &mut groups.rng;
        let seat = rng.random_range(0..groups.seats.len());
        // Up to twice the session timeout.
        let session = groups.seats[seat].profile.session_timeout_ms;
        let until = now + us(rng.random_range(10_000..2_000 * u64::from(session)));
        let node = NodeId::new(rng.random_range(1..=nodes));
        let has_more = groups.plan.deletes || groups.plan.short_lived > 0;
        let kinds = if has_more { 14 } else { 10 };
        let kind = rng.random_range(0..kinds);
        let member = &mut groups.seats[seat];
        let (id, to) = (member.id().clone(), member.to);
        match kind {
            0 if member.up => {
                trace!(self, None, "member {id} is killed");
                self.end_member(seat);
            }
            1..=3 => {
                trace!(self, None, "member {id} sleeps");
                member.paused_until = member.paused_until.max(until);
            }
            4 | 5 => {
                trace!(self, None, "member {id} does not reach node {node}");
                groups.cut(seat, node, until);
            }
            6 | 7 => self.isolate_coordinator(),
            8 => drop(self.set_offsets(seat, to)),
            10.. if groups.plan.short_lived > 0 => self.use_short_lived_group(seat, to),
            10.. => self.empty_group(seat),
            _ => {}
        }
    }

    /// Stops all members of a group for a while, and lets an operator delete it then or a little later.
    fn empty_group(&mut self, one: usize) {
        let now = self.now;
        let Some(groups) = &mut self.groups else {
            return;
        };
        let group = groups.seats[one].group;
        let wait = us(groups.rng.random_range(0..30_000));
        let tries = groups.rng.random_range(1..8);
        let away = groups.rng.random_range(20_000..300_000);
        for seat in 0..groups.seats.len() {
            let Some(member) = self.groups.as_ref().map(|groups| &groups.seats[seat]) else {
                return;
            };
            if member.group != group || !member.up {
                continue;
            }
            if member.paused_until <= now {
                self.send_leave(seat, Leave::ForGood);
            }
            let Some(groups) = &mut self.groups else {
                return;
            };
            groups.seats[seat].up = false;
            let back = us(away + groups.rng.random_range(0..50_000));
            self.schedule(back, SimEvent::Group(GroupEvent::StartMember { seat }));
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
        let Some(groups) = self.groups.as_mut().filter(|_| !self.is_converging) else {
            return;
        };
        let wait = us(groups.rng.random_range(2_000..60_000));
        // A reset of offsets at the same time changes the group, so that it must not be deleted.
        let resets = groups.rng.random_bool(0.5);
        let mut seats = groups.seats.iter();
        let found = seats.position(|member| member.group == group);
        if let Some((seat, node)) = found.zip(coordinator) {
            trace!(self, None, "an operator deletes group {group}");
            self.call_node(seat, node, CallBody::Delete);
            if resets {
                self.set_offsets(seat, node);
            }
        }
        if let Some(left) = tries.checked_sub(1).filter(|left| *left > 0) {
            self.schedule(
                wait,
                SimEvent::Group(GroupEvent::DeleteGroup { group, tries: left }),
            );
        }
    }

    /// Cuts a coordinator off from the quorum; members still reach it.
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
        trace!(self, None, "node {node} coordinates, and is cut off");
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

    /// A program commits offsets for a group of its own.
    fn use_short_lived_group(&mut self, seat: usize, to: NodeId) {
        let sent = self.set_offsets(seat, to);
        if let (Some(groups), Some(id)) = (&mut self.groups, sent) {
            let first = groups.plan.groups.len();
            let other = groups.rng.random_range(first..groups.ids.len());
            if let Some(call) = groups.calls.get_mut(&id) {
                call.group = other;
            }
        }
    }

    /// An operator resets an offset of a group, which is refused if the group has members.
    fn set_offsets(&mut self, seat: usize, to: NodeId) -> Option<CallId> {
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
        self.call_node(seat, to, CallBody::Commit(None, vec![item]))
    }

    /// Ends the faults of groups: some members stop for good, the others run.
    pub(crate) fn end_group_faults(&mut self) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        groups.cuts.clear();
        let mut start = Vec::new();
        for seat in 0..groups.seats.len() {
            let ends = groups.rng.random_bool(0.2);
            let member = &mut groups.seats[seat];
            member.ended = ends;
            member.paused_until = member.paused_until.min(self.now);
            if ends {
                member.up = false;
            } else {
                start.push((seat, us(groups.rng.random_range(1_000..50_000))));
            }
        }
        for (seat, wait) in start {
            self.schedule(wait, SimEvent::Group(GroupEvent::StartMember { seat }));
        }
    }
}
