//! Handles heartbeats. With them, a member joins, keeps its session, reports what it owns, and leaves.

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
        beat: Heartbeat,
        out: &mut Vec<Action>,
    ) {
        self.detect_pause(cx);
        let id = beat.group.clone();
        match self.handle_heartbeat(cx, request, beat, out) {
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
        beat: Heartbeat,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        self.check(cx, &beat.group)?;
        let image = Arc::clone(&self.image);
        let group = image.group(&beat.group).map(|group| &**group);
        let registered = group
            .and_then(|known| known.members.consumer())
            .and_then(|consumer| consumer.members.get(&beat.member));
        let Some(member) = registered else {
            return self.join(cx, request, beat, group, out);
        };
        if beat.epoch > member.epoch {
            let current = member.epoch;
            return Err(GroupError::FencedEpoch { current });
        }
        if let Some(profile) = &beat.profile
            && profile.topics != member.profile.topics
            && beat.leave == Leave::No
        {
            self.check_memory(&beat.tenant, profile_memory(profile))?;
            self.set_client(&beat.group, &beat.tenant);
        }

        let will_return = beat.leave == Leave::ForNow && member.profile.instance.is_some();
        let leaves = beat.leave != Leave::No && !will_return;
        let state = self.groups.entry(beat.group.clone()).or_default();
        if state.is_being_removed(&beat.member, cx.now)
            && !leaves
            && !is_injected(Bug::AnswerRemovedMember)
        {
            return Err(GroupError::UnknownMember(beat.member));
        }
        let expires_at = cx.now + session_timeout(member);
        let session = state
            .sessions
            .entry(beat.member.clone())
            .or_insert_with(|| Session::new(expires_at));
        session.expires_at = session.expires_at.max(expires_at);
        if let Some(waiting) = session.waiting.take() {
            let result = Ok(self.timing.answer(member));
            let request = waiting.request;
            out.push(Action::Answer { request, result });
        }
        if leaves {
            state.pending.removed.insert(beat.member.clone());
            let until = cx.now + DECISION_TIMEOUT;
            if let Some((former, _)) = state.leaving.insert(beat.member, (request, until)) {
                let result = Err(GroupError::Undecided);
                let request = former;
                out.push(Action::Answer { request, result });
            }
            state.dirty = true;
            return Ok(());
        }
        session.away = will_return;
        if will_return {
            let result = Ok(self.timing.answer(member));
            out.push(Action::Answer { request, result });
            return Ok(());
        }
        session.waiting = Some(WaitingHeartbeat {
            request,
            epoch: beat.epoch,
            until: self.timing.answer_at(cx.now, beat.wait),
        });
        state.add_reported_changes(member, beat);
        Ok(())
    }

    fn join(
        &mut self,
        cx: &Context<'_>,
        request: RequestId,
        beat: Heartbeat,
        group: Option<&Group>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        if beat.leave != Leave::No {
            return Err(match group {
                Some(_) => GroupError::UnknownMember(beat.member),
                None => GroupError::UnknownGroup(beat.group),
            });
        }
        if beat.epoch > GroupEpoch::ZERO {
            return Err(GroupError::UnknownMember(beat.member));
        }
        let Some(profile) = beat.profile else {
            let message =
                "a joining member must specify the topics that it subscribes to".to_owned();
            return Err(GroupError::Invalid(message));
        };
        self.check_joinable(&beat.tenant, group, |members| members.consumer().is_some())?;
        self.check_memory(&beat.tenant, profile_memory(&profile))?;

        let members = group.and_then(|known| known.members.consumer());
        let state = self.groups.entry(beat.group.clone()).or_default();
        let joining = state
            .pending
            .profiles
            .keys()
            .filter(|id| **id != beat.member)
            .filter(|id| members.is_none_or(|consumer| !consumer.members.contains_key(*id)));
        let count = members.map_or(0, |consumer| consumer.members.len()) + joining.count();
        let joining_as = |instance| state.is_instance_joining(instance, &beat.member);
        if profile.instance.as_ref().is_some_and(joining_as) {
            return Err(GroupError::UnreleasedInstance);
        }
        let predecessor = profile
            .instance
            .as_ref()
            .and_then(|instance| member_with_instance(members?, instance));
        if let Some(former) = predecessor {
            let session = state.sessions.get(former);
            if session.is_none_or(|known| !known.away) {
                return Err(GroupError::UnreleasedInstance);
            }
            state.pending.removed.insert(former.clone());
        } else if count >= self.timing.max_members {
            return Err(GroupError::GroupFull(count));
        }
        let until = cx.now + DECISION_TIMEOUT;
        let session = state
            .sessions
            .entry(beat.member.clone())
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
        state.pending.profiles.insert(beat.member, profile);
        state.dirty = true;
        self.set_client(&beat.group, &beat.tenant);
        Ok(())
    }
}

fn member_with_instance<'a>(
    group: &'a ConsumerMembers,
    instance: &InstanceId,
) -> Option<&'a MemberId> {
    let mut members = group.members.iter();
    let found = members.find(|(_, member)| member.profile.instance.as_ref() == Some(instance));
    found.map(|(id, _)| id)
}
