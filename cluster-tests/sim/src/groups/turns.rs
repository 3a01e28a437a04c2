//! What members do: they start, read, send heartbeats, commit and leave.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_group::{Heartbeat, Leave, PartitionState};
use quorate_metadata::{CommittedPosition, Committer, OffsetToCommit, Tenant};
use quorate_types::{NodeId, TopicName, TopicPartition};
use rand::RngExt;

use super::calls::CallBody;
use super::{GroupEvent, Groups, ProtocolKind, StartMode};
use crate::environment::clock::{ms, us};
use crate::events::SimEvent;
use crate::groups::member::missing_topic;
use crate::trace::note;
use crate::world::World;

/// The number of unanswered heartbeats after which a member tries another node.
const MAX_UNANSWERED_HEARTBEATS: u32 = 3;

impl World {
    /// Schedules the start of all members, and the first fault.
    pub(crate) fn start_groups(&mut self) {
        let Some(groups) = &mut self.groups else {
            return;
        };

        let mut starts = Vec::new();
        for (slot, member) in groups.slots.iter().enumerate() {
            // Some Kafka consumers should find a running group, which they rebalance or convert.
            let has_kafka = groups.plan.groups[member.group].kafka.is_some();
            let max_delay_us = if has_kafka { 150_000 } else { 60_000 };
            starts.push((slot, us(groups.rng.random_range(0..max_delay_us))));
        }

        let first_fault = groups.plan.max_fault_gap;
        for (slot, wait) in starts {
            self.schedule(wait, SimEvent::Group(GroupEvent::StartMember { slot }));
        }
        self.schedule(first_fault, SimEvent::Group(GroupEvent::Fault));
    }

    /// Draws the topics that a client subscribes to, which are usually all of them.
    fn draw_topics(&mut self) -> BTreeSet<TopicName> {
        let names: Vec<TopicName> = self.topics.iter().map(|topic| topic.name.clone()).collect();
        let Some(groups) = &mut self.groups else {
            return BTreeSet::new();
        };

        let takes_all = groups.rng.random_bool(0.7);
        let topics: BTreeSet<TopicName> = names
            .iter()
            .filter(|_| takes_all || groups.rng.random_bool(0.6))
            .cloned()
            .collect();
        if topics.is_empty() {
            missing_topic()
        } else {
            topics
        }
    }

    pub(crate) fn start_member(&mut self, slot: usize) {
        let topics = self.draw_topics();
        let network = self.network_state();
        let nodes = self.plan.nodes;
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };

        let coordinator = NodeId::new(groups.rng.random_range(1..=nodes));
        let member = &mut groups.slots[slot];
        if member.is_running || member.has_ended || groups.start_mode == StartMode::Manual {
            return;
        }

