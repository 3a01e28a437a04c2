//! Members handle answers: they take and give up partitions, and learn where to begin to read.

use std::collections::BTreeMap;

use quorate_group::{Answer, GroupError, Heartbeat, Leave, is_membership_lost};
use quorate_metadata::{CommittedPosition, OffsetToCommit};
use quorate_types::{NodeId, TopicPartition};
use rand::Rng;

use super::calls::CallBody;
use super::{Call, CallId, GroupEvent, Groups, Reply, partition_names};
use crate::environment::clock::us;
use crate::events::SimEvent;
use crate::invariants::groups::i47_single_ownership as single_ownership;
use crate::trace::trace;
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
            // An operator's call, sent in the name of a seat.
            return;
        }
        let (seat, process_id) = (call.seat, call.process_id);
        let sleeping = reply.clone();
        let again = || GroupEvent::ReplyArrives {
            call: id,
            reply: sleeping,
        };
        if !self.is_awake(seat, process_id, again) {
            return;
        }
        if call.connection.is_some() {
            return self.kafka_reply(seat, id, *reply);
        }
        if let Some(groups) = &mut self.groups {
            groups.seats[seat].unanswered = 0;
        }
        match (*reply, &call.body) {
            (Reply::Beat(Ok(answer)), CallBody::Beat(_)) => self.heartbeat_accepted(&call, answer),
            (Reply::Beat(Err(error)), CallBody::Beat(beat)) => {
                self.heartbeat_refused(&call, beat, error)
            }
            (Reply::Classic(result), CallBody::Classic(_)) => self.classic_reply(&call, id, result),
            (Reply::Fetch(offsets), CallBody::Fetch(floors)) => {
                self.offsets_fetched(&call, id, floors, &offsets);
            }
            (Reply::Commit, CallBody::Commit(Some(_), items)) => self.commit_done(seat, items),
            (Reply::Elsewhere(other), _) => self.use_node(seat, other),
            _ => {}
        }
    }

    fn heartbeat_accepted(&mut self, call: &Call, answer: Answer) {
        let (now, seat, process_id) = (self.now, call.seat, call.process_id);
        let is_converging = self.is_converging;
        let Some(groups) = &mut self.groups else {
            return;
        };
        let Groups {
            rng, seats, plan, ..
        } = &mut **groups;
        let member = &mut seats[seat];
        member.confirmed_at = member.confirmed_at.max(call.sent);
        let revoked = member.core.on_answer(call.incarnation, call.sent, answer);
        let taken = member.core.take_assigned().into_iter();
        let assigned: Vec<TopicPartition> = taken.map(|(partition, _)| partition).collect();
        let slow = !is_converging && rng.random_bool(plan.slow_to_give_up);
        let most = if slow { 400_000 } else { 2_000 };
        let mut ends = Vec::new();
        for partition in revoked {
            let wait = us(rng.random_range(0..most));
            let given_up = GroupEvent::RevocationDone {
                seat,
                process_id,
                partition,
            };
            ends.push((wait, given_up));
        }
        if !assigned.is_empty() {
            trace!(
                self,
                None,
                "member {} has {} at epoch {}",
                member.core.id(),
                partition_names(&assigned),
                member.core.epoch()
            );
        }
        self.counts.assigned += assigned.len() as u64;
        let checked = single_ownership::check(&groups.seats, seat, &assigned, now);
        if let Err((partition, why)) = checked {
            self.report_violation(Some(partition), why);
        }
        for (wait, event) in ends {
            self.schedule(wait, SimEvent::Group(event));
        }
        if !assigned.is_empty() {
            self.fetch(seat);
        }
    }

    fn heartbeat_refused(&mut self, call: &Call, beat: &Heartbeat, error: GroupError) {
        let seat = call.seat;
        match error {
            GroupError::NotCoordinator { coordinator } => self.use_node(seat, coordinator),
            GroupError::CutOff => self.use_node(seat, None),
            // The group is a classic one. The next program may use another protocol.
            GroupError::OtherProtocol => self.end_member(seat),
            error if is_membership_lost(error.code()) => {
                let Some(groups) = &mut self.groups else {
                    return;
                };
                let member = &mut groups.seats[seat];
                if beat.member == *member.core.id() {
                    trace!(self, None, "member {} hears that it is none", beat.member);
                    member.join_as_new_member();
                }
            }
            // The next heartbeat is the retry.
            _ => {}
        }
    }

    /// The coordinator has decided a commit.
    fn commit_done(&mut self, seat: usize, items: &[OffsetToCommit]) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let upto = |item: &OffsetToCommit| match item.offset? {
            CommittedPosition::Offset(offset) => {
                Some((item.partition, (offset, item.leader_epoch)))
            }
            _ => None,
        };
        let committed: Vec<_> = items.iter().filter_map(upto).collect();
        groups.seats[seat].core.on_committed(&committed);
        self.release(seat);
    }

    /// Gives up the revoked partitions whose records are processed and committed.
    pub(super) fn release(&mut self, seat: usize) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let member = &mut groups.seats[seat].core;
        let released = member.releasable();
        for partition in &released {
            member.release(partition);
        }
        if !released.is_empty() {
            self.send_member_heartbeat(seat, Leave::No);
        }
    }

    pub(super) fn use_node(&mut self, seat: usize, other: Option<NodeId>) {
        let nodes = self.plan.nodes;
        if let Some(groups) = &mut self.groups {
            let any = NodeId::new(groups.rng.random_range(1..=nodes));
            groups.seats[seat].to = other.unwrap_or(any);
        }
    }

    fn offsets_fetched(
        &mut self,
        call: &Call,
        id: CallId,
        floors: &BTreeMap<TopicPartition, u64>,
        answered: &[(TopicPartition, u64)],
    ) {
        let offsets: BTreeMap<TopicPartition, u64> = answered.iter().copied().collect();
        let Some(groups) = &mut self.groups else {
            return;
        };
        let group = &groups.ids[call.group];
        let low = groups.offsets.too_low(group, floors, &offsets);
        let member = &mut groups.seats[call.seat];
        if member.fetching == Some(id) {
            for partition in floors.keys() {
                let committed = offsets.get(partition).copied().unwrap_or_default();
                member.begin_at(partition, committed);
            }
        }
        if let Some((partition, why)) = low {
            self.report_violation(Some(partition), why);
        }
    }
}
