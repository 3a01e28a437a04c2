//! Changes of groups and commits of offsets. A node proposes many of them in one command. Each is
//! checked on its own, and the outcome lists the refused ones.

use quorate_auth::Tenant;
use quorate_types::{
    CommitSeq, CoordinatorEpoch, ErrorCode, GroupEpoch, GroupId, LeaderEpoch, MemberId,
    TopicPartition,
};
use serde::{Deserialize, Serialize};

use crate::classic_members::ClassicChange;
use crate::code_by_name;
use crate::committed_position::CommittedPosition;
use crate::group::{GroupVersion, MemberProfile};
use crate::ledger::is_privileged;
use crate::offset_metadata;

/// On whose behalf a command uses a group, and the limit that applies if it creates the group (M26). A command without a
/// claim leaves a group with its tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupClaim {
    /// The tenant that sent the request.
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
    /// The proposer's setting `max-groups`.
    pub max_groups: u64,
}

/// A change of one member, or a new member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberChange {
    /// The member's id.
    pub member: MemberId,
    /// The new subscription and settings. Required for a new member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<MemberProfile>,
    /// Partitions that the member has revoked. They are free now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub release: Vec<TopicPartition>,
    /// Partitions that the member must revoke.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoke: Vec<TopicPartition>,
    /// Partitions that the member gets: free ones, or its own that it need not revoke after all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assign: Vec<TopicPartition>,
}

impl MemberChange {
    /// A change without effect, to be filled in.
    pub fn of(member: MemberId) -> Self {
        Self {
            member,
            profile: None,
            release: Vec::new(),
            revoke: Vec::new(),
            assign: Vec::new(),
        }
    }
}

/// A change of one group. Only its coordinator may propose it. It is applied as a whole or not at all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterGroup {
    /// The group's id.
    pub group: GroupId,
    /// The coordinator's epoch.
    pub coordinator_epoch: CoordinatorEpoch,
    /// The version of the group that the coordinator's image showed. `None` to create the group.
    pub version: Option<GroupVersion>,
    /// Members to remove. Their partitions are free now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gone: Vec<MemberId>,
    /// New and changed members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberChange>,
    /// A change of a classic group, instead of `gone` and `members`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub classic: Option<ClassicChange>,
    /// Deletes the group with its offsets. Refused if a member is left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete: bool,
    /// The tenant that is charged for the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<GroupClaim>,
}

impl AlterGroup {
    /// A change without effect, to be filled in.
    pub fn of(
        group: GroupId,
        coordinator_epoch: CoordinatorEpoch,
        version: Option<GroupVersion>,
    ) -> Self {
        Self {
            group,
            coordinator_epoch,
            version,
            gone: Vec::new(),
            members: Vec::new(),
            classic: None,
            delete: false,
            claim: None,
        }
    }
}

/// An offset to commit, or to delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OffsetToCommit {
    /// The partition's id.
    pub partition: TopicPartition,
    /// The next record to read. `None` deletes the committed offset, which a member may not do.
    pub offset: Option<CommittedPosition>,
    /// The leader epoch of the last record that was read, if known (KIP-320).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_epoch: Option<LeaderEpoch>,
    /// A text that the client stores with the offset.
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
    /// The member's id.
    pub member: MemberId,
    /// The member epoch that the client knows.
    pub epoch: GroupEpoch,
    /// The number of the commit, which rises with each commit of the member. `None` from Kafka
    /// clients, which do not number their commits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seq: Option<CommitSeq>,
}

/// The offsets that one client commits together. A refused offset does not affect the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OffsetCommit {
    /// The group's id.
    pub group: GroupId,
    /// The coordinator's epoch.
    pub coordinator_epoch: CoordinatorEpoch,
    /// The member that commits. `None` for a client that is no member, such as a tool that resets
    /// offsets. The group must not have members then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<Committer>,
    /// The offsets to commit.
    pub offsets: Vec<OffsetToCommit>,
    /// The number that the coordinator gave a commit without a [`Committer::seq`], in the order of arrival.
    /// It keeps a late proposal from overwriting a newer commit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrival: Option<u64>,
    /// The tenant that is charged for the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<GroupClaim>,
}

/// A refused change or offset of an `AlterPartitions`, `AlterGroups`, `AlterSecurity` or `CommitOffsets` command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefusedItem {
    /// The place of the change or commit in the command, from 0.
    pub group: u32,
    /// The place of the offset in the commit, from 0. Always 0 for a change of a partition or a group.
    pub item: u32,
    /// The reason, stored by its Kafka name.
    #[serde(with = "code_by_name")]
    pub code: ErrorCode,
}
