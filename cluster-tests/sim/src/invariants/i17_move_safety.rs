//! I17: a move ends only as OPS-6 says. No command about replicas takes away a leader, makes a writable partition refuse
//! writes, or drops an electable replica while the move continues. A replica leaves only with a new leader epoch.
//!
//! Not verified: condition 2 of OPS-6 if the same entry changes the ISR.

use quorate_config::TopicSettings;
use quorate_metadata::{Command, Registration};
use quorate_types::NodeId;

use super::checker::{AppliedEntry, EntryChecker, Violation};

pub(super) struct MoveSafety;

impl EntryChecker for MoveSafety {
    fn name(&self) -> &'static str {
        "I17 moves are safe"
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        let is_about_replicas = matches!(
            entry.envelope.commands[0],
            Command::AlterReplicas { .. } | Command::MarkBroker { .. }
        );
        for (id, after) in entry.after.partitions() {
            let (Some(before), Some(topic)) =
                (entry.before.partition(id), entry.after.topic(id.topic_id))
            else {
                continue;
            };

            let mut reason = why_ended_too_early(before, after, &topic.settings);
            if is_about_replicas {
                reason = reason.or_else(|| why_command_is_unsafe(before, after, &topic.settings));
            }

            if let Some(reason) = reason {
                return Err((Some(*id), format!("{reason}: {before:?} became {after:?}")));
            }
        }
        Ok(())
    }
}

/// Whether a partition accepts writes with `acks=all`.
pub(super) fn is_writable(registration: &Registration, settings: &TopicSettings) -> bool {
    registration.leader.is_some()
        && registration.isr.len() >= registration.effective_min_isr(settings)
}

fn why_ended_too_early(
    before: &Registration,
    after: &Registration,
    settings: &TopicSettings,
) -> Option<&'static str> {
    let was_replica = |node: NodeId| before.nodes_before().any(|old| old == node);
    let has_dropped_electable = before
        .nodes()
        .any(|node| before.is_electable(node) && !after.has_replica(node));
    if before.nodes().any(|node| !after.has_replica(node))
        && before.leader_epoch == after.leader_epoch
    {
        Some("a replica has left in the same leader epoch")
    } else if after.moving.is_some() {
        has_dropped_electable.then_some("an electable replica has left before the end")
    } else if after
        .nodes()
        .any(|node| !was_replica(node) && !after.isr.contains(&node))
    {
        Some("an added replica is not in sync")
    } else {
        (has_dropped_electable && !is_writable(after, settings))
            .then_some("too few replicas are left")
    }
}

fn why_command_is_unsafe(
    before: &Registration,
    after: &Registration,
    settings: &TopicSettings,
) -> Option<&'static str> {
    let in_sync = before
        .nodes_before()
        .filter(|node| before.isr.contains(node));
    if before.leader.is_some() && after.leader.is_none() {
        Some("the partition has lost its leader")
    } else if is_writable(before, settings) && !is_writable(after, settings) {
        Some("the partition refuses writes")
    } else {
        let min_in_sync = in_sync.count().min(after.replication_factor());
        (after.isr.len() < min_in_sync).then_some("fewer replicas are in sync")
    }
}
