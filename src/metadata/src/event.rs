//! Events that tell operators what happened in the cluster. They result from applying commands, so every node reports
//! the same events.

pub(crate) mod cause;
pub(crate) mod history;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use quorate_types::words::node_list;
use quorate_types::{
    BrokerEpoch, GroupId, LeaderEpoch, NodeId, Offset, RaftIndex, Timestamp, TopicId, TopicName,
    TopicPartition, TransactionKey,
};
use serde::{Deserialize, Serialize};

use crate::event::cause::BrokerChange;
use crate::image::broker::{BrokerMark, DiskState};

/// The partition, topic, broker or group that an event is about, and in whose history it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventSubject {
    /// The cluster as a whole, which has no history.
    Cluster,
    /// A broker.
    Broker(NodeId),
    /// A topic.
    Topic(TopicId, TopicName),
    /// A partition of the topic with this name.
    Partition(TopicPartition, TopicName),
    /// A group, which has no history.
    Group(GroupId),
}

impl From<NodeId> for EventSubject {
    fn from(node: NodeId) -> Self {
        Self::Broker(node)
    }
}

impl fmt::Display for EventSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("the cluster"),
            Self::Broker(node) => write!(f, "node {node}"),
            Self::Topic(_, topic) => write!(f, "topic {topic}"),
            Self::Partition(id, topic) => write!(f, "{topic}-{}", id.partition),
            Self::Group(group) => write!(f, "group {group}"),
        }
    }
}

/// An event with its time and cause. It is displayed as a sentence that does not include the cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterEvent {
    /// The index of the log entry that caused the event.
    pub index: RaftIndex,
    /// The time on the clock of the entry's proposer.
    pub time: Timestamp,
    /// The partition, topic, broker or group that is affected.
    pub subject: EventSubject,
    /// What happened.
    pub kind: EventKind,
    /// The cause as text.
    pub cause: String,
    /// The change in a broker's condition that caused the event, if any.
    pub broker_change: Option<BrokerChange>,
}

/// Declares [`EventKind`]. Each kind has its fields, the name that clients see, and a format string for its message, in
/// which `subject` is the event's [`EventSubject`].
///
/// Snapshots store a kind under its `rename`, or else its name in kebab case, with the fields in the declared order.
macro_rules! event_kinds {
    ($subject:ident; $(
        $(#[$attribute:meta])*
        $kind:ident $(($($field:ident: $type:ty),+))? = $name:expr, $sentence:literal $(, $value:expr)*;
    )*) => {
        /// The kinds of events.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum EventKind { $($(#[$attribute])* $kind $(($($type),+))?,)* }

        #[allow(unused_variables, reason = "a name or a sentence need not have every field")]
        impl EventKind {
            /// The name of the event's kind, as clients receive it.
            pub fn name(&self) -> &'static str {
                match self { $(Self::$kind $(($($field),+))? => $name,)* }
            }

            fn describe(&self, $subject: &EventSubject, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self { $(Self::$kind $(($($field),+))? => write!(f, $sentence $(, $value)*),)* }
            }
        }
    };
}

