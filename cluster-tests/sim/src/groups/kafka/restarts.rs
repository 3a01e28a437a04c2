//! The last phase of a run with Kafka consumers, which checks I48: after the cluster has converged, consumers restart one
//! by one with the other protocol.
//!
//! A late effect of an earlier fault may still disturb the coordinator or the quorum. The phase then ends without a verdict.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_group::Leave;
use quorate_metadata::Shard;
use quorate_types::{Term, TopicPartition};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::ProtocolKind;
use crate::environment::clock::{ms, us};
use crate::groups::{KAFKA_GROUP, StartMode};
use crate::invariants::groups::convergence as group_convergence;
use crate::invariants::groups::i48_running_members::{NAME, unread_partitions};
use crate::trace::note;
use crate::world::World;

/// The number of restarts in a run.
const RESTARTS: usize = 3;
/// The time between two observations of the group.
const POLL_INTERVAL: Duration = ms(5);
/// How long the group must be stable before the first restart. This exceeds the coordinator's delay for retrying a
/// proposal.
const STABLE_TIME: Duration = ms(60);
/// How long the group may take to become stable, both initially and after a restart.
const TIMEOUT: Duration = ms(500);
/// How long a partition may stay unread beyond three heartbeat intervals, to allow for the restart, messages and the
/// quorum.
const LATENCY: Duration = ms(50);

/// Everything that must stay the same for the cluster to count as undisturbed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Conditions {
    shard: Shard,
    coordinator_process_id: u64,
    term: Term,
    failed_proposals: u64,
}

impl World {
    pub(crate) fn restart_consumers(&mut self) {
        let Some(groups) = self.groups.as_deref_mut() else {
            return;
        };
        if groups.plan.groups[KAFKA_GROUP].kafka.is_none() {
            return;
        }

        // Slow requests from the time of the faults must not arrive any more.
        let slots = &groups.slots;
        groups.calls.retain(|id, call| {
            let slot = &slots[call.slot];
            slot.is_running
                && slot
                    .kafka
                    .as_ref()
                    .is_some_and(|consumer| consumer.waits_for(*id))
        });

        let Some(conditions) = self.await_stable_group() else {
            return;
        };

        self.set_start_mode(StartMode::Manual);
        for _ in 0..RESTARTS {
            if self.restart_one_consumer(conditions).is_none() {
                break;
            }
            self.counts.fault_free_restarts += 1;
        }
        self.set_start_mode(StartMode::Automatic);
    }

    fn set_start_mode(&mut self, mode: StartMode) {
        if let Some(groups) = &mut self.groups {
            groups.start_mode = mode;
            groups.running.last_expelled = None;
        }
    }

    /// Runs for `duration`. Returns `None` if the coordinator cannot serve the group, or if its image lags.
    fn observe(&mut self, duration: Duration) -> Option<Conditions> {
        let index = self.quorum.index();
        let end = self.now + duration;
        self.run_until(end);
        self.now = end;

        let groups = self.groups.as_deref()?;
        let shard = self.quorum.latest().coordinator(&groups.ids[KAFKA_GROUP]);
        let node = shard.coordinator?;
        let process = self.process(node)?;
        let conditions = Conditions {
            shard,
            coordinator_process_id: process.process_id,
            term: self.quorum.election.term,
            failed_proposals: groups.failed_proposals,
        };

        let is_healthy = self.violation.is_none()
            && !process.is_paused
            && process.image >= index
            && self.quorum_wait().is_zero()
            && self.check_coordinator(node, KAFKA_GROUP)?.is_ok();
        is_healthy.then_some(conditions)
    }

