//! Consumer groups in the image: their members, the partitions that each member owns, and the
//! committed offsets.
//!
//! Invariants: a partition has at most one owner in a group. [`ConsumerMembers::owners`] and [`Member::owned`] always
//! agree, and every change to them increments the group epoch.

mod expired;

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use quorate_auth::Tenant;
use quorate_types::{
    Assignor, Bug, CommitSeq, CoordinatorEpoch, ErrorCode, GroupEpoch, GroupId, GroupShard,
    InstanceId, LeaderEpoch, LinkName, MemberId, NodeId, Offset, RaftIndex, Timestamp, TopicId,
    TopicName, TopicPartition, is_injected,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::codec::offset_metadata;
use crate::image::classic_members::{ClassicMembers, StoredClassicMembers};
use crate::image::cluster_uptime::ClusterUptime;
use crate::image::committed_position::CommittedPosition;
use crate::image::queue::{DeferredStart, QueueState};
use crate::image::topic::Topic;
use crate::limits::ledger::is_privileged;

/// The number of shards into which groups are hashed. Like a partition of Kafka's `__consumer_offsets`, a shard has one
/// coordinator. The number must never change, because every node derives a group's shard from it.
pub const GROUP_SHARDS: u32 = 64;

/// The shard of a group, by the hash of its ID.
pub fn group_shard(group: &GroupId) -> GroupShard {
    shard_of(group.as_str())
}

/// The shard of a group ID or a transactional ID.
pub fn shard_of(id: &str) -> GroupShard {
    let hash = xxh3_64(id.as_bytes());
    GroupShard::new((hash % u64::from(GROUP_SHARDS)) as u32)
}

/// Chooses a shard's coordinator from `nodes` by rendezvous hashing, so that only a broker's own shards move when it
/// starts or stops (M21).
pub(crate) fn choose_coordinator(
    shard: GroupShard,
    nodes: impl Iterator<Item = NodeId>,
) -> Option<NodeId> {
    let weight = |node: &NodeId| {
        xxh3_64_with_seed(&node.get().to_be_bytes(), u64::from(shard.get()) << 1 | 1)
    };
    nodes.max_by_key(|node| (weight(node), *node))
}

/// The coordinator of one shard of the groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shard {
    /// The coordinator. `None` if no broker is active.
    pub coordinator: Option<NodeId>,
    /// Bumped whenever the coordinator changes.
    pub epoch: CoordinatorEpoch,
}

/// The state of a partition that a member owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Owned {
    /// The group epoch at which the member got the partition. Commits with an older epoch are
    /// refused (KIP-1251).
    pub assigned_epoch: GroupEpoch,
    /// Whether the member has been asked to revoke the partition, and has not yet reported that it did.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub revoking: bool,
}

/// The protocol of a member whose partitions the coordinator assigns.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum MemberProtocol {
    /// Quorate's gRPC API (M22).
    #[default]
    Grpc,
    /// Kafka's ConsumerGroupHeartbeat (KIP-848), or its ShareGroupHeartbeat (KIP-932) for a worker.
    Consumer,
    /// Kafka's classic protocol, in a group that has been converted or that other members have created (G8).
    Classic {
        /// The client-side assignor that the member prefers. It is never run, but responses must name it.
        assignor: String,
    },
}

impl MemberProtocol {
    /// The name of the classic protocol, which all members of a classic group use.
    pub const CLASSIC_NAME: &str = "classic";

    /// The protocol's name. For Kafka clients, this is the value of their `group.protocol` setting.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Consumer => "consumer",
            Self::Classic { .. } => Self::CLASSIC_NAME,
        }
    }

    /// Whether this is [`Self::Grpc`].
    pub fn is_grpc(&self) -> bool {
        *self == Self::Grpc
    }

    /// The client-side assignor if this is [`Self::Classic`].
    pub fn classic_assignor(&self) -> Option<&str> {
        match self {
            Self::Classic { assignor } => Some(assignor),
            Self::Grpc | Self::Consumer => None,
        }
    }

    /// Whether this is [`Self::Classic`].
    pub fn is_classic(&self) -> bool {
        self.classic_assignor().is_some()
    }
}