event_kinds! { subject;
    /// A broker has started and registered.
    #[serde(rename = "registered")]
    BrokerRegistered(epoch: BrokerEpoch) = "broker-registered", "{subject} registered with epoch {epoch}";
    /// A broker is ready and may lead, be in ISRs and coordinate groups.
    #[serde(rename = "unfenced")]
    BrokerUnfenced = "broker-unfenced", "{subject} unfenced";
    /// A broker may no longer lead, be in ISRs or coordinate groups, because its session timed out or its process is gone.
    #[serde(rename = "fenced")]
    BrokerFenced = "broker-fenced", "{subject} fenced";
    /// A broker was fenced because most nodes stopped receiving its heartbeats, but the same process was back within
    /// seconds (M30).
    FalseAlarm = "false-alarm", "{subject} is responding again; for the next ten minutes, it may be \
         unresponsive for twice as long before it is fenced";
    /// A broker has begun a controlled shutdown, and its roles are moved to other brokers.
    #[serde(rename = "shutting-down")]
    BrokerShuttingDown = "broker-shutting-down", "{subject} is shutting down";
    /// A partition has a new leader, or the same one at a new leader epoch.
    #[serde(rename = "elected")]
    LeaderElected(leader: NodeId, epoch: LeaderEpoch, isr: Box<[NodeId]>) = "leader-elected",
        "{subject}: node {leader} leads at epoch {epoch}, in sync: {}", node_list(isr);
    /// A partition has a new leader that may lack acknowledged records (R7).
    #[serde(rename = "unclean-elected")]
    UncleanLeaderElected(leader: NodeId, epoch: LeaderEpoch) = "unclean-leader-elected",
        "{subject}: node {leader} leads at epoch {epoch} after an unclean election, so acknowledged records \
         may be lost";
    /// The unclean election at `epoch` has lost some or all records in the range `from..to`.

    DataLost(epoch: LeaderEpoch, from: Offset, to: Offset) = "data-lost",
        "{subject}: the unclean election at epoch {epoch} lost records at offsets {from} to {}",
        to.get().saturating_sub(1);
    /// The election by report at `epoch` may have lost any record from this offset onward (OPS-34).
    RecordsInDoubt(epoch: LeaderEpoch, from: Offset) = "records-in-doubt",
        "{subject}: records that were acknowledged before epoch {epoch} may be lost from offset {from} onward";
    /// After an election by report, a transaction's records in the range `from..to` are aborted. It may have been
    /// committed in other partitions (OPS-45).
    TransactionAborted(key: TransactionKey, from: Offset, to: Offset) = "transaction-aborted",
        "{subject}: the transaction of {key} is aborted at offsets {from} to {}", to.get().saturating_sub(1);
    /// The records in the range `from..to` expired on the replicas before they could be uploaded (TS-10).
    RecordsNotUploaded(from: Offset, to: Offset) = "records-not-uploaded",
        "{subject}: the object store lacks the records at offsets {from} to {}", to.get().saturating_sub(1);
    /// An operator has given up the records in the range `from..to`, because the object store had lost them (TS-32).
    RecordsSkipped(from: Offset, to: Offset) = "records-skipped",
        "{subject}: readers skip the records at offsets {from} to {}", to.get().saturating_sub(1);
    /// A partition has no leader.
    #[serde(rename = "offline")]
    PartitionOffline(epoch: LeaderEpoch, isr: Box<[NodeId]>) = "partition-offline",
        "{subject}: no leader at epoch {epoch}, in sync: {}", node_list(isr);
    /// The in-sync replicas changed under the same leader.
    #[serde(rename = "isr")]
    IsrChanged(leader: Option<NodeId>, epoch: LeaderEpoch, isr: Box<[NodeId]>) = "isr-changed",
        "{subject}: in sync: {}", node_list(isr);
    /// The feature level was raised. From now on, commands may have new effects.
    FeatureLevelRaised(level: u32) = "feature-level-raised", "feature level raised to {level}";
    /// A user, an ACL, a quota or the security mode has changed.
    SecurityChanged(change: Arc<str>) = "security-changed", "{change}";
    /// A topic was created.
    #[serde(rename = "created")]
    TopicCreated(partitions: u32) = "topic-created", "{subject} created with {partitions} partitions";
    /// A topic's settings changed.
    #[serde(rename = "altered")]
    TopicAltered(settings: Arc<str>) = "topic-altered", "{subject}: {settings}";
    /// A topic was deleted.
    TopicDeleted = "topic-deleted", "{subject} deleted";
    /// A replica's disk failed or lost data.
    #[serde(rename = "damaged")]
    ReplicaDamaged(node: NodeId) = "replica-damaged", "{subject}: the replica on node {node} is damaged";
    /// The space that is left for records on a broker's disk has changed.
    #[serde(rename = "disk")]
    DiskStateChanged(state: DiskState) = disk_change(*state).0, "the disk of {subject} {}", disk_change(*state).1;
    /// Damaged records on a broker's disk were replaced by copies from another replica.
    #[serde(rename = "repaired")]
    DiskRepaired = "disk-repaired", "damaged records on the disk of {subject} were repaired";
    /// A move of a partition's replicas has started, or has a new target.
    MoveStarted(before: Box<[NodeId]>, target: Box<[NodeId]>) = "move-started",
        "{subject} is moving from {} to {}", node_list(before), node_list(target);
    /// A move was canceled, so the partition returns to its original replicas.
    MoveCanceled(before: Box<[NodeId]>) = "move-canceled", "{subject} is moving back to {}", node_list(before);
    /// A move has completed, so the partition has exactly the replicas of its target.
    MoveCompleted(replicas: Box<[NodeId]>) = "move-completed", "{subject} finished moving to {}", node_list(replicas);
    /// A broker was marked to be drained or removed, or the mark was cleared.
    BrokerMarked(mark: BrokerMark) = "broker-marked", "{subject} {}", mark_change(*mark);
    /// A broker is no longer part of the cluster.
    BrokerRemoved = "broker-removed", "{subject} was removed";
    /// Other nodes vote in the metadata quorum.
    VotersChanged(voters: Box<[NodeId]>) = "voters-changed", "the voters are now {}", node_list(voters);
    /// Cluster settings have changed.
    ClusterAltered(settings: Arc<str>) = "cluster-altered", "{subject}: {settings}";
    /// A group's settings have changed.
    GroupAltered(settings: Arc<str>) = "group-altered", "{subject}: {settings}";
    /// A link was created, changed or deleted.
    LinkAltered(change: Arc<str>) = "link-altered", "{change}";
    /// A topic has entered another state as a mirror (LK-2).
    MirrorAltered(change: Arc<str>) = "mirror-altered", "{subject} {change}";
    /// A link has stopped copying a partition or a topic (LK-10).
    MirrorFailed(reason: Arc<str>) = "mirror-failed", "{subject} is no longer copied: {reason}";
    /// The source has deleted records before the link could copy them (LK-8).
    RecordsNotCopied(from: Offset, to: Offset) = "records-not-copied",
        "{subject}: the source deleted the records at offsets {from} to {} before they were copied",
        to.get().saturating_sub(1);
}

fn mark_change(mark: BrokerMark) -> &'static str {
    match mark {
        BrokerMark::Unmarked => "accepts replicas again",
        BrokerMark::Draining => "is draining",
        BrokerMark::Leaving => "is leaving the cluster",
    }
}

/// The event's name and the end of its message, for a disk that has entered `state`.
fn disk_change(state: DiskState) -> (&'static str, &'static str) {
    match state {
        DiskState::HasSpace => ("disk-has-space", "has space again"),
        DiskState::Low => ("disk-low", "is almost full"),
        DiskState::Full => ("disk-full", "is full, so new records are rejected"),
    }
}

impl fmt::Display for ClusterEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.describe(&self.subject, f)
    }
}
