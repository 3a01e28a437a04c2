//! The members of classic groups. They join, their leader assigns the partitions, and the others fetch their
//! assignments.
//!
//! A member that gets no reply retries, perhaps at another node. It ignores a late reply, as if it had closed the
//! connection, but its late request still takes effect.

use quorate_group::{ClassicAnswer, ClassicCaller, ClassicRequest, GroupError, Joined, Leave};
use quorate_types::{ErrorCode, NodeId, TopicPartition};
use rand::RngExt;

use super::calls::{Call, CallBody};
use super::classic_client::ClassicClient;
use super::{CallId, Groups};
use crate::environment::clock::us;
use crate::world::World;

impl Groups {
    /// Divides the partitions among the members of a generation, if this member is its leader and has not done so yet.
    /// Returns the number of the plan, by which the assignments refer to it.
    fn plan_assignment(&mut self, slot: usize, partitions: Vec<TopicPartition>) -> u64 {
        if let Some(client) = &self.slots[slot].classic
            && !client.has_assignment
            && let Some(members) = &client.led_members
            && !members.is_empty()
        {
            let member_count = members.len();
            let mut plan = vec![Vec::new(); member_count];
            for (index, partition) in partitions.into_iter().enumerate() {
                plan[index % member_count].push(partition);
            }
            self.assignments.push(plan);
        }
        self.assignments.len() as u64
    }

    /// Decodes an assignment into the number of its plan and the member's partitions.
    fn decode_assignment(&self, assignment: &[u8]) -> Option<(u64, Vec<TopicPartition>)> {
        let (head, tail) = assignment.split_at_checked(8)?;
        let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
        let plan = number(head)?;
        let part = number(tail)?;
        let parts = self.assignments.get(usize::try_from(plan).ok()? - 1)?;
        Some((plan, parts.get(usize::try_from(part).ok()?)?.clone()))
    }
}

impl World {
    /// Sends the member's next request, unless it waits for an answer.
    pub(super) fn classic_turn(&mut self, slot: usize, leave: Leave) {
        let now = self.now;
        let nodes = self.plan.nodes;
        let partitions: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        let Some(groups) = &mut self.groups else {
            return;
        };

        let member = &groups.slots[slot];
        let group = groups.ids[member.group].clone();
        let request = match leave {
            // A static member sends no request when it stops.
            Leave::Temporary => return,
            Leave::Permanent => ClassicRequest::Leave {
                group,
                member: Some(member.core.id().clone()),
                instance: member.profile.instance.clone(),
            },
            Leave::None => {
                let pending = member.classic.as_ref().and_then(|client| client.pending);
                if pending.is_some_and(|(_, until)| until > now) {
                    return;
                }

                if pending.is_some() {
                    let random_node = groups.rng.random_range(1..=nodes);
                    groups.slots[slot].coordinator = NodeId::new(random_node);
                }

                let plan = groups.plan_assignment(slot, partitions);
                let member = &groups.slots[slot];
                let Some(client) = &member.classic else {
                    return;
                };

                let caller = ClassicCaller {
                    group,
                    member: member.core.id().clone(),
                    instance: member.profile.instance.clone(),
                    generation: member.core.epoch(),
                };
                client.next_request(&member.profile, caller, plan)
            }
        };

        let timeout = us(groups.rng.random_range(50_000..400_000));
        let call = self.call_coordinator(slot, CallBody::Classic(request));
        let client = self.classic_client(slot);
        if let Some((client, call)) = client.zip(call) {
            client.pending = Some((call, now + timeout));
        }
    }

    fn classic_client(&mut self, slot: usize) -> Option<&mut ClassicClient> {
        self.groups.as_mut()?.slots[slot].classic.as_mut()
    }

    pub(super) fn classic_reply(
        &mut self,
        call: &Call,
        id: CallId,
        result: Result<ClassicAnswer, GroupError>,
    ) {
        let slot = call.slot;
        let client = self.classic_client(slot);
        let pending =
            client.and_then(|client| client.pending.take_if(|(pending, _)| *pending == id));
        if pending.is_none() {
            return;
        }

        match result {
            Ok(ClassicAnswer::Joined(joined)) => self.on_classic_joined(slot, joined),
            Ok(ClassicAnswer::Synced { assignment, .. }) => {
                self.on_classic_assigned(slot, &assignment);
            }
            // The next heartbeat waits for the member's next turn.
            Ok(ClassicAnswer::Done) => return,
            Ok(ClassicAnswer::Assigned { .. }) => unreachable!("this group is never converted"),
            Err(GroupError::NotCoordinator { coordinator }) => self.switch_node(slot, coordinator),
            Err(GroupError::CutOff) => self.switch_node(slot, None),
            Err(error) => self.on_classic_refused(slot, error),
        }
        self.classic_turn(slot, Leave::None);
    }

    fn on_classic_refused(&mut self, slot: usize, error: GroupError) {
        let code = error.code();
        if code == ErrorCode::RebalanceInProgress {
            self.commit_offsets(slot);
        }

        let Some(groups) = &mut self.groups else {
            return;
        };

        let member = &mut groups.slots[slot];
        match (error, code) {
            (GroupError::MemberIdRequired(id), _) => {
                member.core.join_again(id);
                if let Some(client) = &mut member.classic {
                    client.has_id = true;
                }
            }
            (_, ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration) => {
                member.core.join_again(member.core.id().clone());
            }
            // Another client has taken its instance ID, so this one starts over.
            (_, ErrorCode::UnknownMemberId | ErrorCode::FencedInstanceId) => {
                member.join_as_new_member()
            }
            _ => {}
        }
    }

    fn on_classic_joined(&mut self, slot: usize, joined: Joined) {
        let Some(groups) = &mut self.groups else {
            return;
        };

        let member = &mut groups.slots[slot];
        let is_leader = joined.leader.as_ref() == Some(&joined.member);
        member.enter_generation(joined.member, joined.generation, Vec::new());
        if let Some(client) = &mut member.classic {
            client.has_id = true;
            client.has_assignment = false;
            let members = joined.members.into_iter().map(|(id, _)| id);
            client.led_members = (is_leader && !joined.skips_assignment).then(|| members.collect());
        }

        let group = (member.group, joined.generation);
        if is_leader && let Err(reason) = groups.generations.on_leader(group, slot) {
            self.report_violation(None, reason);
        }
    }

    fn on_classic_assigned(&mut self, slot: usize, assignment: &[u8]) {
        let Some(groups) = &mut self.groups else {
            return;
        };

        let (number, partitions) = groups.decode_assignment(assignment).unzip();
        let member = &mut groups.slots[slot];
        let id = member.core.id().clone();
        let generation = member.core.epoch();
        member.enter_generation(id, generation, partitions.unwrap_or_default());
        if let Some(client) = &mut member.classic {
            client.has_assignment = true;
        }

        self.counts.assigned += member.core.owned().count() as u64;
        let group = (member.group, generation);
        if let Some(plan) = number
            && let Err(reason) = groups.generations.on_assignment(group, plan)
        {
            self.report_violation(None, reason);
        }
        self.fetch_offsets(slot);
    }
}
