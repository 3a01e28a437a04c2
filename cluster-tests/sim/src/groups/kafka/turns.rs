//! The actions of Kafka consumers: they send requests, handle responses, reconcile their partitions and leave.

use quorate_group::{ClassicAnswer, ClassicRequest, GroupError, Leave, PartialHeartbeat};
use quorate_metadata::{Committer, OffsetToCommit};
use quorate_types::{ErrorCode, NodeId, Offset, TopicPartition};
use rand::RngExt;

use super::consumer::{ClientProtocol, Connection, Consumer, PendingRequest, ProtocolKind};
use crate::environment::clock::{ms, us};
use crate::events::SimEvent;
use crate::groups::calls::CallBody;
use crate::groups::member::missing_topic;
use crate::groups::{CallId, GroupEvent, Groups, Reply, partition_names};
use crate::invariants::groups::i47_single_ownership as single_ownership;
use crate::invariants::groups::i48_running_members as running_members;
use crate::trace::note;
use crate::world::World;

impl World {
    pub(super) fn consumer_in(&mut self, slot: usize) -> Option<&mut Consumer> {
        self.groups.as_mut()?.slots[slot].kafka.as_deref_mut()
    }

    /// The part of a member's turn that is specific to Kafka consumers.
    pub(crate) fn kafka_turn(&mut self, slot: usize, commits: bool) {
        let must_reassign = self.is_converging && self.has_outdated_assignment(slot);
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };
        let reconnects = !self.is_converging && groups.rng.random_bool(groups.plan.loss_rate / 4.0);
        let Some(consumer) = groups.slots[slot].kafka.as_deref_mut() else {
            return;
        };

        match consumer.pending {
            Some(pending) if pending.timeout_at <= self.now => {
                consumer.connection = None;
                consumer.on_failure();
            }
            // The client library reconnects, and the group protocol does not notice.
            None if reconnects => consumer.connection = None,
            _ => {}
        }

        if must_reassign && let ClientProtocol::Classic(protocol) = &mut consumer.protocol {
            protocol.reassign();
        }

