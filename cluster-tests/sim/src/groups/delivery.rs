//! Sending the calls of members to nodes, and the replies back.

use quorate_types::NodeId;

use super::calls::{Call, CallBody, CallId, Reply, Route};
use super::{Connection, GroupEvent};
use crate::environment::clock::us;
use crate::events::SimEvent;
use crate::world::World;

impl World {
    /// The node that an event is for, and the process number if only that process may take it.
    pub(crate) fn recipient_of_group_event(
        &self,
        event: &GroupEvent,
    ) -> Option<(NodeId, Option<u64>)> {
        match event {
            GroupEvent::Tick { node, process_id }
            | GroupEvent::Propose { node, process_id }
            | GroupEvent::ReadConfirmed {
                node, process_id, ..
            } => Some((*node, Some(*process_id))),
            GroupEvent::CallArrives { call } => {
                let groups = self.groups.as_ref()?;
                Some((groups.calls.get(call)?.to, None))
            }
            _ => None,
        }
    }

    /// Calls the node that the member believes to be its coordinator.
    pub(super) fn call_coordinator(&mut self, seat: usize, body: CallBody) -> Option<CallId> {
        let to = self.groups.as_ref()?.seats[seat].to;
        self.call_node(seat, to, body)
    }

    pub(super) fn call_node(&mut self, seat: usize, to: NodeId, body: CallBody) -> Option<CallId> {
        self.send_call(seat, to, None, body)
    }

    pub(super) fn send_call(
        &mut self,
        seat: usize,
        to: NodeId,
        connection: Option<Connection>,
        body: CallBody,
    ) -> Option<CallId> {
        let (now, is_converging) = (self.now, self.is_converging);
        let route = match body {
            _ if connection.is_some() => Route::Connection,
            CallBody::Commit(..) | CallBody::Delete => Route::Forwarded,
            _ => Route::Direct,
        };
        let groups = self.groups.as_mut()?;
        groups.next_call += 1;
        let id = CallId(groups.next_call);
        let member = &groups.seats[seat];
        let call = Call {
            seat,
            process_id: member.process_id,
            group: member.group,
            to,
            connection,
            incarnation: member.core.incarnation(),
            sent: member.clock.now(now),
            body,
        };
        let cut = groups.is_cut(seat, to, now);
        let is_commit = matches!(call.body, CallBody::Commit(Some(_), _));
        groups.calls.insert(id, call);
        let mut ways = if cut {
            Vec::new()
        } else {
            groups.arrival_delays(route, is_converging)
        };
        if is_commit && let Some(program) = &mut groups.seats[seat].classic {
            ways.truncate(1);
            for wait in &mut ways {
                program.commit_arrives = (now + *wait).max(program.commit_arrives + us(1));
                *wait = program.commit_arrives - now;
            }
        }
        for wait in ways {
            self.schedule(wait, SimEvent::Group(GroupEvent::CallArrives { call: id }));
        }
        Some(id)
    }

    /// Whether a Kafka consumer has sent the call.
    pub(super) fn is_on_connection(&self, call: CallId) -> bool {
        let call = self.groups.as_ref().and_then(|it| it.calls.get(&call));
        call.is_some_and(|call| call.connection.is_some())
    }

    pub(super) fn reply(&mut self, call: CallId, reply: Reply) {
        let (now, is_converging) = (self.now, self.is_converging);
        let Some(groups) = self.groups.as_mut() else {
            return;
        };
        let Some(sent) = groups.calls.get(&call) else {
            return;
        };
        let route = sent.connection.map_or(Route::Direct, |_| Route::Connection);
        let ways = if groups.is_cut(sent.seat, sent.to, now) {
            Vec::new()
        } else {
            groups.arrival_delays(route, is_converging)
        };
        for wait in ways {
            let answered = GroupEvent::ReplyArrives {
                call,
                reply: Box::new(reply.clone()),
            };
            self.schedule(wait, SimEvent::Group(answered));
        }
    }
}
