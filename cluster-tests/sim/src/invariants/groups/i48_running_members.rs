//! I48: a group serves its running members. `groups/kafka/restarts.rs` checks how long partitions stay unread once faults
//! have stopped. The checks here also hold during faults, for the Kafka consumers that those have not affected:
//!
//! - A consumer whose partitions the coordinator assigns is not removed within its session.
//! - A consumer that keeps its session has no commit refused, unless it has to join a newer classic generation.
//! - A static consumer takes the place of a predecessor that has said that it stops, whichever coordinator it told (G5).
//! - No two members whose partitions the coordinator assigns have the same instance ID.
//!
//! This checker also records which consumers have lost their session, for I47.
//!
//! Not verified: slots in which a request has arrived after a newer one, the removal of a consumer that exceeds its
//! rebalance timeout before it has learned its epoch, and commits that the coordinator rejects itself.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_group::GroupError;
use quorate_metadata::{Command, MetadataImage, Outcome};
use quorate_types::{ErrorCode, GroupId, MemberId, NodeId, PartitionId, TopicPartition};

use super::i47_single_ownership as single_ownership;
use crate::counts::Counts;
use crate::groups::{CallId, Groups, KAFKA_GROUP};
use crate::invariants::checker::{AppliedEntry, Violation};
use crate::world::World;

pub(crate) const NAME: &str = "I48 running members are served";

/// The partitions that a running member of a group subscribes to, and that no member reads.
pub(crate) fn unread_partitions(world: &World, group: usize) -> BTreeSet<TopicPartition> {
    let image = world.quorum.latest();
    let slots = || {
        let slots = world
            .groups
            .iter()
            .flat_map(|groups| groups.running_slots(group));
        slots.filter(|slot| slot.is_running)
    };

    let mut unread = BTreeSet::new();
    for name in slots().flat_map(|slot| slot.topics()) {
        if let Some(topic) = image.topic_by_name(name) {
            let ids = (0..topic.partitions).map(PartitionId::new);
            unread.extend(ids.map(|id| TopicPartition::new(topic.id, id)));
        }
    }

    for partition in slots().flat_map(|slot| slot.owned_partitions(world.now)) {
        unread.remove(&partition);
    }
    unread
}

/// Records the members that a new image has removed or left behind.
///
/// # Errors
/// A consumer is removed within its session, shares its instance ID, or loses a partition that it needs (I47).
pub(crate) fn check_image(
    groups: &mut Groups,
    before: &MetadataImage,
    after: &MetadataImage,
    now: Duration,
    counts: &mut Counts,
) -> Result<(), Violation> {
    let id = &groups.ids[KAFKA_GROUP];
    if groups.plan.groups[KAFKA_GROUP].kafka.is_none() || before.groups().ptr_eq(after.groups()) {
        return Ok(());
    }

    check_instance_ids(after, id)?;
    let new = after.group(id);
    let classic = new.and_then(|group| Some((group.epoch, group.members.classic()?)));
    let generation = classic.filter(|(epoch, _)| *epoch > groups.running.last_generation);
    if let Some((epoch, _)) = generation {
        groups.running.last_generation = epoch;
    }

    let Some(old) = before.group(id) else {
        return Ok(());
    };
    count_changes(groups, before, after, counts);

    let slots = groups.slots.iter_mut();
    for slot in slots.filter(|slot| slot.group == KAFKA_GROUP && slot.is_running) {
        let member = slot.id().clone();
        let is_removed = old.members.contains(&member)
            && new.is_none_or(|group| !group.members.contains(&member));
        if is_removed {
            groups.running.last_expelled = Some(member.clone());
        }
        let Some(consumer) = &mut slot.kafka else {
            continue;
        };

        // A static member stays in a generation that it has not joined, but its partitions may move.
        if let Some((epoch, classic)) = generation
            && let Some(stored) = classic.members.get(&member)
            && !consumer.is_joining_with(&stored.metadata)
        {
            consumer.membership.session_facts.lose_at(epoch);
        }

        let stored = after
            .consumer_members(id)
            .and_then(|group| group.members.get(&member));
        let is_overdue = consumer
            .membership
            .track_revocation(stored.map(|member| &**member), now);

        if is_removed {
            let session_facts = &mut consumer.membership.session_facts;
            session_facts.lose_at(old.epoch);
            if now < session_facts.safe_until && !slot.has_late_request && !is_overdue {
                let reason = format!("{NAME}: {member} is removed within its session");
                return Err((None, reason));
            }
        }
    }
    single_ownership::check_consumers(groups, after)
}

