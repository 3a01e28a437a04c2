//! Serves members of the classic protocol in a group whose partitions the coordinator assigns (G8).
//!
//! The member epoch takes the place of the generation. A member must rejoin whenever its epoch changes. Its
//! JoinGroup request reports the partitions that it still reads, and the SyncGroup response has its new assignment.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{ConsumerMembers, Member, Tenant};
use quorate_types::{GroupEpoch, GroupId, InstanceId, MemberId};

use super::Coordinator;
use super::heartbeats::{DECISION_TIMEOUT, is_being_replaced};
use crate::classic::consumer_protocol::{CONSUMER, Subscription, existing_partitions};
use crate::classic::conversion::member_profile;
use crate::classic::events::{ClassicAnswer, ClassicCaller, ClassicRequest, Join};
use crate::events::{Action, Context, GroupError, Heartbeat, Leave, RequestId};
use crate::responder::Responder;
use crate::timing::session_timeout;

impl Coordinator {
    /// Returns `Some` for a heartbeat or a sync. Join and leave return `None`, and respond through `out`, now or later.
    pub(super) fn handle_in_mixed_group(
        &mut self,
        cx: &Context<'_>,
        request_id: RequestId,
        request: ClassicRequest,
        members: &ConsumerMembers,
        out: &mut Vec<Action>,
    ) -> Result<Option<ClassicAnswer>, GroupError> {
        let (responder, heartbeat) = match request {
            ClassicRequest::Join(join) => self.translate_join(request_id, *join, members)?,
            ClassicRequest::Leave {
                group,
                member,
                instance,
            } => {
                let heartbeat = translate_leave(group, member, instance.as_ref(), members)?;
                (Responder::LeaveGroup(request_id), heartbeat)
            }
            ClassicRequest::Sync { caller, .. } => {
                let member = self.check_classic_member(cx, &caller, members)?;
                let assignor = member.profile.protocol.classic_assignor();
                return Ok(Some(ClassicAnswer::Assigned {
                    protocol: assignor.unwrap_or_default().to_owned(),
                    partitions: member.assigned().collect(),
                }));
            }
            ClassicRequest::Heartbeat(caller) => {
                let member = self.check_classic_member(cx, &caller, members)?;
                return match member.revoking().next() {
                    Some(_) => Err(GroupError::Rebalancing),
                    None => Ok(Some(ClassicAnswer::Done)),
                };
            }
        };
        self.handle_heartbeat(cx, responder, heartbeat, out);
        Ok(None)
    }

    /// Translates a JoinGroup request into a heartbeat with the member's current epoch.
    fn translate_join(
        &self,
        request: RequestId,
        join: Join,
        members: &ConsumerMembers,
    ) -> Result<(Responder, Heartbeat), GroupError> {
        let bytes = join.max_member_bytes();
        let limit = self.timing.max_classic_bytes;
        if bytes > limit {
            return Err(GroupError::TooLarge { bytes, limit });
        }
        let (Some((assignor, metadata)), CONSUMER) = (join.protocols.first(), &*join.protocol_type)
        else {
            return Err(GroupError::OtherProtocol);
        };
        let subscription = Subscription::parse(metadata).ok_or(GroupError::OtherProtocol)?;
        let profile = member_profile(&join.profile, assignor, &subscription);
        let profile = profile.map_err(|_| GroupError::OtherProtocol)?;
        let owned = existing_partitions(&self.image, &subscription.owned);
        // This must not depend on `owned`, or the response would reveal whether a topic exists (SEC-26).
        let owns_nothing = subscription
            .owned
            .iter()
            .all(|(_, numbers)| numbers.is_empty());

        let instance = join.profile.instance.as_ref();
        let (id, member) = match join.member {
            None if join.requires_known_member_id && instance.is_none() => {
                return Err(GroupError::MemberIdRequired(join.new_id));
            }
            None => (join.new_id, None),
            Some(id) => match classic_member(members, &id, instance) {
                Ok(member) => (id, Some(member)),
                // A new member is not remembered between its two requests. One that still reads partitions is not new,
                // and must learn that it has lost them.
                Err(GroupError::UnknownMember(_)) if instance.is_none() && owns_nothing => {
                    (id, None)
                }
                Err(error) => return Err(error),
            },
        };

        // If the request changes the group, the current epoch is about to be outdated, so wait for the next one.
        let wait = match member {
            Some(member)
                if member.profile.topics != profile.topics
                    || member
                        .revoking()
                        .any(|partition| !owned.contains(&partition)) =>
            {
                DECISION_TIMEOUT.min(session_timeout(member) / 2)
            }
            _ => Duration::ZERO,
        };
        let responder = Responder::JoinGroup {
            request,
            member: id.clone(),
            assignor: assignor.clone(),
        };
        let heartbeat = Heartbeat {
            group: join.group,
            member: id,
            epoch: member.map_or(GroupEpoch::ZERO, |member| member.epoch),
            owned,
            in_use: BTreeSet::new(),
            profile: Some(profile),
            leave: Leave::None,
            wait,
            tenant: join.tenant,
        };
        Ok((responder, heartbeat))
    }

