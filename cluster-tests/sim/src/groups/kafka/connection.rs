//! The node's side of a Kafka consumer's connection. It completes heartbeats with the production [`Completion`].

use std::time::Duration;

use quorate_group::{
    Answer, ClassicAnswer, ClassicRequest, Completion, GroupError, Heartbeat, HeartbeatSender,
    Leave, PartialHeartbeat, classic_partitions,
};
use quorate_metadata::{ClassicMember, Tenant};
use quorate_types::{GroupEpoch, MemberId, NodeId};

use super::classic_protocol::classic_member;
use super::consumer_protocol::HeartbeatResponse;
use crate::groups::calls::CallBody;
use crate::groups::{Call, CallId, Groups, Reply};
use crate::invariants::groups::i48_running_members as running_members;
use crate::trace::note;
use crate::world::World;

impl Groups {
    /// Tells the checkers if a member's request arrives after one from a newer connection or a newer client.
    pub(crate) fn record_arrival(&mut self, call: &Call) {
        if matches!(call.body, CallBody::Commit(None, _) | CallBody::Delete) {
            return;
        }

        let slot = &mut self.slots[call.slot];
        let sender = (
            call.process_id,
            call.connection.map_or(0, |connection| connection.number),
        );
        if sender >= slot.newest_sender {
            slot.newest_sender = sender;
            return;
        }

        if matches!(call.body, CallBody::Commit(..) | CallBody::Fetch(_)) {
            return;
        }

        slot.has_late_request = true;
        if call.process_id == slot.process_id
            && matches!(call.body, CallBody::Classic(ClassicRequest::Join(_)))
            && let Some(consumer) = &mut slot.kafka
        {
            consumer.membership.session_facts.has_late_join = true;
        }
    }

    fn completion(&mut self, call: CallId) -> Option<&mut Completion> {
        let connection = self.calls.get(&call)?.connection?;
        Some(self.completions.entry(connection.number).or_default())
    }
}

impl World {
    /// Whether the process that accepted the call's connection has ended.
    pub(crate) fn is_connection_reset(&self, call: &Call) -> bool {
        call.connection.is_some_and(|connection| {
            connection.process_id == 0 || connection.process_id != self.process_id(connection.node)
        })
    }

    /// Completes a ConsumerGroupHeartbeat request, or rejects it and returns `None`.
    pub(crate) fn complete_heartbeat(
        &mut self,
        id: CallId,
        member: MemberId,
        request: PartialHeartbeat,
    ) -> Option<Heartbeat> {
        let call = self.groups.as_ref()?.calls.get(&id)?;
        let image = self.image_of(call.to)?;
        let node = call.to;
        let slot = call.slot;
        let groups = self.groups.as_deref_mut()?;
        let slot = &groups.slots[slot];
        let sender = HeartbeatSender {
            group: groups.ids[slot.group].clone(),
            member,
            client_id: String::new(),
            client_host: String::new(),
            tenant: Tenant::Privileged,
            session_timeout: Duration::from_millis(slot.profile.session_timeout_ms.into()),
            heartbeat_interval: groups.plan.timing.heartbeat_interval,
            is_worker: false,
        };
        if image.coordinator(&sender.group).coordinator != Some(node) {
            self.send_reply(id, Reply::NotCoordinator(None));
            return None;
        }

        let completion = groups.completion(id)?;
        match completion.on_request(request) {
            Ok(()) => Some(completion.heartbeat(sender)),
            Err(error) => {
                note!(self, None, "node {node} refuses {id:?}: {error}");
                self.send_reply(id, Reply::Consumer(Err(error)));
                None
            }
        }
    }

    /// Turns the coordinator's answer into the response to a ConsumerGroupHeartbeat request.
    pub(crate) fn consumer_response(
        &mut self,
        node: NodeId,
        id: CallId,
        result: Result<Answer, GroupError>,
    ) -> Option<Reply> {
        let call = self.groups.as_ref()?.calls.get(&id)?;
        let CallBody::Consumer(_, request) = &call.body else {
            return None;
        };
        if request.leave != Leave::None {
            // The client has ended.
            return None;
        }
        let is_joining = request.epoch == GroupEpoch::ZERO;

        let answer = match result {
            Ok(answer) => answer,
            Err(error) => {
                if let Err(reason) = running_members::check_refusal(self, node, id, &error) {
                    self.report_violation(None, reason);
                }
                return Some(Reply::Consumer(Err(error)));
            }
        };
        self.record_success(node, id, is_joining.then_some(answer.epoch));

        let has_assignment = self.groups.as_mut()?.completion(id)?.on_answer(&answer);
        Some(Reply::Consumer(Ok(HeartbeatResponse {
            epoch: answer.epoch,
            assignment: has_assignment.then(|| answer.assigned.into_iter().collect()),
        })))
    }

    /// Turns the coordinator's answer into the response to a classic consumer. The consumer identifies partitions by
    /// topic ID, so an assignment is resolved here, by the image in which the coordinator has found it.
    pub(crate) fn classic_response(
        &mut self,
        node: NodeId,
        id: CallId,
        result: Result<ClassicAnswer, GroupError>,
    ) -> Option<Reply> {
        match &result {
            Ok(ClassicAnswer::Joined(joined)) => {
                self.record_success(node, id, Some(joined.generation));
            }
            Ok(_) => self.record_success(node, id, None),
            Err(_) => {}
        }

        let Ok(ClassicAnswer::Synced {
            protocol,
            assignment,
            ..
        }) = result
        else {
            return Some(Reply::Classic(result));
        };

        let groups = self.groups.as_ref()?;
        let member = ClassicMember {
            assignment,
            ..classic_member(&groups.slots[groups.calls.get(&id)?.slot].profile)
        };
        let partitions = classic_partitions(&*self.image_of(node)?, &member);
        Some(Reply::Classic(Ok(ClassicAnswer::Assigned {
            protocol,
            partitions: partitions.into_iter().collect(),
        })))
    }

    /// Tells the checkers that a node has accepted a consumer's request. `joined_at` is the epoch if that was a join.
    fn record_success(&mut self, node: NodeId, id: CallId, joined_at: Option<GroupEpoch>) {
        let Some((image, groups)) = self.image_of(node).zip(self.groups.as_deref_mut()) else {
            return;
        };
        let Some(call) = groups.calls.get(&id) else {
            return;
        };

        let group = &groups.ids[call.group];
        let slot = &mut groups.slots[call.slot];
        let Some(consumer) = slot.kafka.as_deref_mut() else {
            return;
        };
        let Some(pending) = consumer.pending.filter(|pending| pending.call == id) else {
            return;
        };

        let session_facts = &mut consumer.membership.session_facts;
        if image.coordinator(group) != self.quorum.latest().coordinator(group) {
            // A replaced coordinator may hand out an assignment that the consumer has already released (I47).
            session_facts.lose_at(joined_at.unwrap_or_default());
        } else if image.consumer_members(group).is_some() {
            // The node's clock may be fast.
            let session = Duration::from_millis(slot.profile.session_timeout_ms.into());
            session_facts.safe_until = pending.sent_at + session * 7 / 8;
        }
    }
}
