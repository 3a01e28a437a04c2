//! The commands that change remote logs and deleted topics.

use quorate_auth::Tenant;
use quorate_types::{
    LeaderEpoch, NodeId, Offset, RaftIndex, Timestamp, TopicId, TopicName, TopicPartition,
};
use serde::{Deserialize, Serialize};

use crate::image::store::ownership::OwnershipChange;
use crate::image::store::remote_log::{RemoteTotals, SkippedObjects};
use crate::image::store::state::{DeletionId, StoreAccess};
use crate::limits::ledger::is_privileged;

/// A leader's change to the remote log of its partition (TS-6).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterRemoteLog {
    /// The partition's ID.
    pub partition: TopicPartition,
    /// The leader epoch in which the leader proposes the change.
    pub leader_epoch: LeaderEpoch,
    /// The ID of the current run in the leader's image. It tells this remote log from earlier ones of the partition.
    pub run: RaftIndex,
    /// The change.
    pub change: RemoteChange,
}

/// The ways in which a remote log changes. None of them lowers an offset or a number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum RemoteChange {
    /// Notes since when records have been waiting for their upload, for later leaders (TS-7).
    ReportWaiting {
        /// The log's `next`, so that a late note does not apply to later records.
        next: u64,
        /// The cluster time.
        since: Timestamp,
    },
    /// Plans objects (TS-7). Refused while others are planned.
    Plan {
        /// The number of the first object, which must be the log's `next`.
        next: u64,
        /// The partition's log start offset.
        start: Offset,
        /// The totals of 1 to [`MAX_PLANNED_OBJECTS`](crate::MAX_PLANNED_OBJECTS) objects.
        objects: Vec<RemoteTotals>,
    },
    /// Notes that the store has confirmed the first planned objects (TS-9).
    ConfirmUpload {
        /// The number of the first object, which must be the log's `next`.
        next: u64,
        /// How many objects are stored.
        count: usize,
        /// The start and end of a range of records that the objects lack, because they had expired locally (TS-10).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        missing: Option<(Offset, Offset)>,
    },
    /// Drops the plan and begins a new run, because the store has a foreign object under the next name (TS-8).
    BeginRun {
        /// The number of that object, which must be the log's `next`.
        next: u64,
    },
    /// Gives up the records of stored objects that cannot be read, at an operator's request (TS-32).
    Skip(SkippedObjects),
    /// Deletes records at a client's request (TS-22).
    DeleteRecords {
        /// The new log start offset.
        start: Offset,
    },
    /// Deletes expired records (TS-21). Refused unless the topic still has these limits.
    Expire {
        /// The new log start offset.
        start: Offset,
        /// The `retention.ms` on which the decision is based.
        retention_ms: Option<u64>,
        /// The `retention.bytes` on which the decision is based.
        retention_bytes: Option<u64>,
    },
    /// Drops objects that lie below the log start, so that they may be deleted (TS-23).
    DropObjects {
        /// The number of the first object that remains.
        first: u64,
        /// The total bytes before that object.
        dropped_bytes: u64,
    },
    /// Notes that the dropped objects have been deleted from the store (TS-30).
    ConfirmDeletion {
        /// The `dropped_bytes` on which the deletion was based.
        bytes: u64,
    },
    /// Forgets the runs whose objects have all been deleted from the store.
    RemoveRuns {
        /// No object with a lower number is left.
        first: u64,
    },
}

/// A request to create a topic from the objects of a deleted one (TS-24).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreTopic {
    /// The deleted topic.
    pub deletion: DeletionId,
    /// The name of the new topic.
    pub name: TopicName,
    /// The ID of the new topic, which the proposer chooses at random.
    pub topic_id: TopicId,
    /// A random number from the proposer. It decides which broker gets the first partition.
    pub seed: u64,
    /// The tenant that sent the request (SEC-36).
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
}

/// A change to the cluster's use of the object store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum StoreChange {
    /// Notes that the active controller has written a marker (TS-2). An existing marker is replaced only while the store is
    /// not in use.
    SetMarker {
        /// The number in the marker's name.
        marker: u64,
    },
    /// Reports a node's access to the store.
    ReportAccess {
        /// The node.
        node: NodeId,
        /// `None` if the node no longer has a store.
        access: Option<StoreAccess>,
    },
    /// Changes the cluster's claim to the store (TS-31).
    AlterOwnership {
        /// The version of the ownership before the node read the store. The change is refused if there is a newer one.
        version: u64,
        /// The change.
        change: OwnershipChange,
    },
    /// Forgets a deleted topic whose objects are gone. Refused while it can be restored.
    RemoveDeletedTopic {
        /// The deleted topic.
        deletion: DeletionId,
    },
}
