//! Handles the heartbeats of KIP-848, with which a member joins a group, keeps its session alive, reports the partitions
//! that it owns, and leaves (M22).

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{ConsumerMembers, Group};
use quorate_types::{Bug, GroupEpoch, InstanceId, MemberId, is_injected};

use super::Coordinator;
use crate::events::{Action, Context, GroupError, Heartbeat, Leave, RequestId};
use crate::sessions::{Session, WaitingHeartbeat, profile_memory};
use crate::timing::session_timeout;

/// How long a member that joins or leaves waits for the quorum's decision.
const DECISION_TIMEOUT: Duration = Duration::from_secs(5);

impl Coordinator {
    /// Handles a heartbeat. It is answered exactly once, now or later.
    pub fn heartbeat(
        &mut self,
        cx: &Context<'_>,
        request: RequestId,
        heartbeat: Heartbeat,
        out: &mut Vec<Action>,
    ) {
        self.detect_pause(cx);
        let id = heartbeat.group.clone();
        match self.handle_heartbeat(cx, request, heartbeat, out) {
            Ok(()) => self.advance(cx, &id, out),
            Err(error) => {
                let result = Err(error);
                out.push(Action::Answer { request, result });
            }
        }
    }

    fn handle_heartbeat(
        &mut self,
        cx: &Context<'_>,
        request: RequestId,
        heartbeat: Heartbeat,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        self.ensure_is_coordinator(cx, &heartbeat.group)?;

        let image = Arc::clone(&self.image);
        let group = image.group(&heartbeat.group).map(|group| &**group);
        let member = group
            .and_then(|group| group.members.consumer())
            .and_then(|consumer| consumer.members.get(&heartbeat.member));
        let Some(member) = member else {
            return self.join(cx, request, heartbeat, group, out);
        };

        if heartbeat.epoch > member.epoch {
            let current = member.epoch;
            return Err(GroupError::FencedEpoch { current });
        }
        if let Some(profile) = &heartbeat.profile
            && profile.topics != member.profile.topics
            && heartbeat.leave == Leave::No
        {
            self.check_memory(&heartbeat.tenant, profile_memory(profile))?;
            self.set_group_tenant(&heartbeat.group, &heartbeat.tenant);
        }

        let will_return = heartbeat.leave == Leave::ForNow && member.profile.instance.is_some();
        let is_leaving = heartbeat.leave != Leave::No && !will_return;
        let state = self.groups.entry(heartbeat.group.clone()).or_default();
        if state.is_being_removed(&heartbeat.member, cx.now)
            && !is_leaving
            && !is_injected(Bug::AnswerRemovedMember)
        {
            return Err(GroupError::UnknownMember(heartbeat.member));
        }

        let expires_at = cx.now + session_timeout(member);
        let session = state
            .sessions
            .entry(heartbeat.member.clone())
            .or_insert_with(|| Session::new(expires_at));
        session.expires_at = session.expires_at.max(expires_at);
        // The new heartbeat replaces one that is still waiting.
        if let Some(waiting) = session.waiting.take() {
            let result = Ok(self.timing.answer(member));
            let request = waiting.request;
            out.push(Action::Answer { request, result });
        }

        if is_leaving {
            state.pending.removed.insert(heartbeat.member.clone());
            let deadline = cx.now + DECISION_TIMEOUT;
            if let Some((former, _)) = state.leaving.insert(heartbeat.member, (request, deadline)) {
                let result = Err(GroupError::Undecided);
                let request = former;
                out.push(Action::Answer { request, result });
            }
            state.dirty = true;
            return Ok(());
        }

        session.will_return = will_return;
        if will_return {
            let result = Ok(self.timing.answer(member));
            out.push(Action::Answer { request, result });
            return Ok(());
        }

        session.waiting = Some(WaitingHeartbeat {
            request,
            epoch: heartbeat.epoch,
            until: self.timing.answer_at(cx.now, heartbeat.wait),
        });
        state.add_reported_changes(member, heartbeat);
        Ok(())
    }

    /// Handles a heartbeat from a member that is not in the image.
    fn join(
        &mut self,
        cx: &Context<'_>,
        request: RequestId,
        heartbeat: Heartbeat,
        group: Option<&Group>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        if heartbeat.leave != Leave::No {
            return Err(match group {
                Some(_) => GroupError::UnknownMember(heartbeat.member),
                None => GroupError::UnknownGroup(heartbeat.group),
            });
        }
        if heartbeat.epoch > GroupEpoch::ZERO {
            return Err(GroupError::UnknownMember(heartbeat.member));
        }
        let Some(profile) = heartbeat.profile else {
            let message =
                "a joining member must specify the topics that it subscribes to".to_owned();
            return Err(GroupError::Invalid(message));
        };

        self.check_joinable(&heartbeat.tenant, group, |members| {
            members.consumer().is_some()
        })?;
        self.check_memory(&heartbeat.tenant, profile_memory(&profile))?;

        let members = group.and_then(|group| group.members.consumer());
        let state = self.groups.entry(heartbeat.group.clone()).or_default();
        let joining = state
            .pending
            .profiles
            .keys()
            .filter(|id| **id != heartbeat.member)
            .filter(|id| members.is_none_or(|consumer| !consumer.members.contains_key(*id)));
        let member_count = members.map_or(0, |consumer| consumer.members.len()) + joining.count();

        // A static member may replace an earlier member with its instance ID only if that member has said that it stops.
        let is_instance_joining = |instance| state.is_instance_joining(instance, &heartbeat.member);
        if profile.instance.as_ref().is_some_and(is_instance_joining) {
            return Err(GroupError::UnreleasedInstance);
        }
        let predecessor = profile
            .instance
            .as_ref()
            .and_then(|instance| member_with_instance(members?, instance));
        if let Some(former) = predecessor {
            let session = state.sessions.get(former);
            if session.is_none_or(|session| !session.will_return) {
                return Err(GroupError::UnreleasedInstance);
            }
            state.pending.removed.insert(former.clone());
        } else if member_count >= self.timing.max_members {
            return Err(GroupError::GroupFull(member_count));
        }

        let until = cx.now + DECISION_TIMEOUT;
        let session = state
            .sessions
            .entry(heartbeat.member.clone())
            .or_insert_with(|| Session::new(until));
        session.expires_at = until;
        session.joining = true;
        let waiting = WaitingHeartbeat {
            request,
            epoch: GroupEpoch::ZERO,
            until,
        };
        if let Some(former) = session.waiting.replace(waiting) {
            let result = Err(GroupError::Undecided);
            let request = former.request;
            out.push(Action::Answer { request, result });
        }

        state.pending.profiles.insert(heartbeat.member, profile);
        state.dirty = true;
        self.set_group_tenant(&heartbeat.group, &heartbeat.tenant);
        Ok(())
    }
}

fn member_with_instance<'a>(
    group: &'a ConsumerMembers,
    instance: &InstanceId,
) -> Option<&'a MemberId> {
    group
        .members
        .iter()
        .find(|(_, member)| member.profile.instance.as_ref() == Some(instance))
        .map(|(id, _)| id)
}