/// A member's subscription and settings, as its client sent them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberProfile {
    /// The instance ID of a static member, which stays the same when its client restarts (KIP-345).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceId>,
    /// The client ID, for display only.
    pub client_id: String,
    /// The client's address, for display only.
    pub client_host: String,
    /// The subscribed topics. They need not exist yet.
    pub topics: BTreeSet<TopicName>,
    /// The coordinator removes the member after this time without a heartbeat, in milliseconds.
    pub session_timeout_ms: u32,
    /// The coordinator removes the member if revoking a partition takes longer, in milliseconds.
    pub rebalance_timeout_ms: u32,
    /// The assignor that the member prefers. The group uses the one that most members prefer.
    pub assignor: Assignor,
    /// The protocol that the member's client uses.
    #[serde(default, skip_serializing_if = "MemberProtocol::is_grpc")]
    pub protocol: MemberProtocol,
    /// The regular expression with which the member subscribes, for display only. `topics` includes its matches (G7).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pattern: Option<String>,
    /// Whether this is a static member that has stopped, so that another member may take its place (G5).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_away: bool,
    /// Whether this is a worker of a queue, which is assigned no partitions (Q1).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_worker: bool,
    /// For a Kafka worker, a checksum of the partitions that it is assigned. It raises the member epoch when they change (Q1).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assignment_checksum: Option<u32>,
}

impl MemberProfile {
    /// The name of the member's protocol: that of [`MemberProtocol::name`], or `share` for a Kafka client in a queue.
    pub fn protocol_name(&self) -> &'static str {
        if self.is_worker && !self.protocol.is_grpc() {
            "share"
        } else {
            self.protocol.name()
        }
    }

    /// The subscribed topics, the pattern and the classic assignor: the strings that can make a profile large.
    pub fn subscription_strings(&self) -> impl Iterator<Item = &str> {
        let topics = self.topics.iter().map(TopicName::as_str);
        topics
            .chain(self.pattern.as_deref())
            .chain(self.protocol.classic_assignor())
    }
}

/// A member of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member epoch: the group epoch of the last change that affected this member.
    pub epoch: GroupEpoch,
    /// The member epoch at which the member joined or last released a partition. Its client knows this epoch or a later
    /// one (G6).
    pub known_epoch: GroupEpoch,
    /// The subscription and settings.
    pub profile: MemberProfile,
    /// The log index at which the subscribed topics last changed.
    pub subscribed_at: RaftIndex,
    /// The owned partitions, including those that the member must revoke.
    pub owned: OrdMap<TopicPartition, Owned>,
}

impl Member {
    /// The partitions that the member may read: all that it owns and need not revoke.
    pub fn assigned(&self) -> impl Iterator<Item = TopicPartition> {
        let owned = self.owned.iter().filter(|(_, owned)| !owned.revoking);
        owned.map(|(partition, _)| *partition)
    }

    /// The partitions that the member must revoke and has not revoked yet.
    pub fn revoking(&self) -> impl Iterator<Item = TopicPartition> {
        let owned = self.owned.iter().filter(|(_, owned)| owned.revoking);
        owned.map(|(partition, _)| *partition)
    }

    /// Checks that the member has owned a partition since `epoch` or earlier (KIP-1251), and returns its ownership.
    pub(crate) fn check_owned(
        &self,
        partition: &TopicPartition,
        epoch: GroupEpoch,
    ) -> Result<&Owned, ErrorCode> {
        let code = match self.owned.get(partition) {
            Some(owned) if owned.assigned_epoch <= epoch || is_injected(Bug::AnyMemberEpoch) => {
                return Ok(owned);
            }
            Some(_) => ErrorCode::StaleMemberEpoch,
            None => ErrorCode::PartitionNotOwned,
        };
        Err(self.epoch_error(code))
    }