    /// Waits until the groups have been stable for a while, during which every member's session was extended.
    fn await_stable_group(&mut self) -> Option<Conditions> {
        let end = self.now + TIMEOUT;
        let mut since = self.now;
        let mut last = None;
        while self.now < end && self.violation.is_none() {
            let conditions = self.observe(POLL_INTERVAL);
            if conditions.is_none()
                || conditions != last
                || group_convergence::why_not_converged(self).is_some()
            {
                since = self.now;
                last = conditions;
            } else if self.now >= since + STABLE_TIME {
                let since = since + STABLE_TIME / 2;
                let mut slots = self.groups.as_ref()?.running_slots(KAFKA_GROUP);
                if slots.all(|slot| {
                    let is_confirmed = match &slot.kafka {
                        Some(consumer) => consumer.confirmed_at > since,
                        None => slot.confirmed_at > slot.clock.now(since),
                    };
                    // A late response causes a heartbeat even if a pause still defers the member's timer.
                    is_confirmed && slot.deferred_until <= self.now
                }) {
                    return conditions;
                }
            }
        }
        None
    }

    /// Returns `None` if the phase must end.
    fn restart_one_consumer(&mut self, conditions: Conditions) -> Option<()> {
        let groups = self.groups.as_deref_mut()?;
        let slots = groups.slots.iter().enumerate();
        let consumers = slots.filter(|(_, slot)| slot.is_running && slot.kafka.is_some());
        let consumers: Vec<usize> = consumers.map(|(index, _)| index).collect();
        let slot = *consumers.choose(&mut groups.rng)?;
        // This is long enough for the leave request to arrive.
        let downtime = us(groups.rng.random_range(2_000..10_000));

        // A consumer that closes waits for its last response.
        let end = self.now + POLL_INTERVAL * 4;
        while self.consumer_in(slot)?.pending.is_some() {
            if !self.run_next_event(end) {
                return None;
            }
        }

        let kind = if self.consumer_in(slot)?.is_classic() {
            ProtocolKind::Consumer
        } else {
            ProtocolKind::Classic
        };
        let member = &self.groups.as_ref()?.slots[slot];
        let topics = member.topics().clone();
        let leave = if member.is_static() {
            Leave::Temporary
        } else {
            Leave::Permanent
        };

        note!(self, None, "a consumer restarts with protocol {kind:?}");
        let stopped_at = self.now;
        self.send_leave(slot, leave);
        self.groups.as_mut()?.slots[slot].is_running = false;
        self.run_until(stopped_at + downtime);
        self.now = stopped_at + downtime;
        self.start_client(slot, topics, kind);
        self.await_readers(conditions, stopped_at)
    }

    /// Checks I48 until the group has converged. Returns `None` if the phase must end.
    fn await_readers(&mut self, conditions: Conditions, stopped_at: Duration) -> Option<()> {
        let limit = self.groups.as_ref()?.plan.timing.heartbeat_interval * 3 + LATENCY;
        let unread = unread_partitions(self, KAFKA_GROUP).into_iter();
        let mut unread_since: BTreeMap<TopicPartition, Duration> =
            unread.map(|partition| (partition, stopped_at)).collect();

        let (partition, reason) = loop {
            if self.observe(POLL_INTERVAL) != Some(conditions) {
                return None;
            }
            if let Some(member) = &self.groups.as_ref()?.running.last_expelled {
                break (None, format!("{member} is removed although it is running"));
            }

            let unread = unread_partitions(self, KAFKA_GROUP);
            unread_since.retain(|partition, _| unread.contains(partition));
            for partition in unread {
                unread_since.entry(partition).or_insert(self.now);
            }

            let mut waits = unread_since.iter();
            if let Some((partition, _)) = waits.find(|(_, since)| self.now > **since + limit) {
                break (
                    Some(*partition),
                    format!("nobody has read it for {limit:?}"),
                );
            }

            match group_convergence::why_not_converged(self) {
                None => return Some(()),
                Some(reason) if self.now > stopped_at + TIMEOUT => break (None, reason),
                Some(_) => {}
            }
        };
        self.report_violation(partition, format!("{NAME}: {reason}"));
        None
    }
}
