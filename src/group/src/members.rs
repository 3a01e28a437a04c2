//! Describes a group of either protocol: its state, and which member reads which partitions.

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{ClassicMember, Group, GroupMembers, MetadataImage};
use quorate_types::{MemberId, TopicPartition};

use crate::classic::consumer_protocol::existing_partitions;

/// The state of a group, as far as the image shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupState {
    /// The group has no members.
    Empty,
    /// Partitions are being reassigned between its members.
    Reconciling,
    /// The members have their assignments.
    Stable,
}

impl GroupState {
    /// Returns the state of a group.
    pub fn of(group: &Group) -> Self {
        let is_moving = match &group.members {
            GroupMembers::Classic(classic) => !classic.is_assigned,
            GroupMembers::Consumer(consumer) => {
                let mut members = consumer.members.values();
                members.any(|member| member.revoking().next().is_some())
            }
        };

        if group.members.is_empty() {
            Self::Empty
        } else if is_moving {
            Self::Reconciling
        } else {
            Self::Stable
        }
    }
}

/// The partitions that a member of a classic group reads, if it is a consumer.
pub fn classic_partitions(
    image: &MetadataImage,
    member: &ClassicMember,
) -> BTreeSet<TopicPartition> {
    let assignment = crate::assigned_partitions(member).unwrap_or_default();
    existing_partitions(image, &assignment)
}

/// The member that reads each partition.
pub fn partition_owners<'a>(
    image: &MetadataImage,
    group: &'a Group,
) -> BTreeMap<TopicPartition, &'a MemberId> {
    match &group.members {
        GroupMembers::Consumer(consumer) => consumer
            .owners
            .iter()
            .map(|(id, owner)| (*id, owner))
            .collect(),
        GroupMembers::Classic(classic) => {
            let members = classic.members.iter().flat_map(|(id, member)| {
                let partitions = classic_partitions(image, member);
                partitions.into_iter().map(move |partition| (partition, id))
            });
            members.collect()
        }
    }
}
