//! The items of the commands that change groups and commit offsets. A node batches many items into one command. Each is
//! validated separately, and the outcome lists those that were refused.

use std::collections::BTreeMap;

use quorate_auth::{AclIdentity, Tenant};
use quorate_types::{
    CommitSeq, CoordinatorEpoch, ErrorCode, GroupEpoch, GroupId, InstanceId, LeaderEpoch, MemberId,
    Offset, TopicPartition,
};
use serde::{Deserialize, Serialize};

use crate::codec::code_by_name;
use crate::codec::offset_metadata;
use crate::image::classic_members::{Assignment, ClassicMember, StoredClassicMembers};
use crate::image::committed_position::CommittedPosition;
use crate::image::group::{GroupVersion, MemberProfile};
use crate::limits::ledger::is_privileged;

/// The tenant on whose behalf a command uses a group, and the limit that applies if the command creates the group (M26).
/// A tenant is the principal whose share of the cluster's limits is charged for the group.
/// A command without a claim does not change the group's tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupClaim {
    /// The tenant that sent the request.
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
    /// The proposer's value of `max-groups`.
    pub max_groups: u64,
}

/// A change to one member, which is added if it is new.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberChange {
    /// The member's ID.
    pub member: MemberId,
    /// The new subscription and settings. Required for a new member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<MemberProfile>,
    /// Partitions that the member has given up, and that become free.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub release: Vec<TopicPartition>,
    /// The member epoch of the request that gave up the partitions in `release`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released_at: Option<GroupEpoch>,
    /// Partitions that the member must revoke.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoke: Vec<TopicPartition>,
    /// Partitions that are assigned to the member. Each must be free, or already owned by this member, in which case its
    /// pending revocation is canceled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assign: Vec<TopicPartition>,
}

/// The size of a [`MemberChange`] in the metadata log without its strings and partitions.
const MEMBER_CHANGE_BYTES: usize = 256;

impl MemberChange {
    /// The size of one partition of a change in the metadata log.
    pub const PARTITION_BYTES: usize = 72;

    /// Creates an empty change, for the caller to fill in.
    pub fn of(member: MemberId) -> Self {
        Self {
            member,
            profile: None,
            release: Vec::new(),
            released_at: None,
            revoke: Vec::new(),
            assign: Vec::new(),
        }
    }

    /// The approximate size of the change in the metadata log, in bytes.
    pub fn size(&self) -> usize {
        let profile = self.profile.iter().flat_map(|profile| {
            let instance = profile.instance.as_ref().map(InstanceId::as_str);
            let client = [profile.client_id.as_str(), &profile.client_host];
            profile.subscription_strings().chain(instance).chain(client)
        });
        // In JSON, each string has two quotes and a comma.
        let strings = profile
            .chain([self.member.as_str()])
            .map(|text| text.len() + 3);
        let partitions = self.release.len() + self.revoke.len() + self.assign.len();
        MEMBER_CHANGE_BYTES + strings.sum::<usize>() + partitions * Self::PARTITION_BYTES
    }
}

/// A change to a classic group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum ClassicChange {
    /// Starts a new generation, which has no assignments yet.
    Generation(StoredClassicMembers),
    /// Stores the leader's assignments for this generation. Members that are not listed get an empty one.
    Assignments(Vec<Assignment>),
    /// Replaces a static member that has returned under a new member ID. The generation and the assignment are kept.
    Replacement {
        /// The previous member ID.
        previous_member: MemberId,
        /// The new member ID.
        member: MemberId,
        /// The member's new timeouts and metadata, with an empty assignment.
        profile: Box<ClassicMember>,
    },
    /// Hands the assignment over to the coordinator (G9). It lists every member of the generation with its profile, the
    /// partitions that it is assigned, and those that it must revoke.
    Conversion(Vec<MemberChange>),
}

impl ClassicChange {
    /// The approximate size of the change in the metadata log, in bytes.
    pub fn size(&self) -> usize {
        let bytes = match self {
            Self::Generation(generation) => generation.size(),
            Self::Assignments(assignments) => assignments.iter().map(Assignment::size).sum(),
            Self::Replacement {
                member, profile, ..
            } => profile.size(member, profile.metadata.len()),
            Self::Conversion(members) => return members.iter().map(MemberChange::size).sum(),
        };

        // Base64 turns three bytes into four.
        bytes / 3 * 4
    }
}

