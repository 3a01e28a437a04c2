//! Members of classic groups. They join, one of them assigns the partitions, and the others fetch what they got.
//! A member that hears nothing asks again, perhaps another node, and ignores a late answer, as on a connection that
//! it has closed. Its late request still has an effect.

use quorate_group::{ClassicAnswer, ClassicCaller, ClassicRequest, GroupError, Joined, Leave};
use quorate_types::{ErrorCode, TopicPartition};
use rand::Rng;

use super::calls::{Call, CallBody};
use super::classic_program::ClassicProgram;
use super::{CallId, Groups};
use crate::environment::clock::us;
use crate::world::World;

impl Groups {
    /// If the member has to assign, divides the partitions among the members of its generation. Returns the number
    /// of the plan, which stands for it in the assignments.
    fn plan_assignment(&mut self, seat: usize, partitions: Vec<TopicPartition>) -> u64 {
        let running = self.seats[seat].classic.as_ref();
        let program = running.filter(|program| !program.has_assignment);
        let leads = program.and_then(|running| running.leads.as_ref());
        if let Some(members) = leads.map(Vec::len).filter(|members| *members > 0) {
            let mut plan = vec![Vec::new(); members];
            for (place, partition) in partitions.into_iter().enumerate() {
                plan[place % members].push(partition);
            }
            self.assignments.push(plan);
        }
        self.assignments.len() as u64
    }

    /// The plan that a member hears of, and its part.
    fn assigned(&self, assignment: &[u8]) -> Option<(u64, Vec<TopicPartition>)> {
        let (head, tail) = assignment.split_at_checked(8)?;
        let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
        let (plan, part) = (number(head)?, number(tail)?);
        let parts = self.assignments.get(usize::try_from(plan).ok()? - 1)?;
        Some((plan, parts.get(usize::try_from(part).ok()?)?.clone()))
    }
}

impl World {
    /// Sends the member's next request, unless it waits for an answer.
    pub(super) fn classic_turn(&mut self, seat: usize, leave: Leave) {
        let (now, nodes) = (self.now, self.plan.nodes);
        let partitions: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        let Some(groups) = &mut self.groups else {
            return;
        };
        let member = &groups.seats[seat];
        let group = groups.ids[member.group].clone();
        let request = match leave {
            // A static member says nothing when it stops.
            Leave::ForNow => return,
            Leave::ForGood => ClassicRequest::Leave {
                group,
                member: Some(member.core.id().clone()),
                instance: member.profile.instance.clone(),
            },
            Leave::No => {
                let pending = member.classic.as_ref().and_then(|program| program.pending);
                if pending.is_some_and(|(_, until)| until > now) {
                    return;
                }
                if pending.is_some() {
                    let any = groups.rng.random_range(1..=nodes);
                    groups.seats[seat].to = quorate_types::NodeId::new(any);
                }
                let plan = groups.plan_assignment(seat, partitions);
                let member = &groups.seats[seat];
                let Some(program) = &member.classic else {
                    return;
                };
                let caller = ClassicCaller {
                    group,
                    member: member.core.id().clone(),
                    instance: member.profile.instance.clone(),
                    generation: member.core.epoch(),
                };
                program.next_request(&member.profile, caller, plan)
            }
        };
        let patience = us(groups.rng.random_range(50_000..400_000));
        let sent = self.call_coordinator(seat, CallBody::Classic(request));
        let running = self.classic_program(seat);
        if let Some((program, call)) = running.zip(sent) {
            program.pending = Some((call, now + patience));
        }
    }

    fn classic_program(&mut self, seat: usize) -> Option<&mut ClassicProgram> {
        self.groups.as_mut()?.seats[seat].classic.as_mut()
    }

    pub(super) fn classic_reply(
        &mut self,
        call: &Call,
        id: CallId,
        result: Result<ClassicAnswer, GroupError>,
    ) {
        let seat = call.seat;
        let program = self.classic_program(seat);
        let awaited =
            program.and_then(|running| running.pending.take_if(|(pending, _)| *pending == id));
        if awaited.is_none() {
            return;
        }
        match result {
            Ok(ClassicAnswer::Joined(joined)) => self.classic_joined(seat, joined),
            Ok(ClassicAnswer::Synced { assignment, .. }) => {
                self.classic_assigned(seat, &assignment);
            }
            // The next heartbeat has time.
            Ok(ClassicAnswer::Done) => return,
            Ok(ClassicAnswer::Assigned { .. }) => unreachable!("this group is never converted"),
            Err(GroupError::NotCoordinator { coordinator }) => self.use_node(seat, coordinator),
            Err(GroupError::CutOff) => self.use_node(seat, None),
            Err(error) => self.classic_refused(seat, error),
        }
        self.classic_turn(seat, Leave::No);
    }

    fn classic_refused(&mut self, seat: usize, error: GroupError) {
        let code = error.code();
        if code == ErrorCode::RebalanceInProgress {
            self.commit(seat);
        }
        let Some(groups) = &mut self.groups else {
            return;
        };
        let member = &mut groups.seats[seat];
        match (error, code) {
            (GroupError::MemberIdRequired(id), _) => {
                member.core.join_again(id);
                if let Some(program) = &mut member.classic {
                    program.has_id = true;
                }
            }
            (_, ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration) => {
                member.core.join_again(member.core.id().clone());
            }
            // Another program has its instance id: this one starts again.
            (_, ErrorCode::UnknownMemberId | ErrorCode::FencedInstanceId) => {
                member.join_as_new_member()
            }
            _ => {}
        }
    }

    fn classic_joined(&mut self, seat: usize, joined: Joined) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let member = &mut groups.seats[seat];
        let leads = joined.leader.as_ref() == Some(&joined.member);
        member.enter(joined.member, joined.generation, Vec::new());
        if let Some(program) = &mut member.classic {
            program.has_id = true;
            program.has_assignment = false;
            let members = joined.members.into_iter().map(|(id, _)| id);
            program.leads = (leads && !joined.skips_assignment).then(|| members.collect());
        }
        let group = (member.group, joined.generation);
        if leads && let Err(why) = groups.generations.lead(group, seat) {
            self.report_violation(None, why);
        }
    }

    fn classic_assigned(&mut self, seat: usize, assignment: &[u8]) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let (number, partitions) = groups.assigned(assignment).unzip();
        let member = &mut groups.seats[seat];
        let (id, generation) = (member.core.id().clone(), member.core.epoch());
        member.enter(id, generation, partitions.unwrap_or_default());
        if let Some(program) = &mut member.classic {
            program.has_assignment = true;
        }
        self.counts.assigned += member.core.owned().count() as u64;
        let group = (member.group, generation);
        if let Some(plan) = number
            && let Err(why) = groups.generations.assign(group, plan)
        {
            self.report_violation(None, why);
        }
        self.fetch(seat);
    }
}
