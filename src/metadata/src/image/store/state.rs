//! The state of the object store in the image: who can reach it, the remote logs, and the deleted topics that still have
//! objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use quorate_types::{LeaderEpoch, NodeId, RaftIndex, Timestamp, TopicId, TopicPartition};
use serde::{Deserialize, Serialize};

use crate::image::cluster_uptime::ClusterUptime;
use crate::image::store::ownership::StoreOwnership;
use crate::image::store::remote_log::RemoteLog;
use crate::image::topic::Topic;

/// A node's report of its access to the object store (TS-2). A node without a store sends none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreAccess {
    /// The value of the node's `store` setting, for display only.
    pub location: String,
    /// The marker that the node has found at this location. An outage of the store does not clear it, nor does a restart.
    pub marker: Option<u64>,
    /// The last metadata log entry that the node had applied when it began its check.
    pub checked_at: RaftIndex,
    /// Why the node's last attempt to read the marker failed, for display only.
    pub problem: Option<String>,
}

/// Identifies a [`DeletedTopic`] by the log entry that deleted it, and its topic ID.
pub type DeletionId = (RaftIndex, TopicId);

/// A topic that was deleted, or whose remote storage was switched off, and whose objects are still in the store (TS-24).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedTopic {
    /// The topic as it was.
    pub topic: Topic,
    /// Its other state.
    pub remains: TopicRemains,
}

/// The state of a [`DeletedTopic`] beyond its name and settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicRemains {
    /// The remote log of each partition.
    pub logs: Vec<Arc<RemoteLog>>,
    /// The number of replicas of the first partition.
    pub replication_factor: u32,
    /// The highest leader epoch of any partition.
    pub leader_epoch: LeaderEpoch,
    /// The cluster's uptime at the deletion.
    pub uptime: ClusterUptime,
    /// The time of the deletion, for display only.
    pub deleted_at: Timestamp,
    /// Whether the topic can be restored. Once this is false, it stays false, and the objects may be deleted.
    pub is_restorable: bool,
    /// The cluster's defaults for topics at the deletion, other than the built-in ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub defaults: BTreeMap<String, String>,
}

impl DeletedTopic {
    /// The paths of the folders that this cluster has to empty (TS-29).
    pub fn owned_folders(&self) -> BTreeSet<String> {
        let runs = self.remains.logs.iter().flat_map(|log| &log.runs);
        runs.filter(|run| run.folder.is_owned)
            .map(|run| run.folder.path())
            .collect()
    }
}

/// The state of the object store in the image.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreState {
    /// The number in the name of the marker object, once a controller has written it (TS-2).
    pub marker: Option<u64>,
    /// The last report of each node that has a store.
    pub access: OrdMap<NodeId, StoreAccess>,
    /// Whether this cluster, and not a copy of it, may change the store (TS-31).
    pub ownership: StoreOwnership,
    /// The remote logs of all partitions whose topics have `remote.storage.enable`.
    pub logs: OrdMap<TopicPartition, Arc<RemoteLog>>,
    /// The deleted topics, oldest first.
    pub deleted: OrdMap<DeletionId, Arc<DeletedTopic>>,
}

impl StoreState {
    /// Whether a node has found the current marker.
    pub fn is_shared_with(&self, node: NodeId) -> bool {
        let marker = self.access.get(&node).and_then(|access| access.marker);
        marker.is_some() && marker == self.marker
    }

    /// An upper bound on the size of the records that wait for their deletion from the store, in bytes. Topics that can
    /// still be restored do not wait.
    pub fn undeleted_size(&self) -> u64 {
        let dropped = self.logs.values().map(|log| log.undeleted_size());
        let topics = self.deleted.values();
        let purged = topics
            .filter(|deleted| !deleted.remains.is_restorable)
            .flat_map(|deleted| &deleted.remains.logs)
            .flat_map(|log| [log.size(), log.undeleted_size()]);
        dropped.chain(purged).fold(0, u64::saturating_add)
    }

    /// Whether any topic has, or had, records in the store.
    pub fn is_in_use(&self) -> bool {
        !self.logs.is_empty() || !self.deleted.is_empty()
    }
}