        member.coordinator = coordinator;
        let kind = match &groups.plan.groups[member.group].kafka {
            Some(plan) => plan.draw_protocol(self.now, network, &mut groups.rng),
            None => ProtocolKind::Grpc,
        };
        self.start_client(slot, topics, kind);
    }

    pub(super) fn start_client(
        &mut self,
        slot: usize,
        topics: BTreeSet<TopicName>,
        kind: ProtocolKind,
    ) {
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };

        let member = &mut groups.slots[slot];
        member.start(topics);
        if let Some(plan) = &groups.plan.groups[member.group].kafka {
            member.use_protocol(kind, plan, &mut groups.rng);
        }

        let process_id = member.process_id;
        note!(self, None, "member {} starts: {kind:?}", member.id());
        self.member_turn(slot, process_id);
    }

    /// Whether the client can handle an event now. If the client is paused, this defers the event.
    pub(super) fn is_awake(
        &mut self,
        slot: usize,
        process_id: u64,
        event: impl FnOnce() -> GroupEvent,
    ) -> bool {
        let now = self.now;
        let Some(groups) = &mut self.groups else {
            return false;
        };
        let member = &mut groups.slots[slot];
        if !member.is_running || member.process_id != process_id {
            return false;
        }
        if member.paused_until > now {
            member.deferred_until = member.deferred_until.max(member.paused_until);
            let wait = member.paused_until - now;
            self.schedule(wait, SimEvent::Group(event()));
            return false;
        }

        // A real client checks for the end of its session before it does anything else.
        member.core.expire(member.clock.now(now));
        true
    }

    pub(crate) fn member_turn(&mut self, slot: usize, process_id: u64) {
        if !self.is_awake(slot, process_id, || GroupEvent::MemberTurn {
            slot,
            process_id,
        }) {
            return;
        }

        let now = self.now;
        let is_converging = self.is_converging;
        let Some(groups) = &mut self.groups else {
            return;
        };

        let Groups {
            rng, slots, plan, ..
        } = &mut **groups;
        let member = &mut slots[slot];
        if !member.long_polls {
            member.core.on_sign_of_life(member.clock.now(now));
        }

        member.poll(rng);
        let must_commit = member.core.has_revoked();
        let interval_us = plan.timing.heartbeat_interval.as_micros() as u64;
        let wait = us(rng.random_range(interval_us / 2..=interval_us));
        let leaves = !is_converging && rng.random_bool(plan.leave_rate);
        let is_temporary = member.is_static() && rng.random_bool(0.7);
        let resubscribes = !is_converging && rng.random_bool(plan.resubscribe_rate);
        let commits = rng.random_bool(0.35) || must_commit;
        let is_kafka = member.kafka.is_some();
        if !is_kafka {
            if commits {
                self.commit_offsets(slot);
            }
            self.fetch_offsets(slot);
        }

        if leaves {
            let leave = if is_temporary {
                Leave::Temporary
            } else {
                Leave::Permanent
            };
            return self.leave(slot, leave);
        }

        if resubscribes {
            let topics = self.draw_topics();
            if let Some(groups) = &mut self.groups {
                groups.slots[slot].profile.topics = topics;
            }
        }

        if is_kafka {
            self.kafka_turn(slot, commits);
        } else {
            self.send_member_heartbeat(slot, Leave::None);
        }

        self.schedule(
            wait,
            SimEvent::Group(GroupEvent::MemberTurn { slot, process_id }),
        );
    }

    pub(super) fn send_member_heartbeat(&mut self, slot: usize, leave: Leave) {
        let now = self.now;
        let nodes = self.plan.nodes;
        let is_classic = |groups: &Groups| groups.slots[slot].classic.is_some();
        if self.groups.as_deref().is_some_and(is_classic) {
            return self.classic_turn(slot, leave);
        }
        let Some(groups) = &mut self.groups else {
            return;
        };

        let Groups {
            rng, slots, ids, ..
        } = &mut **groups;
        let member = &mut slots[slot];
        member.unanswered_heartbeats += 1;

        if member.unanswered_heartbeats > MAX_UNANSWERED_HEARTBEATS {
            member.unanswered_heartbeats = 0;
            member.coordinator = NodeId::new(rng.random_range(1..=nodes));
        }

        let report = member.core.report(member.clock.now(now));
        let wait = if member.long_polls {
            report.wait
        } else {
            Duration::ZERO
        };
        let heartbeat = Heartbeat {
            group: ids[member.group].clone(),
            member: member.core.id().clone(),
            epoch: member.core.epoch(),
            owned: report.owned.into_iter().collect(),
            in_use: report.in_use.into_iter().collect(),
            // Every heartbeat has the profile, because a coordinator may fail before a change to it is applied, and a
            // late heartbeat may restore an older one.
            profile: Some(member.profile.clone()),
            leave,
            wait,
            tenant: Tenant::Privileged,
        };
        self.call_coordinator(slot, CallBody::Heartbeat(heartbeat));
    }

    fn leave(&mut self, slot: usize, leave: Leave) {
        self.send_leave(slot, leave);
        self.end_member(slot);
    }

    pub(super) fn send_leave(&mut self, slot: usize, leave: Leave) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let member = &groups.slots[slot];
        note!(self, None, "member {} leaves: {leave:?}", member.id());
        if member.kafka.is_some() {
            self.kafka_leave(slot, leave);
        } else {
            self.send_member_heartbeat(slot, leave);
        }
    }

    /// Ends a client and schedules the next one in its slot.
    pub(super) fn end_member(&mut self, slot: usize) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        groups.slots[slot].is_running = false;
        let wait = ms(groups.rng.random_range(1..250));
        self.schedule(wait, SimEvent::Group(GroupEvent::StartMember { slot }));
    }

    /// Commits the offsets of the records that the client has processed.
    pub(super) fn commit_offsets(&mut self, slot: usize) {
        let Some(groups) = &mut self.groups else {
            return;
        };

        let member = &mut groups.slots[slot];
        let uncommitted = member.core.uncommitted_processed().into_iter();
        let item = |(partition, (offset, leader_epoch))| OffsetToCommit {
            partition,
            offset: Some(CommittedPosition::Offset(offset)),
            leader_epoch,
            metadata: String::new(),
        };
        let items: Vec<OffsetToCommit> = uncommitted.map(item).collect();
        if items.is_empty() {
            return;
        }

        let seq = member.core.next_commit_seq();
        let by = Committer {
            member: member.core.id().clone(),
            epoch: member.core.epoch(),
            // Kafka's clients do not number their commits.
            sequence: member.classic.is_none().then_some(seq),
        };
        self.call_coordinator(slot, CallBody::Commit(Some(by), items));
    }

    /// Fetches the committed offsets of partitions that the client has not begun to read.
    pub(super) fn fetch_offsets(&mut self, slot: usize) {
        let Some(groups) = &mut self.groups else {
            return;
        };

        let member = &groups.slots[slot];
        let starting = member.core.in_state(PartitionState::Starting);
        let group = &groups.ids[member.group];
        let min_offsets: BTreeMap<TopicPartition, u64> = starting
            .map(|(id, _)| (*id, groups.offsets.acknowledged(group, id)))
            .collect();
        if min_offsets.is_empty() {
            return;
        }

        let call = self.call_coordinator(slot, CallBody::Fetch(min_offsets));
        if let Some(groups) = &mut self.groups {
            groups.slots[slot].pending_fetch = call;
        }
    }

    pub(super) fn revocation_done(
        &mut self,
        slot: usize,
        process_id: u64,
        partition: TopicPartition,
    ) {
        let deferred_event = || GroupEvent::RevocationDone {
            slot,
            process_id,
            partition,
        };
        if !self.is_awake(slot, process_id, deferred_event) {
            return;
        }

        if let Some(groups) = &mut self.groups {
            groups.slots[slot].process(&partition);
        }
        self.commit_offsets(slot);
        self.release_partitions(slot);
    }
}
