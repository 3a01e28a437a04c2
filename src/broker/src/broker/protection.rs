//! Reports which records have a copy outside the cluster, and uploads the others on request (TS-33).

use quorate_store::Store;
use quorate_types::{Offset, TopicPartition};

use super::Broker;
use crate::replicas::standbys::StandbyFetch;

/// The copies of a partition outside the cluster, as its leader knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionProtection {
    /// The end of the committed records.
    pub high_watermark: Offset,
    /// The state of its uploads, if it has a remote log.
    pub uploads: Option<PartitionUploads>,
    /// The links of other clusters that have fetched from this replica, at most four.
    pub standbys: Vec<StandbyFetch>,
}

/// How far a partition is in the object store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionUploads {
    /// Every record below this offset is in the store, or has been deleted.
    pub end: Offset,
    /// The high watermark at the last [`Broker::request_uploads`] in this leader epoch.
    pub requested_end: Offset,
    /// The first offset of the oldest open transaction, at which uploads stop (TS-7).
    pub open_transaction: Option<Offset>,
    /// The size of the batches that are not in the store yet, in bytes.
    pub pending_bytes: u64,
    /// Why the last upload failed, unless a later one has succeeded.
    pub error: Option<String>,
}

impl Broker {
    /// This node's object store, if it has one.
    pub fn store(&self) -> Option<&Store> {
        self.inner.store.as_ref()
    }

    /// The copies of a partition. `None` unless this node leads it and knows what is committed (R10).
    pub fn protection(&self, partition: &TopicPartition) -> Option<PartitionProtection> {
        let hosted = self.inner.hosted.get(partition)?;
        let state = hosted.state();
        let high_watermark = state.latest().ok()?;

        let remote = state.remote_end.zip(self.remote_status(partition));
        let uploads = remote.map(|(end, status)| PartitionUploads {
            end: end.max(state.log_start).max(state.local_start),
            requested_end: hosted.remote_progress.lock().requested_end,
            open_transaction: (state.last_stable < high_watermark).then_some(state.last_stable),
            pending_bytes: status.pending_bytes,
            error: status.upload_error,
        });
        let now = self.inner.clock.now();
        let standbys = hosted.standbys.lock().describe(high_watermark, now);
        Some(PartitionProtection {
            high_watermark,
            uploads,
            standbys,
        })
    }

    /// Makes the remote logs that this node leads upload their committed records without waiting for `store-interval`.
    pub fn request_uploads(&self) {
        let image = self.inner.quorum.image();
        let partitions = image.store().logs.keys();
        for hosted in partitions.filter_map(|id| self.inner.hosted.get(id)) {
            if let Ok(high_watermark) = hosted.state().latest() {
                hosted.remote_progress.lock().requested_end = high_watermark;
                hosted.wake_watchers();
            }
        }
    }
}
