//! The clusters from whose metadata this cluster was recovered (OPS-31).

use quorate_types::{ClusterId, LeaderEpoch, NodeId, Timestamp, TopicPartition};
use serde::{Deserialize, Serialize};

use crate::command::LogId;
use crate::image::MetadataImage;

/// A cluster that lost its quorum, and was continued under a new ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FormerCluster {
    /// The cluster's ID.
    pub cluster_id: ClusterId,
    /// The entry from which the recovery started. All later entries are lost.
    pub last_entry: LogId,
    /// The time of the recovery, for display only.
    pub recovered_at: Timestamp,
    /// The leader epoch at which new partitions started in that cluster.
    pub(crate) first_epoch: LeaderEpoch,
}

impl MetadataImage {
    /// The clusters from which this one was recovered, oldest first.
    pub fn former_clusters(&self) -> &[FormerCluster] {
        &self.former_clusters
    }

    /// The former cluster with this ID.
    pub fn former_cluster(&self, id: ClusterId) -> Option<&FormerCluster> {
        let mut clusters = self.former_clusters.iter();
        clusters.find(|former| former.cluster_id == id)
    }

    /// Whether a node that comes from a former cluster may keep using its log of a partition. Otherwise the log must be
    /// set aside before the node starts (OPS-34).
    ///
    /// A partition that was added to its topic in lost entries, and again after the recovery, has the same ID both times.
    /// The two are unrelated, so the old log is not kept.
    pub fn keeps_log(&self, former: &FormerCluster, node: NodeId, id: &TopicPartition) -> bool {
        self.partition(id).is_some_and(|registration| {
            registration.has_replica(node) && registration.first_epoch <= former.first_epoch
        })
    }
}
