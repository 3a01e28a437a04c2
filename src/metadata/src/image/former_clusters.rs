//! The clusters from whose metadata this cluster was recovered (OPS-31).

use quorate_types::{ClusterId, LeaderEpoch, Timestamp};
use serde::{Deserialize, Serialize};

use crate::command::LogId;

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