    /// Extends the session of the sender of a SyncGroup or Heartbeat request, and checks that its epoch is current.
    fn check_classic_member<'a>(
        &mut self,
        cx: &Context<'_>,
        caller: &ClassicCaller,
        members: &'a ConsumerMembers,
    ) -> Result<&'a Member, GroupError> {
        let member = classic_member(members, &caller.member, caller.instance.as_ref())?;
        if caller.generation > member.epoch {
            let current = member.epoch;
            return Err(GroupError::IllegalGeneration { current });
        }

        let state = self.groups.entry(caller.group.clone()).or_default();
        if state.is_being_removed(&caller.member, cx.now) {
            return Err(if is_being_replaced(state, member) {
                GroupError::FencedInstance
            } else {
                GroupError::UnknownMember(caller.member.clone())
            });
        }
        state.extend_session(&caller.member, member, cx.now);

        if caller.generation < member.epoch {
            return Err(GroupError::Rebalancing);
        }
        Ok(member)
    }
}

/// Looks up a member that uses the classic protocol.
fn classic_member<'a>(
    members: &'a ConsumerMembers,
    id: &MemberId,
    instance: Option<&InstanceId>,
) -> Result<&'a Member, GroupError> {
    match members.members.get(id).map(Arc::as_ref) {
        Some(member) if member.profile.protocol.is_classic() => Ok(member),
        None if instance.is_some_and(|instance| members.with_instance(instance).is_some()) => {
            Err(GroupError::FencedInstance)
        }
        _ => Err(GroupError::UnknownMember(id.clone())),
    }
}

/// Translates a LeaveGroup request. Admin tools also send it, to remove members of either of Kafka's protocols.
fn translate_leave(
    group: GroupId,
    id: Option<MemberId>,
    instance: Option<&InstanceId>,
    members: &ConsumerMembers,
) -> Result<Heartbeat, GroupError> {
    let holder = instance.and_then(|instance| members.with_instance(instance));
    let id = match (id, holder) {
        (Some(id), Some((holder, _))) if id != *holder => return Err(GroupError::FencedInstance),
        (Some(id), _) => id,
        (None, Some((holder, _))) => holder.clone(),
        (None, None) => return Err(GroupError::UnknownInstance),
    };

    // A running gRPC member reads until its session ends, so it must keep its partitions for that long (M24).
    let profile = members.members.get(&id).map(|member| &member.profile);
    if profile.is_none_or(|profile| profile.protocol.is_grpc() && !profile.is_away) {
        return Err(GroupError::UnknownMember(id));
    }

    Ok(Heartbeat {
        group,
        member: id,
        epoch: GroupEpoch::ZERO,
        owned: BTreeSet::new(),
        in_use: BTreeSet::new(),
        profile: None,
        leave: Leave::Permanent,
        wait: Duration::ZERO,
        // Leaving charges nothing to anybody.
        tenant: Tenant::Privileged,
    })
}
