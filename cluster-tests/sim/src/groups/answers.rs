//! How members handle replies: they take and release partitions, and learn where to start reading.

use std::collections::BTreeMap;

use quorate_group::{Answer, GroupError, Heartbeat, Leave, is_membership_lost};
use quorate_metadata::{CommittedPosition, OffsetToCommit};
use quorate_types::{NodeId, TopicPartition};
use rand::RngExt;

use super::calls::CallBody;
use super::{Call, CallId, GroupEvent, Groups, Reply, partition_names};
use crate::environment::clock::us;
use crate::events::SimEvent;
use crate::invariants::groups::i47_single_ownership as single_ownership;
use crate::trace::note;
use crate::world::World;

impl World {
    pub(crate) fn reply_arrives(&mut self, id: CallId, reply: Box<Reply>) {
        let Some(call) = self
            .groups
            .as_ref()
            .and_then(|groups| groups.calls.get(&id))
            .cloned()
        else {
            return;
        };
        if matches!(call.body, CallBody::Delete) {
            // An operator's call only borrows a slot, whose member must not see the reply.
            return;
        }

        let slot = call.slot;
        let process_id = call.process_id;
        let deferred_reply = reply.clone();
        let deferred_event = || GroupEvent::ReplyArrives {
            call: id,
            reply: deferred_reply,
        };
        if !self.is_awake(slot, process_id, deferred_event) {
            return;
        }

        if call.connection.is_some() {
            return self.kafka_reply(slot, id, *reply);
        }

        if let Some(groups) = &mut self.groups {
            groups.slots[slot].unanswered_heartbeats = 0;
        }

        match (*reply, &call.body) {
            (Reply::Heartbeat(Ok(answer)), CallBody::Heartbeat(_)) => {
                self.on_heartbeat_accepted(&call, answer)
            }
            (Reply::Heartbeat(Err(error)), CallBody::Heartbeat(heartbeat)) => {
                self.on_heartbeat_refused(&call, heartbeat, error)
            }
            (Reply::Classic(result), CallBody::Classic(_)) => self.classic_reply(&call, id, result),
            (Reply::Fetch(offsets), CallBody::Fetch(min_offsets)) => {
                self.on_offsets_fetched(&call, id, min_offsets, &offsets);
            }
            (Reply::Commit, CallBody::Commit(Some(_), items)) => self.on_commit_done(slot, items),
            (Reply::NotCoordinator(other), _) => self.switch_node(slot, other),
            _ => {}
        }
    }

    fn on_heartbeat_accepted(&mut self, call: &Call, answer: Answer) {
        let now = self.now;
        let slot = call.slot;
        let process_id = call.process_id;
        let is_converging = self.is_converging;
        let Some(groups) = &mut self.groups else {
            return;
        };

        let Groups {
            rng, slots, plan, ..
        } = &mut **groups;
        let member = &mut slots[slot];
        member.confirmed_at = member.confirmed_at.max(call.sent);

        let revoked = member.core.on_answer(call.incarnation, call.sent, answer);
        let assigned = member.core.take_assigned().into_iter();
        let assigned: Vec<TopicPartition> = assigned.map(|(partition, _)| partition).collect();
        let is_slow = !is_converging && rng.random_bool(plan.slow_revocation_rate);
        let max_us = if is_slow { 400_000 } else { 2_000 };
        let mut events = Vec::new();

        for partition in revoked {
            let wait = us(rng.random_range(0..max_us));
            let event = GroupEvent::RevocationDone {
                slot,
                process_id,
                partition,
            };
            events.push((wait, event));
        }

        if !assigned.is_empty() {
            note!(
                self,
                None,
                "member {} has {} at epoch {}",
                member.core.id(),
                partition_names(&assigned),
                member.core.epoch()
            );
        }

        self.counts.assigned += assigned.len() as u64;
        let result = single_ownership::check(&groups.slots, slot, &assigned, now);
        if let Err((partition, reason)) = result {
            self.report_violation(Some(partition), reason);
        }

        for (wait, event) in events {
            self.schedule(wait, SimEvent::Group(event));
        }

        if !assigned.is_empty() {
            self.fetch_offsets(slot);
        }
    }

    fn on_heartbeat_refused(&mut self, call: &Call, heartbeat: &Heartbeat, error: GroupError) {
        let slot = call.slot;
        match error {
            GroupError::NotCoordinator { coordinator } => self.switch_node(slot, coordinator),
            GroupError::CutOff => self.switch_node(slot, None),
            // The group is a classic one. The next client may use another protocol.
            GroupError::OtherProtocol => self.end_member(slot),
            error if is_membership_lost(error.code()) => {
                let Some(groups) = &mut self.groups else {
                    return;
                };

                let member = &mut groups.slots[slot];
                if heartbeat.member == *member.core.id() {
                    note!(
                        self,
                        None,
                        "member {} has lost its membership",
                        heartbeat.member
                    );
                    member.join_as_new_member();
                }
            }
            // The next heartbeat is the retry.
            _ => {}
        }
    }

    /// Handles the reply to a member's commit.
    fn on_commit_done(&mut self, slot: usize, items: &[OffsetToCommit]) {
        let Some(groups) = &mut self.groups else {
            return;
        };

        let position_of = |item: &OffsetToCommit| match item.offset? {
            CommittedPosition::Offset(offset) => {
                Some((item.partition, (offset, item.leader_epoch)))
            }
            _ => None,
        };
        let committed: Vec<_> = items.iter().filter_map(position_of).collect();
        groups.slots[slot].core.on_committed(&committed);
        self.release_partitions(slot);
    }

    /// Releases the revoked partitions whose records are processed and committed.
    pub(super) fn release_partitions(&mut self, slot: usize) {
        let Some(groups) = &mut self.groups else {
            return;
        };

        let member = &mut groups.slots[slot].core;
        let released = member.releasable();
        for partition in &released {
            member.release(partition);
        }

        if !released.is_empty() {
            self.send_member_heartbeat(slot, Leave::None);
        }
    }

    /// Makes the member send its next calls to `other`, or to a random node.
    pub(super) fn switch_node(&mut self, slot: usize, other: Option<NodeId>) {
        let nodes = self.plan.nodes;
        if let Some(groups) = &mut self.groups {
            let random_node = NodeId::new(groups.rng.random_range(1..=nodes));
            groups.slots[slot].coordinator = other.unwrap_or(random_node);
        }
    }

    fn on_offsets_fetched(
        &mut self,
        call: &Call,
        id: CallId,
        min_offsets: &BTreeMap<TopicPartition, u64>,
        offsets: &[(TopicPartition, u64)],
    ) {
        let offsets: BTreeMap<TopicPartition, u64> = offsets.iter().copied().collect();
        let Some(groups) = &mut self.groups else {
            return;
        };

        let group = &groups.ids[call.group];
        let stale_offset = groups
            .offsets
            .find_stale_offset(group, min_offsets, &offsets);
        let member = &mut groups.slots[call.slot];
        if member.pending_fetch == Some(id) {
            for partition in min_offsets.keys() {
                let committed = offsets.get(partition).copied().unwrap_or_default();
                member.begin_at(partition, committed);
            }
        }

        if let Some((partition, reason)) = stale_offset {
            self.report_violation(Some(partition), reason);
        }
    }
}
