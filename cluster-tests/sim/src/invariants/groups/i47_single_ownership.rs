//! I47, single ownership: two members of a group never own the same partition at the same simulated time. A
//! member owns a partition from the answer that assigned it until it has given the partition up or its
//! session ends. The session is counted by the member's own clock from when it sent the last answered
//! heartbeat, also while the program sleeps. In the image, only a partition's owner lists it.
//!
//! A Kafka consumer does not count its session. It owns the partitions that it reads until the group continues without it,
//! which `i48_running_members.rs` records.
//!
//! Not verified: clocks that drift apart by more than the members' margin, and the exceptions that I47 lists.

use std::sync::Arc;

use quorate_metadata::MetadataImage;
use quorate_types::TopicPartition;

use crate::groups::member::MemberSlot;
use crate::groups::{Groups, KAFKA_GROUP};
use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};

const NAME: &str = "I47 single ownership";

/// Checks the partitions that a member has just been assigned.
///
/// # Errors
/// A partition that another member still owns.
pub(crate) fn check(
    seats: &[MemberSlot],
    taker: usize,
    new: &[TopicPartition],
    now: std::time::Duration,
) -> Result<(), (TopicPartition, String)> {
    let me = &seats[taker];
    for partition in me
        .exclusive_partitions(now)
        .into_iter()
        .filter(|id| new.contains(id))
    {
        let all = seats.iter().enumerate();
        let mut others = all.filter(|(seat, member)| *seat != taker && member.group == me.group);
        if let Some((_, other)) =
            others.find(|(_, member)| member.exclusive_partitions(now).contains(&partition))
        {
            let why = format!("{NAME}: {} takes what {} owns", me.id(), other.id());
            return Err((partition, why));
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
    for seat in groups.running_seats(KAFKA_GROUP).filter(|seat| seat.up) {
        let consumers = seat.kafka.iter();
        for partition in consumers.flat_map(|it| it.membership.needed_partitions()) {
            let owner = members.owners.get(partition);
            if owner != Some(seat.id()) && image.partition(partition).is_some() {
                let why = format!("{NAME}: {} needs what {owner:?} owns", seat.id());
                return Err((Some(*partition), why));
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
            if before.is_some_and(|former| Arc::ptr_eq(former, stored)) {
                continue;
            }
            let Some(group) = stored.members.consumer() else {
                continue;
            };
            let mut listed = 0;
            for (name, member) in &group.members {
                for partition in member.owned.keys() {
                    listed += 1;
                    if group.owners.get(partition) != Some(name) {
                        let why = format!("{name} has what {:?} owns", group.owners.get(partition));
                        return Err((Some(*partition), why));
                    }
                }
            }
            if listed != group.owners.len() {
                let why = format!("{id}: owners without a member: {:?}", group.owners);
                return Err((None, why));
            }
        }
        Ok(())
    }
}
