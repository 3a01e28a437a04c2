//! The changes of the command `AlterLinks` (LK-1). The names of types and fields are part of the log's format.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_types::{
    GroupId, LeaderEpoch, LinkName, Offset, RaftIndex, Timestamp, TopicId, TopicName,
    TopicPartition,
};
use serde::{Deserialize, Serialize};

use crate::codec::offset_metadata;
use crate::links::state::{Handover, LinkSettings, RoundId};

/// A mirror in the state that the proposer has seen. A change is refused if the state has changed since (LK-2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorVersion {
    /// The topic's ID in this cluster.
    pub topic_id: TopicId,
    /// [`Mirror::state_index`](crate::Mirror::state_index).
    pub state_index: RaftIndex,
}

/// A change to a link or its mirrors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum LinkChange {
    /// Creates a link. The proposer must have validated the patterns.
    Create {
        /// The link's name.
        link: LinkName,
        /// Its settings.
        settings: LinkSettings,
    },
    /// Replaces the settings of a link. Existing mirrors remain, even if the patterns no longer match them.
    Alter {
        /// The link's name.
        link: LinkName,
        /// The new settings.
        settings: LinkSettings,
    },
    /// Deletes a link, and makes its promoted topics ordinary ones. Refused while it has any other topics (LK-15).
    Delete {
        /// The link's name.
        link: LinkName,
    },
    /// Continues to copy the failed partitions of these mirrors (LK-10).
    Retry {
        /// The mirrors.
        mirrors: Vec<MirrorVersion>,
    },
    /// Promotes mirrors or opens closed topics, regardless of the source (LK-16).
    ForcePromotion {
        /// The topics.
        mirrors: Vec<MirrorVersion>,
    },
    /// Closes ordinary topics for writes, and adds them to a link (LK-17). A topic that it already has is left as it is.
    Close {
        /// The link's name.
        link: LinkName,
        /// The ID of each topic in this cluster and at the link's source.
        topics: Vec<(TopicId, TopicId)>,
    },
    /// Makes closed topics mirrors that continue at their handovers (LK-17).
    Resume {
        /// The topics.
        mirrors: Vec<ResumedMirror>,
    },
    /// Lets a link write the offsets of those of these groups that have no members (LK-17).
    AdoptGroups {
        /// The link's name.
        link: LinkName,
        /// The groups.
        groups: Vec<GroupId>,
    },
    /// A change by the link's coordinator (LK-11).
    Round {
        /// The link's name.
        link: LinkName,
        /// [`Link::created_index`](crate::Link::created_index).
        created_index: RaftIndex,
        /// The step that proposes the change. It is refused if a later step has already changed anything.
        round: RoundId,
        /// The change.
        change: RoundChange,
    },
    /// Changes by the leader of some partitions. A refused change does not affect the others.
    Leader {
        /// For each partition, the leader epoch, the mirror's [`state_index`](crate::Mirror::state_index) and the change.
        changes: Vec<(TopicPartition, LeaderEpoch, RaftIndex, LeaderChange)>,
    },
}

/// A closed topic, with the handovers of its promoted counterpart at the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResumedMirror {
    /// The closed topic.
    pub mirror: MirrorVersion,
    /// The source's handover of each partition, in order. Each must have the same end as the one in this cluster.
    pub handovers: Vec<Handover>,
}

/// A change by a link's coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum RoundChange {
    /// Creates a mirror with the link's local settings (LK-12).
    CreateMirror {
        /// The topic's name.
        name: TopicName,
        /// The topic's ID in this cluster, which the proposer chooses at random. It also seeds the placement.
        topic_id: TopicId,
        /// The topic's ID at the source.
        source_topic_id: Option<TopicId>,
        /// The number of partitions.
        partitions: u32,
        /// The source's values of [`COPIED_SETTINGS`](crate::COPIED_SETTINGS).
        config: BTreeMap<String, String>,
        /// The cluster time.
        time: Timestamp,
    },
    /// Adds the partitions that a mirror lacks, and sets its copied settings.
    UpdateMirror {
        /// The mirror.
        mirror: MirrorVersion,
        /// The number of partitions at the source.
        partitions: u32,
        /// The copied settings that have changed.
        config: BTreeMap<String, String>,
        /// The cluster time.
        time: Timestamp,
    },
    /// Stops copying all partitions of a mirror (LK-10).
    FailMirror {
        /// The mirror.
        mirror: MirrorVersion,
        /// The reason, for display only.
        reason: String,
    },
    /// Stores the offsets of groups (LK-13). A refused group does not affect the others.
    CopyOffsets {
        /// The groups.
        groups: Vec<CopiedGroup>,
        /// The proposer's value of `max-groups`. A link never evicts a group.
        max_groups: u64,
    },
    /// Ends a round.
    Complete {
        /// The new recovery point: the cluster time at which the round began.
        started_at: Timestamp,
        /// The cluster time at which it ended.
        ended_at: Timestamp,
        /// The partitions that the old recovery point covers, but the new one does not.
        left_out: Vec<TopicPartition>,
        /// The partitions that only the new recovery point covers.
        caught_up: Vec<TopicPartition>,
    },
    /// Promotes mirrors that have caught up (LK-15). Refused if any of their partitions has failed.
    Promote {
        /// The mirrors.
        mirrors: Vec<MirrorVersion>,
    },
}

/// Offsets that a group has committed at the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CopiedGroup {
    /// The group's ID.
    pub group: GroupId,
    /// Whether it is a share group, whose offsets are its start offsets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_queue: bool,
    /// The offsets that have changed. Even without any, the group's retention period starts over.
    pub offsets: Vec<CopiedOffset>,
}

/// One offset of a [`CopiedGroup`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CopiedOffset {
    /// The mirror's partition.
    pub partition: TopicPartition,
    /// The next record to read.
    pub offset: Offset,
    /// The text that the client has stored with the offset.
    #[serde(
        default,
        skip_serializing_if = "String::is_empty",
        with = "offset_metadata"
    )]
    pub metadata: String,
}

/// A change by the leader of a mirror's partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum LeaderChange {
    /// Raises the source epoch, before the leader appends anything from that epoch (LK-9).
    RaiseSourceEpoch {
        /// The new epoch.
        epoch: LeaderEpoch,
        /// The partition's [`epoch_version`](crate::MirrorPartition::epoch_version), which must still be current.
        version: u64,
    },
    /// Clears the source epoch, before the leader skips these offsets, which the source has deleted (LK-8).
    Skip {
        /// The offsets from the mirror's log end to the source's log start.
        offsets: Range<Offset>,
        /// As for [`Self::RaiseSourceEpoch`].
        version: u64,
    },
    /// Stops copying for this reason (LK-10).
    Fail(String),
    /// Reports where the log of a promoted or closed topic ends (LK-14).
    HandOver(Handover),
}