    /// The error for a commit with a wrong epoch. Clients of the classic protocol know only `ILLEGAL_GENERATION`.
    pub(crate) fn epoch_error(&self, code: ErrorCode) -> ErrorCode {
        if self.profile.protocol.is_classic() {
            ErrorCode::IllegalGeneration
        } else {
            code
        }
    }
}

/// The version of a group. A change is applied only if it carries the current version (compare-and-set). `created_index`
/// distinguishes a group from a deleted one with the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupVersion {
    /// The log index of the entry that created the group.
    pub created_index: RaftIndex,
    /// The group's epoch.
    pub epoch: GroupEpoch,
}

/// A consumer group. Its offsets are stored separately, so that a commit does not have to copy the group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Group {
    /// The log index of the entry that created the group.
    pub created_index: RaftIndex,
    /// Bumped by every change to the membership or to the coordinator's assignment. In a classic group, this is the
    /// generation.
    pub epoch: GroupEpoch,
    /// The cluster's uptime when the group became empty, or when a non-member last committed to it. `None` while the
    /// group has members.
    pub empty_since: Option<ClusterUptime>,
    /// The log index of the last change to the group, or of the last commit by a non-member.
    pub last_used_index: RaftIndex,
    /// The principal whose share of the cluster's limits is charged for the group (SEC-36).
    pub tenant: Tenant,
    /// Whether the members are workers of a queue, which own no partitions. A group that becomes empty keeps its type
    /// until other members join (Q1).
    pub is_queue: bool,
    /// Whether members have joined with server-side assignment. This tells their empty group from one that only stores
    /// offsets (G11).
    pub(crate) has_had_members: bool,
    /// The topics of a queue that do not exist. It starts at their beginning when they are created, even if it has no
    /// workers then (Q15).
    pub(crate) awaited_topics: OrdSet<TopicName>,
    /// For partitions of a queue's dead-letter topics, the offset below which its letters have been retried (Q20).
    pub(crate) retried_letters: OrdMap<TopicPartition, Offset>,
    /// The link that writes the group's offsets. The first use by a client of this cluster clears it (LK-13).
    pub copied_by: Option<LinkName>,
    /// The members.
    pub members: GroupMembers,
}

/// The members of a group. A group without members can change its type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupMembers {
    /// The coordinator assigns partitions (KIP-848).
    Consumer(ConsumerMembers),
    /// One of the members, the group leader, assigns partitions (M23).
    Classic(ClassicMembers),
}

/// The members of a group in which the coordinator assigns partitions (M22).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConsumerMembers {
    /// All members.
    pub members: OrdMap<MemberId, Arc<Member>>,
    /// The owner of each partition that has one.
    pub owners: OrdMap<TopicPartition, MemberId>,
}

impl Default for GroupMembers {
    fn default() -> Self {
        Self::Consumer(ConsumerMembers::default())
    }
}

impl GroupMembers {
    /// The number of members.
    pub fn len(&self) -> usize {
        match self {
            Self::Consumer(consumer) => consumer.members.len(),
            Self::Classic(classic) => classic.members.len(),
        }
    }

    /// Whether the group has no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the group has this member.
    pub fn contains(&self, id: &MemberId) -> bool {
        match self {
            Self::Consumer(consumer) => consumer.members.contains_key(id),
            Self::Classic(classic) => classic.members.contains_key(id),
        }
    }

    /// The members to which the coordinator assigns partitions; `None` in a classic group.
    pub fn consumer(&self) -> Option<&ConsumerMembers> {
        match self {
            Self::Consumer(members) => Some(members),
            Self::Classic(_) => None,
        }
    }

    /// The members of a classic group.
    pub fn classic(&self) -> Option<&ClassicMembers> {
        match self {
            Self::Consumer(_) => None,
            Self::Classic(members) => Some(members),
        }
    }

