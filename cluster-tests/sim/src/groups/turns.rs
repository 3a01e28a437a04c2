//! The actions of members: start, read, send heartbeats, commit, leave.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_group::{Heartbeat, Leave, PartitionState};
use quorate_metadata::{CommittedPosition, Committer, OffsetToCommit, Tenant};
use quorate_types::{NodeId, TopicName, TopicPartition};
use rand::Rng;

use super::calls::CallBody;
use super::{GroupEvent, Groups, ProtocolKind};
use crate::environment::clock::{ms, us};
use crate::events::SimEvent;
use crate::groups::member::missing_topic;
use crate::trace::trace;
use crate::world::World;

/// Unanswered heartbeats after which a member tries another node.
const PATIENCE: u32 = 3;

impl World {
    /// Schedules the start of all members, and the first fault.
    pub(crate) fn start_groups(&mut self) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let mut begin = Vec::new();
        for (seat, member) in groups.seats.iter().enumerate() {
            // Some Kafka consumers should find a running group, which they rebalance or convert.
            let has_kafka = groups.plan.groups[member.group].kafka.is_some();
            let latest = if has_kafka { 150_000 } else { 60_000 };
            begin.push((seat, us(groups.rng.random_range(0..latest))));
        }
        let first_fault = groups.plan.max_fault_gap;
        for (seat, wait) in begin {
            self.schedule(wait, SimEvent::Group(GroupEvent::StartMember { seat }));
        }
        self.schedule(first_fault, SimEvent::Group(GroupEvent::Fault));
    }

    /// Draws the topics that a program subscribes to; mostly all.
    fn draw_topics(&mut self) -> BTreeSet<TopicName> {
        let names: Vec<TopicName> = self.topics.iter().map(|topic| topic.name.clone()).collect();
        let Some(groups) = &mut self.groups else {
            return BTreeSet::new();
        };
        let all = groups.rng.random_bool(0.7);
        let some: BTreeSet<TopicName> = names
            .iter()
            .filter(|_| all || groups.rng.random_bool(0.6))
            .cloned()
            .collect();
        if some.is_empty() {
            missing_topic()
        } else {
            some
        }
    }

    pub(crate) fn member_starts(&mut self, seat: usize) {
        let topics = self.draw_topics();
        let nodes = self.plan.nodes;
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };
        let to = NodeId::new(groups.rng.random_range(1..=nodes));
        let member = &mut groups.seats[seat];
        if member.up || member.ended || groups.is_restarting {
            return;
        }
        member.to = to;
        let kind = match &groups.plan.groups[member.group].kafka {
            Some(plan) => plan.draw_protocol(self.now, self.is_converging, &mut groups.rng),
            None => ProtocolKind::Grpc,
        };
        self.start_program(seat, topics, kind);
    }

    pub(super) fn start_program(
        &mut self,
        seat: usize,
        topics: BTreeSet<TopicName>,
        kind: ProtocolKind,
    ) {
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };
        let member = &mut groups.seats[seat];
        member.start(topics);
        if let Some(plan) = &groups.plan.groups[member.group].kafka {
            member.use_protocol(kind, plan, &mut groups.rng);
        }
        let process_id = member.process_id;
        trace!(self, None, "member {} starts: {kind:?}", member.id());
        self.member_turn(seat, process_id);
    }

    /// Whether the program can handle an event now. Defers the event if the program sleeps.
    pub(super) fn is_awake(
        &mut self,
        seat: usize,
        process_id: u64,
        event: impl FnOnce() -> GroupEvent,
    ) -> bool {
        let now = self.now;
        let Some(groups) = &mut self.groups else {
            return false;
        };
        let member = &mut groups.seats[seat];
        if !member.up || member.process_id != process_id {
            return false;
        }
        if member.paused_until > now {
            member.deferred_until = member.deferred_until.max(member.paused_until);
            let wait = member.paused_until - now;
            self.schedule(wait, SimEvent::Group(event()));
            return false;
        }
        // A program does this before anything else.
        member.core.expire(member.clock.now(now));
        true
    }

    pub(crate) fn member_turn(&mut self, seat: usize, process_id: u64) {
        if !self.is_awake(seat, process_id, || GroupEvent::MemberTurn {
            seat,
            process_id,
        }) {
            return;
        }
        let (now, is_converging) = (self.now, self.is_converging);
        let Some(groups) = &mut self.groups else {
            return;
        };
        let Groups {
            rng, seats, plan, ..
        } = &mut **groups;
        let member = &mut seats[seat];
        if !member.long_polls {
            member.core.on_sign_of_life(member.clock.now(now));
        }
        member.poll(rng);
        let must_commit = member.core.has_revoked();
        let pause = plan.timing.heartbeat_interval.as_micros() as u64;
        let wait = us(rng.random_range(pause / 2..=pause));
        let leaves = !is_converging && rng.random_bool(plan.leaves);
        let for_now = member.is_static() && rng.random_bool(0.7);
        let other_topics = !is_converging && rng.random_bool(plan.changes_topics);
        let commits = rng.random_bool(0.35) || must_commit;
        let is_kafka = member.kafka.is_some();
        if !is_kafka {
            if commits {
                self.commit(seat);
            }
            self.fetch(seat);
        }
        if leaves {
            let leave = if for_now {
                Leave::ForNow
            } else {
                Leave::ForGood
            };
            return self.leave(seat, leave);
        }
        if other_topics {
            let topics = self.draw_topics();
            if let Some(groups) = &mut self.groups {
                groups.seats[seat].profile.topics = topics;
            }
        }
        if is_kafka {
            self.kafka_turn(seat, commits);
        } else {
            self.send_member_heartbeat(seat, Leave::No);
        }
        self.schedule(
            wait,
            SimEvent::Group(GroupEvent::MemberTurn { seat, process_id }),
        );
    }

    pub(super) fn send_member_heartbeat(&mut self, seat: usize, leave: Leave) {
        let (now, nodes) = (self.now, self.plan.nodes);
        let is_classic = |groups: &Groups| groups.seats[seat].classic.is_some();
        if self.groups.as_deref().is_some_and(is_classic) {
            return self.classic_turn(seat, leave);
        }
        let Some(groups) = &mut self.groups else {
            return;
        };
        let Groups {
            rng, seats, ids, ..
        } = &mut **groups;
        let member = &mut seats[seat];
        member.unanswered += 1;
        if member.unanswered > PATIENCE {
            member.unanswered = 0;
            member.to = NodeId::new(rng.random_range(1..=nodes));
        }
        let report = member.core.report(member.clock.now(now));
        let wait = if member.long_polls {
            report.wait
        } else {
            Duration::ZERO
        };
        let beat = Heartbeat {
            group: ids[member.group].clone(),
            member: member.core.id().clone(),
            epoch: member.core.epoch(),
            owned: report.owned.into_iter().collect(),
            in_use: report.in_use.into_iter().collect(),
            // In every heartbeat: a coordinator may fail before a change of the profile is applied, and
            // a late heartbeat may bring back an older profile.
            profile: Some(member.profile.clone()),
            leave,
            wait,
            tenant: Tenant::Privileged,
        };
        self.call_coordinator(seat, CallBody::Beat(beat));
    }

    fn leave(&mut self, seat: usize, leave: Leave) {
        self.send_leave(seat, leave);
        self.end_member(seat);
    }

    pub(super) fn send_leave(&mut self, seat: usize, leave: Leave) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let member = &groups.seats[seat];
        trace!(self, None, "member {} leaves: {leave:?}", member.id());
        if member.kafka.is_some() {
            self.kafka_leave(seat, leave);
        } else {
            self.send_member_heartbeat(seat, leave);
        }
    }

    /// Ends a program and schedules the next one in its seat.
    pub(super) fn end_member(&mut self, seat: usize) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        groups.seats[seat].up = false;
        let wait = ms(groups.rng.random_range(1..250));
        self.schedule(wait, SimEvent::Group(GroupEvent::StartMember { seat }));
    }

    /// Commits what the program has processed.
    pub(super) fn commit(&mut self, seat: usize) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let member = &mut groups.seats[seat];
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
            seq: member.classic.is_none().then_some(seq),
        };
        self.call_coordinator(seat, CallBody::Commit(Some(by), items));
    }

    /// Fetches the committed offsets of partitions that the program has not begun to read.
    pub(super) fn fetch(&mut self, seat: usize) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        let member = &groups.seats[seat];
        let new = member.core.in_state(PartitionState::Starting);
        let floors: BTreeMap<TopicPartition, u64> = new
            .map(|(id, _)| {
                (
                    *id,
                    groups.offsets.acknowledged(&groups.ids[member.group], id),
                )
            })
            .collect();
        if floors.is_empty() {
            return;
        }
        let call = self.call_coordinator(seat, CallBody::Fetch(floors));
        if let Some(groups) = &mut self.groups {
            groups.seats[seat].fetching = call;
        }
    }

    pub(super) fn revocation_done(
        &mut self,
        seat: usize,
        process_id: u64,
        partition: TopicPartition,
    ) {
        let again = || GroupEvent::RevocationDone {
            seat,
            process_id,
            partition,
        };
        if !self.is_awake(seat, process_id, again) {
            return;
        }
        if let Some(groups) = &mut self.groups {
            groups.seats[seat].process(&partition);
        }
        self.commit(seat);
        self.release(seat);
    }
}
