//! Checks what a replica has decided in one step, on the replica loop or in a disk job.

use quorate_replication::{
    Action, Event, LeaderMessage, OffsetPosition, Replica, Status, TimeLookup, TimedOffset,
};
use quorate_types::{Isolation, NodeId, TopicPartition};

use crate::checks::observation::{AcceptedSubscription, StepEvent};
use crate::environment::disk::NodeDisk;
use crate::trace::note;
use crate::world::World;

/// The state of a replica before a disk job lets it handle an event.
pub(crate) struct BeforeDiskStep {
    status: Status,
    generation: u64,
    /// Whether the log has records, and the event may make it start over.
    may_start_over: bool,
    /// The response to a lookup by time, if there is one.
    lookup: Option<Option<TimedOffset>>,
}

fn has_records(replica: &Replica<NodeDisk>) -> bool {
    replica.log().last_record_epoch().is_some()
}

impl World {
    /// Runs the checkers after a step, before the host carries out its actions.
    pub(crate) fn check_step(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        replica: &Replica<NodeDisk>,
        actions: &[Action<NodeDisk>],
    ) {
        if self.is_dying(node) {
            return;
        }

        self.actions_taken += actions.len() as u64;
        for action in actions {
            match action {
                Action::Answer {
                    id: request,
                    result,
                } => self.on_answer_decided(node, id, *request, result),
                Action::ToFollower {
                    stream,
                    message: LeaderMessage::Accepted(accepted),
                } => {
                    let streams = &self.streams;
                    if let Some(stream) = streams.open.get(stream)
                        && let subscription = (stream.follower, accepted.subscription)
                        && let Some(&requested_epoch) = streams.asked.get(&subscription)
                    {
                        let accepted = AcceptedSubscription {
                            node,
                            requested_epoch,
                        };
                        let event = StepEvent::SubscriptionAccepted(accepted);
                        self.step_events.push(event);
                    }
                }
                Action::PublishHistory => self.check_status(node, id, &replica.status()),
                _ => {}
            }
        }
        self.observe_replica(id, node, replica);
    }

    fn check_status(&mut self, node: NodeId, id: TopicPartition, status: &Status) {
        note!(self, Some(id), "node {node}: {status:?}");
        if *status != Status::Damaged {
            return;
        }

        self.counts.damaged += 1;
        self.damage_marks.insert((node, id));
        let state = self.node(node);
        if !state.has_failed_sync && !state.has_flipped_bit {
            let why = format!("node {node} is damaged on a disk that never failed");
            self.report_violation(Some(id), why);
        }
    }

    pub(crate) fn before_disk_step(
        &self,
        node: NodeId,
        id: TopicPartition,
        replica: &Replica<NodeDisk>,
        event: &Event,
    ) -> BeforeDiskStep {
        let is_out_of_range = matches!(
            event,
            Event::FromLeader {
                message: LeaderMessage::OutOfRange(_),
                ..
            }
        );
        BeforeDiskStep {
            status: replica.status(),
            generation: replica.log().generation(),
            may_start_over: is_out_of_range && has_records(replica),
            lookup: self.look_up_latest_time(node, id),
        }
    }

    /// Checks a replica that a disk job has changed, and that the host has not taken back yet.
    pub(crate) fn check_disk_step(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        replica: &Replica<NodeDisk>,
        before: &BeforeDiskStep,
    ) {
        // A reader that has the same state as before a truncation must get the same response or an error.
        if replica.log().generation() != before.generation
            && let Some(expected) = before.lookup
            && let Some(record) = self.look_up_latest_time(node, id)
            && record != expected
        {
            let why = format!(
                "R10 a lookup ignores a truncation: node {node} finds {record:?} instead of {expected:?}"
            );
            self.report_violation(Some(id), why);
        }

        if before.may_start_over
            && !has_records(replica)
            && let Some(monitor) = self.partitions.get_mut(&id)
            && !monitor.is_unaware_of_election(node, &before.status)
        {
            monitor.copies.insert(node);
            if let Some(registration) = self.quorum.latest().partition(&id)
                && registration.has_replica(node)
                && !registration.incomplete.contains(&node)
            {
                let why = format!(
                    "I26 no copy leads: node {node} has started over, and is not listed as a copy"
                );
                self.report_violation(Some(id), why);
            }
        }
    }

    /// Looks up the record with the highest timestamp in a node's local log, for a reader that has last seen the node as the
    /// leader. Returns `None` if the client gets an error.
    fn look_up_latest_time(&self, node: NodeId, id: TopicPartition) -> Option<Option<TimedOffset>> {
        let replica = self.published(node, id)?;
        let position = OffsetPosition::MaxTimestamp;
        let lookup = TimeLookup::new(
            replica.leader_view?,
            &replica.reader,
            position,
            Isolation::Uncommitted,
        );
        lookup?.run().ok()?.ok()
    }
}