    /// The mutable form of [`Self::consumer`]. An empty classic group is first converted to this type.
    pub(crate) fn consumer_mut(&mut self) -> Result<&mut ConsumerMembers, ErrorCode> {
        if self.is_empty() && self.consumer().is_none() {
            *self = Self::default();
        }
        match self {
            Self::Consumer(members) => Ok(members),
            Self::Classic(_) => Err(ErrorCode::InconsistentGroupProtocol),
        }
    }
}

/// The committed offset of a group in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommittedOffset {
    /// The next record to read.
    pub offset: CommittedPosition,
    /// The leader epoch of the last record that was read, if the client sent it (KIP-320).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_epoch: Option<LeaderEpoch>,
    /// Arbitrary text that the client stores with the offset.
    #[serde(
        default,
        skip_serializing_if = "String::is_empty",
        with = "offset_metadata"
    )]
    pub metadata: String,
    /// The time of the commit on the proposer's clock, for display only.
    pub time: Timestamp,
    /// The ordering key of the commit: the epoch at which the member received the partition, then the commit's sequence
    /// number. A commit whose key is not higher has no effect (M25). `None` if the client sends no sequence numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_order: Option<(GroupEpoch, CommitSeq)>,
    /// The ordering key of a commit without a sequence number: the coordinator epoch, then the order of arrival at that
    /// coordinator. A commit that arrived earlier but is applied later has no effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrival_order: Option<(CoordinatorEpoch, u64)>,
    /// Which records from `offset` on are done, if a queue has stored this (Q2). An ordinary commit removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<Arc<QueueState>>,
    /// What the leader must still look up before a queue can start here (Q15).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deferred: Option<Box<DeferredStart>>,
    /// The records that were deleted before the group had processed them (M26).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expired: Option<ExpiredRecords>,
}

impl CommittedOffset {
    /// A position that no client has committed.
    pub fn at(offset: CommittedPosition, time: Timestamp) -> Self {
        Self {
            offset,
            leader_epoch: None,
            metadata: String::new(),
            time,
            commit_order: None,
            arrival_order: None,
            queue: None,
            deferred: None,
            expired: None,
        }
    }

    /// Forgets all progress from `end` on, because new records will get those offsets.
    pub(crate) fn truncate(&mut self, end: Offset) {
        if let Some(queue) = &mut self.queue
            && queue.next > end
        {
            let queue = Arc::make_mut(queue);
            queue.next = end;
            queue.open = queue.open.split(&end).0;
            queue.counts.held_back = 0;
        }

        if let Some(expired) = &mut self.expired {
            expired.log_start = expired.log_start.min(end);
        }

        if matches!(self.offset, CommittedPosition::Offset(offset) if offset > end) {
            self.offset = end.into();
            self.leader_epoch = None;
        }
    }

    /// The number of offsets above this one that a queue has finished, and that therefore do not count as lag.
    pub fn done_ahead(&self) -> u64 {
        self.queue.as_ref().map_or(0, |state| {
            let unfinished = state.open.len() as u64 + state.counts.held_back;
            state.next.since(state.start()).saturating_sub(unfinished)
        })
    }

    /// Whether any record has expired unread.
    pub(crate) fn is_overtaken(&self) -> bool {
        self.expired_count() > 0
    }

    /// The number of a queue's open records.
    pub fn open_records(&self) -> u64 {
        self.queue
            .as_ref()
            .map_or(0, |state| state.open.len() as u64)
    }
}

/// The records of one partition that have expired unread. Commits and resets do not change this.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExpiredRecords {
    /// Their number, counted like lag. It is 0 if the group has missed only markers and aborted records.
    pub count: u64,
    /// The log start up to which they have been counted.
    pub log_start: Offset,
    /// When `count` last rose, on the proposer's clock. For display only.
    pub time: Timestamp,
}