/// An atomic change to one group. Only the group's coordinator may propose it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterGroup {
    /// The group's ID.
    pub group: GroupId,
    /// The coordinator's epoch.
    pub coordinator_epoch: CoordinatorEpoch,
    /// The version of the group that the coordinator's image showed. `None` to create the group.
    pub version: Option<GroupVersion>,
    /// Members to remove. Their partitions become free.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_members: Vec<MemberId>,
    /// New and changed members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberChange>,
    /// Whether `members` are workers of a queue, as opposed to consumers (Q1). A group cannot have both.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_queue: bool,
    /// A change to a classic group, which is used instead of `removed_members` and `members`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub classic: Option<ClassicChange>,
    /// Whether to delete the group and its offsets. Refused if the group still has members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete: bool,
    /// The tenant that is charged for the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<GroupClaim>,
}

impl AlterGroup {
    /// Creates an empty change, for the caller to fill in.
    pub fn of(
        group: GroupId,
        coordinator_epoch: CoordinatorEpoch,
        version: Option<GroupVersion>,
    ) -> Self {
        Self {
            group,
            coordinator_epoch,
            version,
            removed_members: Vec::new(),
            members: Vec::new(),
            is_queue: false,
            classic: None,
            delete: false,
            claim: None,
        }
    }
}

/// A change to a group's settings (G10). Unlike the other types here, it is a command of its own, and any node may
/// propose it. If any setting is invalid, none is changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterGroupSettings {
    /// The group's ID. The group need not exist.
    pub group: GroupId,
    /// The settings to set, by their Kafka names.
    pub set: BTreeMap<String, String>,
    /// The settings to reset to their defaults.
    pub unset: Vec<String>,
    /// The tenant that sent the request, and the maximum number of groups that may have settings.
    pub claim: GroupClaim,
    /// The user who sent the request, or `None` if ACLs do not restrict that user. If the change sets a dead-letter
    /// setting, this user's ACLs apply to the queue's dead letters from then on (Q10).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<AclIdentity>,
}

impl AlterGroupSettings {
    /// Whether the change sets a dead-letter setting, even if to its current value.
    pub fn sets_dead_letters(&self) -> bool {
        let mut keys = self.set.keys();
        keys.any(|key| key.starts_with("errors.deadletterqueue."))
    }
}

/// An offset to commit, or to delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OffsetToCommit {
    /// The partition's ID.
    pub partition: TopicPartition,
    /// The next record to read. `None` deletes the committed offset, which a member may not do.
    pub offset: Option<CommittedPosition>,
    /// The leader epoch of the last record that was read, if known (KIP-320).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_epoch: Option<LeaderEpoch>,
    /// Arbitrary text that the client stores with the offset.
    #[serde(
        default,
        skip_serializing_if = "String::is_empty",
        with = "offset_metadata"
    )]
    pub metadata: String,
}

/// The member that commits offsets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Committer {
    /// The member's ID.
    pub member: MemberId,
    /// The member epoch that the client knows.
    pub epoch: GroupEpoch,
    /// A sequence number that increases with each commit of the member. `None` for Kafka clients, which do not send one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<CommitSeq>,
}

/// The offsets that one client commits together. A refused offset does not affect the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OffsetCommit {
    /// The group's ID.
    pub group: GroupId,
    /// The coordinator's epoch.
    pub coordinator_epoch: CoordinatorEpoch,
    /// The member that commits. `None` for a non-member, such as a tool that resets offsets, in which case the group
    /// must have no members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committer: Option<Committer>,
    /// The offsets to commit.
    pub offsets: Vec<OffsetToCommit>,
    /// The order of arrival at the coordinator, for a commit without a [`Committer::sequence`]. It prevents a delayed proposal
    /// from overwriting a newer commit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrival_order: Option<u64>,
    /// The tenant that is charged for the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<GroupClaim>,
}

/// A leader's report that records were deleted before a group had processed them (M26).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExpiryReport {
    /// The group's ID.
    pub group: GroupId,
    /// The partition's ID.
    pub partition: TopicPartition,
    /// The new log start.
    pub log_start: Offset,
    /// The number of unprocessed records below it that the leader's image had not counted yet.
    pub count: u64,
}

/// A refused change or offset of an `AlterPartitions`, `AlterGroups`, `AlterSecurity`, `CommitOffsets` or
/// `UpdateQueues` command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefusedItem {
    /// The zero-based index of the change or commit in the command.
    pub group: u32,
    /// The zero-based index of the offset in the commit. Always 0 for the other commands.
    pub item: u32,
    /// The reason, stored by its Kafka name.
    #[serde(with = "code_by_name")]
    pub code: ErrorCode,
}