        consumer.is_backing_off = false;
        consumer.is_heartbeat_due = true;
        consumer.is_commit_due |= commits;
        self.advance_consumer(slot);
    }

    /// Whether a classic group is stable although nobody reads one of its partitions. As in Kafka, that happens if a
    /// static member restarts with other topics or between two rounds of a rebalance, or if a topic is recreated.
    fn has_outdated_assignment(&self, slot: usize) -> bool {
        let Some(groups) = self.groups.as_deref() else {
            return false;
        };
        let group = groups.slots[slot].group;
        let image = self.quorum.latest();
        let mut slots = groups.running_slots(group);
        image.consumer_members(&groups.ids[group]).is_none()
            && slots.all(|slot| slot.is_running && !slot.is_busy())
            && !running_members::unread_partitions(self, group).is_empty()
    }

    /// Sends the consumer's next request if one is due, and schedules the end of a new reconciliation.
    fn advance_consumer(&mut self, slot: usize) {
        if let Some(body) = self.next_request_of(slot) {
            self.send_on_connection(slot, body);
        }

        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };
        let process_id = groups.slots[slot].process_id;
        let Some(consumer) = groups.slots[slot].kafka.as_deref_mut() else {
            return;
        };

        if let Some(reconciliation) = &mut consumer.membership.reconciliation
            && reconciliation.until.is_none()
        {
            let is_slow =
                !self.is_converging && groups.rng.random_bool(groups.plan.slow_revocation_rate);
            let max_us = if is_slow {
                [40_000, 100_000, 400_000][groups.rng.random_range(0..3)]
            } else {
                2_000
            };
            let wait = us(groups.rng.random_range(0..max_us));
            reconciliation.until = Some(self.now + wait);
            consumer.is_commit_due = true;

            let is_revoking = !consumer
                .membership
                .reading
                .is_subset(&reconciliation.target);
            self.schedule(
                wait,
                SimEvent::Group(GroupEvent::Reconciled { slot, process_id }),
            );
            if is_slow && is_revoking {
                self.try_to_convert(slot);
            }
        }
    }

    /// Starts a member with the consumer protocol in a free slot while a classic one is slow to revoke. By chance alone,
    /// hardly any group would be converted between the two rounds of a cooperative rebalance.
    fn try_to_convert(&mut self, revoking_slot: usize) {
        let Some(groups) = self.groups.as_deref() else {
            return;
        };

        let revoking = &groups.slots[revoking_slot];
        let id = &groups.ids[revoking.group];
        let mut slots = groups.slots.iter();
        if self.quorum.latest().consumer_members(id).is_none()
            && let Some(slot) =
                slots.position(|slot| slot.group == revoking.group && !slot.is_running)
        {
            self.start_client(slot, revoking.topics().clone(), ProtocolKind::Consumer);
        }
    }

    fn next_request_of(&mut self, slot: usize) -> Option<CallBody> {
        let image = self.quorum.latest();
        let Groups {
            slots,
            ids,
            subscriptions,
            ..
        } = self.groups.as_deref_mut()?;
        let slot = &mut slots[slot];
        let consumer = slot.kafka.as_deref_mut()?;
        if consumer.pending.is_some() || consumer.is_backing_off {
            return None;
        }

        if let ClientProtocol::Classic(protocol) = &mut consumer.protocol {
            protocol.advance(&mut consumer.membership, &slot.profile, image);
        }

        if !std::mem::take(&mut consumer.is_heartbeat_due) && !consumer.has_urgent_request() {
            // The checkers do not look at the offsets (I12), so any increasing number will do.
            return commit_request(consumer, Offset::new(self.now.as_millis() as u64));
        }

        let membership = &mut consumer.membership;
        Some(match &mut consumer.protocol {
            ClientProtocol::Consumer(protocol) => {
                let request = protocol.next_request(membership, &slot.profile);
                CallBody::Consumer(membership.id.clone()?, request)
            }
            ClientProtocol::Classic(protocol) => {
                let group = ids[slot.group].clone();
                let profile = &slot.profile;
                let request =
                    protocol.next_request(group, membership, profile, image, subscriptions);
                CallBody::Classic(request)
            }
        })
    }

    /// Connects to the coordinator, or to a node that was the coordinator according to another node's old image.
    fn connect_to_coordinator(&mut self, slot: usize) -> Option<Connection> {
        let groups = self.groups.as_deref_mut()?;
        let id = groups.ids[groups.slots[slot].group].clone();
        let bootstrap_node = NodeId::new(groups.rng.random_range(1..=self.plan.nodes));
        groups.last_connection += 1;
        let number = groups.last_connection;

        let image = match self.image_of(bootstrap_node) {
            Some(image) if !self.is_converging => image,
            _ => self.quorum.latest().clone(),
        };
        let node = image.coordinator(&id).coordinator.unwrap_or(bootstrap_node);
        Some(Connection {
            number,
            node,
            process_id: self.process_id(node),
        })
    }

    fn send_on_connection(&mut self, slot: usize, body: CallBody) -> Option<()> {
        let connection = self.consumer_in(slot)?.connection;
        let connection = connection.or_else(|| self.connect_to_coordinator(slot))?;
        let groups = self.groups.as_deref_mut()?;
        let member = &groups.slots[slot];
        let mut timeout = ms(groups.rng.random_range(30..150));
        if matches!(body, CallBody::Classic(ClassicRequest::Join(_))) && groups.rng.random_bool(0.8)
        {
            timeout += ms(member.profile.rebalance_timeout_ms.into());
        }

        note!(
            self,
            None,
            "member {} sends CallId({}) on connection {} to node {}: {}",
            member.id(),
            groups.next_call + 1,
            connection.number,
            connection.node,
            crate::groups::describe_request(&body)
        );

        let call = self.send_call(slot, connection.node, Some(connection), body)?;
        let sent_at = self.now;
        let consumer = self.consumer_in(slot)?;
        consumer.connection = Some(connection);
        consumer.pending = Some(PendingRequest {
            call,
            sent_at,
            timeout_at: sent_at + timeout,
        });
        Some(())
    }

    /// Sends the last request of a consumer that has stopped reading. It does not wait for a pending response.
    pub(crate) fn kafka_leave(&mut self, slot: usize, leave: Leave) {
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };
        let member = &mut groups.slots[slot];
        let Some(consumer) = member.kafka.as_deref_mut() else {
            return;
        };
        let Some(id) = consumer.membership.id.clone() else {
            return;
        };

        if consumer.pending.is_some() {
            consumer.connection = None;
        }

        let body = if !consumer.is_classic() {
            let request = PartialHeartbeat {
                leave,
                ..PartialHeartbeat::default()
            };
            CallBody::Consumer(id, request)
        } else if leave == Leave::Permanent {
            CallBody::Classic(ClassicRequest::Leave {
                group: groups.ids[member.group].clone(),
                member: Some(id),
                instance: member.profile.instance.clone(),
            })
        } else {
            // A static member sends no request when it stops.
            return;
        };
        self.send_on_connection(slot, body);
    }

    pub(crate) fn kafka_reply(&mut self, slot: usize, call: CallId, reply: Reply) {
        let image = self.quorum.latest();
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };

        let member = &mut groups.slots[slot];
        let id = &groups.ids[member.group];
        let Some(consumer) = member.kafka.as_deref_mut() else {
            return;
        };
        let Some(pending) = consumer.pending.take_if(|pending| pending.call == call) else {
            return;
        };

        let membership = &mut consumer.membership;
        match (reply, &mut consumer.protocol) {
            (Reply::Consumer(Ok(response)), ClientProtocol::Consumer(protocol)) => {
                consumer.confirmed_at = pending.sent_at;
                protocol.on_response(membership, response);
            }
            (Reply::Classic(Ok(answer)), ClientProtocol::Classic(protocol)) => {
                consumer.confirmed_at = pending.sent_at;
                match answer {
                    ClassicAnswer::Joined(joined) => {
                        let group = image.group(id);
                        if group.is_none_or(|group| !group.members.contains(&joined.member))
                            || joined.generation < groups.running.last_generation
                        {
                            membership.session_facts.lose_at(joined.generation);
                        }
                        protocol.on_joined(membership, joined, image, &groups.subscriptions);
                    }
                    ClassicAnswer::Assigned { partitions, .. } => {
                        protocol.on_assigned(membership, partitions.into_iter().collect());
                    }
                    ClassicAnswer::Synced { .. } | ClassicAnswer::Done => {}
                }
            }
            (Reply::Consumer(Err(error)) | Reply::Classic(Err(error)), _) => {
                return self.kafka_error(slot, &error);
            }
            (Reply::Commit, _) => {}
            _ => {
                consumer.connection = None;
                consumer.on_failure();
            }
        }
        self.advance_consumer(slot);
    }

    fn kafka_error(&mut self, slot: usize, error: &GroupError) {
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };
        let Some(consumer) = groups.slots[slot].kafka.as_deref_mut() else {
            return;
        };

        let membership = &mut consumer.membership;
        let rejoins = match &mut consumer.protocol {
            ClientProtocol::Classic(protocol) => protocol.on_error(membership, error),
            ClientProtocol::Consumer(protocol) => {
                let code = error.code();
                let is_fenced =
                    [ErrorCode::UnknownMemberId, ErrorCode::FencedMemberEpoch].contains(&code);
                if is_fenced {
                    protocol.on_fenced(membership);
                }
                is_fenced
            }
        };
        if rejoins {
            return self.advance_consumer(slot);
        }

        match error.code() {
            ErrorCode::RequestTimedOut => consumer.on_failure(),
            ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable => {
                // The client looks for the coordinator, and may keep its connection if it finds the same one.
                if *error != GroupError::Incomplete
                    && (self.is_converging || groups.rng.random_bool(0.7))
                {
                    consumer.connection = None;
                }
                consumer.on_failure();
            }
            // The client ends, and its supervisor starts another one.
            ErrorCode::UnreleasedInstanceId | ErrorCode::FencedInstanceId => {
                let id = groups.slots[slot].id();
                note!(self, None, "member {id} ends: {error}");
                groups.running.last_expelled = Some(id.clone());
                self.end_member(slot);
            }
            code => {
                let id = groups.slots[slot].id();
                let reason = format!("G4 error codes: {id} gets {code}: {error}");
                self.report_violation(None, reason);
            }
        }
    }

    /// Ends a consumer's reconciliation, unless it has lost its partitions since that was scheduled.
    pub(crate) fn reconciled(&mut self, slot: usize, process_id: u64) {
        if !self.is_awake(slot, process_id, || GroupEvent::Reconciled {
            slot,
            process_id,
        }) {
            return;
        }
        let now = self.now;
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };

        let image = self.quorum.latest();
        let member = &mut groups.slots[slot];
        let is_server_assigned = image.consumer_members(&groups.ids[member.group]).is_some();
        let Some(consumer) = member.kafka.as_deref_mut() else {
            return;
        };

        let membership = &mut consumer.membership;
        let reconciliation = &mut membership.reconciliation;
        let Some(reconciliation) = reconciliation
            .take_if(|reconciliation| reconciliation.until.is_some_and(|until| until <= now))
        else {
            return;
        };

        let added = reconciliation.target.difference(&membership.reading);
        let added: Vec<TopicPartition> = added.copied().collect();
        membership.reading = reconciliation.target;
        let count = added.len() as u64;
        self.counts.assigned += count;

        match &mut consumer.protocol {
            ClientProtocol::Consumer(protocol) => {
                protocol.on_reconciled();
                // Changing the subscription now revokes partitions that the report does not list, although the consumer
                // is about to take them (G1). By chance alone, that would hardly ever happen.
                if protocol.has_deferred_partitions(membership)
                    && !self.is_converging
                    && groups.rng.random_bool(0.5)
                {
                    member.profile.topics = missing_topic();
                }
                self.counts.assigned_by_consumer_protocol += count;
            }
            ClientProtocol::Classic(_) if is_server_assigned => {
                self.counts.assigned_in_mixed_groups += count;
            }
            ClientProtocol::Classic(_) => {}
        }

        note!(
            self,
            None,
            "member {} reads {}",
            member.id(),
            partition_names(&member.owned_partitions(now).collect::<Vec<_>>())
        );

        if let Err((partition, reason)) = single_ownership::check(&groups.slots, slot, &added, now)
        {
            self.report_violation(Some(partition), reason);
        }
        self.advance_consumer(slot);
    }
}

/// The consumer's commit, if one is due.
fn commit_request(consumer: &mut Consumer, offset: Offset) -> Option<CallBody> {
    if !std::mem::take(&mut consumer.is_commit_due) {
        return None;
    }

    let membership = &consumer.membership;
    let partitions = match &mut consumer.offset_map {
        Some(map) => {
            map.extend(&membership.reading);
            map
        }
        None => &membership.reading,
    };
    if partitions.is_empty() {
        return None;
    }

    let items = partitions.iter().map(|partition| OffsetToCommit {
        partition: *partition,
        offset: Some(offset.into()),
        leader_epoch: None,
        metadata: String::new(),
    });
    let committer = Committer {
        member: membership.id.clone()?,
        epoch: membership.epoch,
        sequence: None,
    };
    Some(CallBody::Commit(Some(committer), items.collect()))
}