/// The offsets of one group.
pub type Offsets = OrdMap<TopicPartition, CommittedOffset>;

impl Group {
    /// The members of a group that has Kafka's type `consumer`. It keeps that type when they have all left (G11).
    pub fn consumers(&self) -> Option<&ConsumerMembers> {
        let consumers = self.members.consumer()?;
        let is_used = self.has_had_members || !consumers.members.is_empty();
        (is_used && !self.is_queue).then_some(consumers)
    }

    /// The version that a change to the group must carry.
    pub fn version(&self) -> GroupVersion {
        GroupVersion {
            created_index: self.created_index,
            epoch: self.epoch,
        }
    }

    /// Whether a member subscribed to the topic before it was created. The group then reads the
    /// topic from the start, even if it reads other topics from the end.
    pub fn subscribed_before_creation(&self, topic: &Topic) -> bool {
        let mut members = self
            .members
            .consumer()
            .into_iter()
            .flat_map(|consumer| consumer.members.values());
        members.any(|member| {
            member.subscribed_at < topic.created_index
                && member.profile.topics.contains(&topic.name)
        })
    }

    /// Whether a member subscribes to the topic.
    pub fn has_subscriber(&self, topic: &TopicName) -> bool {
        self.members.consumer().is_some_and(|consumer| {
            let mut members = consumer.members.values();
            members.any(|member| member.profile.topics.contains(topic))
        })
    }

    /// Removes the partitions of a deleted topic from their owners.
    pub(crate) fn remove_topic(&mut self, topic: TopicId) {
        let GroupMembers::Consumer(members) = &mut self.members else {
            return;
        };

        let owned: Vec<(TopicPartition, MemberId)> = members
            .owners
            .iter()
            .filter(|(id, _)| id.topic_id == topic)
            .map(|(partition, owner)| (*partition, owner.clone()))
            .collect();
        if owned.is_empty() {
            return;
        }

        // A group that has run out of epochs can only be deleted, so it is safe to keep the last epoch.
        self.epoch = self.epoch.checked_next().unwrap_or(self.epoch);
        for (partition, owner) in owned {
            members.owners.remove(&partition);
            if let Some(member) = members.edit_at_epoch(&owner, self.epoch) {
                member.owned.remove(&partition);
            }
        }
    }
}

impl ConsumerMembers {
    /// The static member with this instance ID.
    pub fn with_instance(&self, instance: &InstanceId) -> Option<(&MemberId, &Arc<Member>)> {
        let mut members = self.members.iter();
        members.find(|(_, member)| member.profile.instance.as_ref() == Some(instance))
    }

    /// Sets a member's epoch and returns the member for modification. Returns `None` if there is no such member.
    pub(crate) fn edit_at_epoch(
        &mut self,
        id: &MemberId,
        epoch: GroupEpoch,
    ) -> Option<&mut Member> {
        let member = Arc::make_mut(self.members.get_mut(id)?);
        member.epoch = epoch;
        Some(member)
    }
}

/// [`Group`] as stored in snapshots. [`ConsumerMembers::owners`] is rebuilt from the members.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredGroup {
    id: GroupId,
    created_index: RaftIndex,
    epoch: GroupEpoch,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    empty_since: Option<ClusterUptime>,
    last_used_index: RaftIndex,
    #[serde(default, skip_serializing_if = "is_privileged")]
    tenant: Tenant,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_queue: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_had_members: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    awaited_topics: Vec<TopicName>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    retried_letters: Vec<(TopicPartition, Offset)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    copied_by: Option<LinkName>,
    members: Vec<StoredMember>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    classic: Option<StoredClassicMembers>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredMember {
    id: MemberId,
    epoch: GroupEpoch,
    known_epoch: GroupEpoch,
    profile: MemberProfile,
    subscribed_at: RaftIndex,
    owned: Vec<(TopicPartition, Owned)>,
}