/// Checks that no two members have the same instance ID (G5).
fn check_instance_ids(image: &MetadataImage, group: &GroupId) -> Result<(), Violation> {
    let members = image.consumer_members(group).into_iter();
    let members = members.flat_map(|group| group.members.values());
    let mut instances = BTreeSet::new();
    for instance in members.filter_map(|member| member.profile.instance.as_ref()) {
        if !instances.insert(instance) {
            let reason = format!("{NAME}: two members have the instance ID {instance}");
            return Err((None, reason));
        }
    }
    Ok(())
}

/// Counts conversions, and static members whose place is taken while they are away.
fn count_changes(
    groups: &Groups,
    before: &MetadataImage,
    after: &MetadataImage,
    counts: &mut Counts,
) {
    let id = &groups.ids[KAFKA_GROUP];
    let (Some(old), Some(new)) = (before.group(id), after.consumer_members(id)) else {
        return;
    };
    let Some(old) = old.members.consumer() else {
        if new.members.keys().any(|id| old.members.contains(id)) {
            let mut members = new.members.values();
            let is_between_rounds = members.any(|member| member.revoking().next().is_some());
            counts.conversions += 1;
            counts.conversions_between_rounds += u64::from(is_between_rounds);
        }
        return;
    };

    for (id, member) in old
        .members
        .iter()
        .filter(|(_, member)| member.profile.is_away)
    {
        let instance = member.profile.instance.as_ref();
        let holder = instance.and_then(|instance| new.with_instance(instance));
        counts.static_returns += u64::from(holder.is_some_and(|(holder, _)| holder != id));
    }
}

/// # Errors
/// The entry refuses a valid commit of a Kafka consumer.
/// Checks the commits that an entry has refused.
///
pub(crate) fn check_commits(groups: &Groups, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
    let ([Command::CommitOffsets { commits }], Outcome::ItemResults { refused }, false) =
        (&entry.envelope.commands[..], entry.outcome, entry.repeat)
    else {
        return Ok(());
    };

    for item in refused {
        let commit = &commits[item.group as usize];
        let (Some(committer), Some(arrival)) = (&commit.committer, commit.arrival_order) else {
            continue;
        };

        // A consumer that no longer waits for its commit may have released the partitions since.
        let mut consumers = groups.slots.iter().filter_map(|slot| slot.kafka.as_ref());
        let is_valid = committer.epoch >= groups.running.last_generation
            && consumers.any(|consumer| {
                consumer.waits_for(CallId(arrival))
                    && consumer.membership.session_facts.keeps_session()
            })
            && groups
                .slots
                .iter()
                .any(|slot| slot.is_running && *slot.id() == committer.member);

        let unrelated_codes = [
            ErrorCode::NotCoordinator,
            ErrorCode::UnknownTopicOrPartition,
        ];
        if is_valid && !unrelated_codes.contains(&item.code) {
            let partition = commit.offsets[item.item as usize].partition;
            let member = &committer.member;
            let reason = format!("{NAME}: a commit of {member} gets {}", item.code);
            return Err((Some(partition), reason));
        }
    }
    Ok(())
}

/// Checks the error with which a node answers a ConsumerGroupHeartbeat request.
///
/// # Errors
/// A static consumer cannot take the place of its predecessor, although the node's image shows that one as away.
pub(crate) fn check_refusal(
    world: &World,
    node: NodeId,
    call: CallId,
    error: &GroupError,
) -> Result<(), String> {
    let is_refused = matches!(
        error,
        GroupError::Undecided | GroupError::UnreleasedInstance
    );
    match absent_predecessor(world, node, call) {
        Some(predecessor) if is_refused => Err(format!(
            "{NAME}: node {node} does not give the place of {predecessor} to its successor: {error}"
        )),
        _ => Ok(()),
    }
}

/// The previous consumer in the slot that waits for this call, if the node's image shows it as away.
fn absent_predecessor(world: &World, node: NodeId, call: CallId) -> Option<&MemberId> {
    let groups = world.groups.as_deref()?;
    let slot = &groups.slots[groups.calls.get(&call)?.slot];
    if !slot.kafka.as_ref()?.waits_for(call) || slot.has_late_request {
        return None;
    }

    let predecessor = slot.previous_consumer.as_ref()?;
    let image = &world.quorum.images[world.process(node)?.image];
    let members = image.consumer_members(&groups.ids[slot.group])?;
    let is_away = members.members.get(predecessor)?.profile.is_away;
    is_away.then_some(predecessor)
}
