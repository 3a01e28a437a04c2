//! Delivers the calls from members to nodes, and their replies.

use quorate_types::NodeId;

use super::calls::{Call, CallBody, CallId, NetworkState, Reply, Route};
use super::{Connection, GroupEvent};
use crate::environment::clock::us;
use crate::events::SimEvent;
use crate::world::World;

impl World {
    /// The node that receives an event, and the ID of its process if no other process may receive it.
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

    pub(super) fn network_state(&self) -> NetworkState {
        if self.is_converging {
            NetworkState::Healthy
        } else {
            NetworkState::Faulty
        }
    }

    /// Calls the node that the member believes to be its coordinator.
    pub(super) fn call_coordinator(&mut self, slot: usize, body: CallBody) -> Option<CallId> {
        let to = self.groups.as_ref()?.slots[slot].coordinator;
        self.call_node(slot, to, body)
    }

    pub(super) fn call_node(&mut self, slot: usize, to: NodeId, body: CallBody) -> Option<CallId> {
        self.send_call(slot, to, None, body)
    }

    pub(super) fn send_call(
        &mut self,
        slot: usize,
        to: NodeId,
        connection: Option<Connection>,
        body: CallBody,
    ) -> Option<CallId> {
        let now = self.now;
        let network = self.network_state();
        let route = match body {
            _ if connection.is_some() => Route::Connection,
            CallBody::Commit(..) | CallBody::Delete => Route::Forwarded,
            _ => Route::Direct,
        };
        let groups = self.groups.as_mut()?;
        groups.next_call += 1;

        let id = CallId(groups.next_call);
        let member = &groups.slots[slot];
        let call = Call {
            slot,
            process_id: member.process_id,
            group: member.group,
            to,
            connection,
            incarnation: member.core.incarnation(),
            sent: member.clock.now(now),
            body,
        };

        let is_blocked = groups.is_connection_blocked(slot, to, now);
        let is_commit = matches!(call.body, CallBody::Commit(Some(_), _));
        groups.calls.insert(id, call);
        let mut delays = if is_blocked {
            Vec::new()
        } else {
            groups.draw_arrival_delays(route, network)
        };
        if is_commit && let Some(client) = &mut groups.slots[slot].classic {
            delays.truncate(1);
            for wait in &mut delays {
                client.last_commit_arrival = (now + *wait).max(client.last_commit_arrival + us(1));
                *wait = client.last_commit_arrival - now;
            }
        }

        for wait in delays {
            self.schedule(wait, SimEvent::Group(GroupEvent::CallArrives { call: id }));
        }
        Some(id)
    }

    /// Whether a Kafka consumer has sent the call.
    pub(super) fn is_on_connection(&self, call: CallId) -> bool {
        let call = self
            .groups
            .as_ref()
            .and_then(|groups| groups.calls.get(&call));
        call.is_some_and(|call| call.connection.is_some())
    }

    pub(super) fn send_reply(&mut self, call: CallId, reply: Reply) {
        let now = self.now;
        let network = self.network_state();
        let Some(groups) = self.groups.as_mut() else {
            return;
        };
        let Some(request) = groups.calls.get(&call) else {
            return;
        };

        let route = request
            .connection
            .map_or(Route::Direct, |_| Route::Connection);
        let delays = if groups.is_connection_blocked(request.slot, request.to, now) {
            Vec::new()
        } else {
            groups.draw_arrival_delays(route, network)
        };
        for wait in delays {
            let event = GroupEvent::ReplyArrives {
                call,
                reply: Box::new(reply.clone()),
            };
            self.schedule(wait, SimEvent::Group(event));
        }
    }
}