impl StoredMember {
    fn new(id: &MemberId, member: &Member) -> Self {
        Self {
            id: id.clone(),
            epoch: member.epoch,
            known_epoch: member.known_epoch,
            profile: member.profile.clone(),
            subscribed_at: member.subscribed_at,
            owned: member
                .owned
                .iter()
                .map(|(partition, owned)| (*partition, *owned))
                .collect(),
        }
    }
}

impl StoredGroup {
    fn new(id: &GroupId, group: &Group) -> Self {
        let members = group
            .members
            .consumer()
            .into_iter()
            .flat_map(|consumer| &consumer.members);
        Self {
            id: id.clone(),
            created_index: group.created_index,
            epoch: group.epoch,
            empty_since: group.empty_since,
            last_used_index: group.last_used_index,
            tenant: group.tenant.clone(),
            is_queue: group.is_queue,
            has_had_members: group.has_had_members,
            awaited_topics: group.awaited_topics.iter().cloned().collect(),
            retried_letters: group.retried_letters.clone().into_iter().collect(),
            copied_by: group.copied_by.clone(),
            members: members
                .map(|(id, member)| StoredMember::new(id, member))
                .collect(),
            classic: group.members.classic().map(ClassicMembers::to_stored),
        }
    }
}

pub(crate) fn store_groups(groups: &OrdMap<GroupId, Arc<Group>>) -> Vec<StoredGroup> {
    groups
        .iter()
        .map(|(id, group)| StoredGroup::new(id, group))
        .collect()
}

pub(crate) fn load_groups(stored: Vec<StoredGroup>) -> OrdMap<GroupId, Arc<Group>> {
    let load_group = |stored: StoredGroup| {
        let mut members = ConsumerMembers::default();
        for member in stored.members {
            for (partition, _) in &member.owned {
                members.owners.insert(*partition, member.id.clone());
            }
            let loaded_member = Member {
                epoch: member.epoch,
                known_epoch: member.known_epoch,
                profile: member.profile,
                subscribed_at: member.subscribed_at,
                owned: member.owned.into_iter().collect(),
            };
            members.members.insert(member.id, Arc::new(loaded_member));
        }

        let group = Group {
            created_index: stored.created_index,
            epoch: stored.epoch,
            empty_since: stored.empty_since,
            last_used_index: stored.last_used_index,
            tenant: stored.tenant,
            is_queue: stored.is_queue,
            has_had_members: stored.has_had_members,
            awaited_topics: stored.awaited_topics.into_iter().collect(),
            retried_letters: stored.retried_letters.into_iter().collect(),
            copied_by: stored.copied_by,
            members: match stored.classic {
                Some(classic) => GroupMembers::Classic(classic.into()),
                None => GroupMembers::Consumer(members),
            },
        };
        (stored.id, Arc::new(group))
    };

    stored.into_iter().map(load_group).collect()
}

/// The offsets of all groups as stored in snapshots.
pub(crate) type StoredOffsets = Vec<(GroupId, OffsetList)>;

/// The offsets of one group, stored as a list of pairs. It shares the image's map, because a copy of a million offsets
/// would take a third of a node's memory.
pub(crate) struct OffsetList(Offsets);

impl Serialize for OffsetList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(&self.0)
    }
}

impl<'de> Deserialize<'de> for OffsetList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pairs = Vec::<(TopicPartition, CommittedOffset)>::deserialize(deserializer)?;
        Ok(Self(pairs.into_iter().collect()))
    }
}

pub(crate) fn store_offsets(offsets: &OrdMap<GroupId, Offsets>) -> StoredOffsets {
    offsets
        .iter()
        .map(|(id, offsets)| (id.clone(), OffsetList(offsets.clone())))
        .collect()
}

pub(crate) fn load_offsets(stored: StoredOffsets) -> OrdMap<GroupId, Offsets> {
    stored
        .into_iter()
        .map(|(id, offsets)| (id, offsets.0))
        .collect()
}
