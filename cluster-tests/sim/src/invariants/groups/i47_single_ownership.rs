//! I47, single ownership: two members of a group never own the same partition at the same simulated time. A
//! member owns a partition from the answer that assigned it until it has given the partition up or its
//! session ends. The session is counted by the member's own clock from when it sent the last answered
//! heartbeat, also while the client is paused. In the image, only a partition's owner lists it.
//!
//! A Kafka consumer does not count its session. It owns the partitions that it reads until the group continues without it,
//! which `i48_running_members.rs` records.
//!
//! Not verified: clocks that drift apart by more than the members' margin, and the exceptions that I47 lists.

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::MetadataImage;
use quorate_types::TopicPartition;

use crate::groups::member::MemberSlot;
use crate::groups::{Groups, KAFKA_GROUP};
use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};

const NAME: &str = "I47 single ownership";

/// Checks the partitions that a member has just been assigned.
///
/// # Errors
/// Another member still owns one of them.
pub(crate) fn check(
    slots: &[MemberSlot],
    slot_index: usize,
    new_partitions: &[TopicPartition],
    now: Duration,
) -> Result<(), (TopicPartition, String)> {
    let owner = &slots[slot_index];
    for partition in owner
        .exclusive_partitions(now)
        .into_iter()
        .filter(|id| new_partitions.contains(id))
    {
        let others = slots.iter().enumerate();
        let mut others =
            others.filter(|(slot, member)| *slot != slot_index && member.group == owner.group);
        if let Some((_, other)) =
            others.find(|(_, member)| member.exclusive_partitions(now).contains(&partition))
        {
            let reason = format!(
                "{NAME}: {} takes a partition that {} owns",
                owner.id(),
                other.id()
            );
            return Err((partition, reason));
        }
    }
    Ok(())
}

/// Checks a new image of a group whose partitions the coordinator assigns. This finds a wrong release even if the
/// partition's next owner is slow to start.
///
/// # Errors
/// A Kafka consumer that keeps its session does not own a partition that it reads or is starting to read.
pub(crate) fn check_consumers(groups: &Groups, image: &MetadataImage) -> Result<(), Violation> {
    let Some(members) = image.consumer_members(&groups.ids[KAFKA_GROUP]) else {
        return Ok(());
    };

    for slot in groups
        .running_slots(KAFKA_GROUP)
        .filter(|slot| slot.is_running)
    {
        let consumers = slot.kafka.iter();
        for partition in consumers.flat_map(|consumer| consumer.membership.needed_partitions()) {
            let owner = members.owners.get(partition);
            if owner != Some(slot.id()) && image.partition(partition).is_some() {
                let reason = format!(
                    "{NAME}: {} needs a partition that {owner:?} owns",
                    slot.id()
                );
                return Err((Some(*partition), reason));
            }
        }
    }
    Ok(())
}

/// Checks the image: each partition of a group is listed by its owner only.
pub(crate) struct OneOwner;

impl EntryChecker for OneOwner {
    fn name(&self) -> &'static str {
        NAME
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        if entry.before.groups().ptr_eq(entry.after.groups()) {
            return Ok(());
        }

        for (id, stored) in entry.after.groups() {
            let before = entry.before.group(id);
            if before.is_some_and(|before| Arc::ptr_eq(before, stored)) {
                continue;
            }
            let Some(group) = stored.members.consumer() else {
                continue;
            };

            let mut listed_count = 0;
            for (name, member) in &group.members {
                for partition in member.owned.keys() {
                    listed_count += 1;
                    if group.owners.get(partition) != Some(name) {
                        let reason = format!(
                            "{name} lists a partition that {:?} owns",
                            group.owners.get(partition)
                        );
                        return Err((Some(*partition), reason));
                    }
                }
            }

            if listed_count != group.owners.len() {
                let reason = format!("{id}: owners without a member: {:?}", group.owners);
                return Err((None, reason));
            }
        }
        Ok(())
    }
}
