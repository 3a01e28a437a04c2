//! The interface between a leader's work on its remote log and the node on which it runs.

use std::sync::Arc;
use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_log::{Dir, LogReader, ReadError};
use quorate_metadata::{AlterRemoteLog, MetadataImage, RemoteChange, RemoteLog, Writers};
use quorate_types::{ClusterTime, LeaderEpoch, Offset, TopicPartition};

use crate::events::ProposalResult;
use crate::read::reads::ReadView;
use crate::remote::reader::RemoteReader;
use crate::remote::store::{ObjectStore, StoreError};

/// The delay before the first retry. It doubles with each failure.
const MIN_RETRY: Duration = Duration::from_millis(250);
/// The longest delay before a retry (TS-8).
const MAX_RETRY: Duration = Duration::from_secs(30);

/// The sizes of objects and of their parts, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectSizes {
    /// The maximum size of an object's batches, unless it has only one (TS-4).
    pub object: u64,
    /// The maximum size of a block, unless it has only one batch. A block is the unit of reading.
    pub block: usize,
}

impl Default for ObjectSizes {
    fn default() -> Self {
        Self {
            object: 16 << 20,
            block: 1 << 20,
        }
    }
}

/// How urgently a partition's replicas need the space of its records (TS-10).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpaceNeed {
    /// Their disks have enough space.
    None,
    /// The leader is deleting uploaded records to keep its disk from filling up.
    Moderate,
    /// The disk of a replica is full or almost full (R19).
    Urgent,
}

/// The state of a partition that this node leads, at one moment.
#[derive(Debug, Clone)]
pub struct RemoteState {
    /// The partition.
    pub partition: TopicPartition,
    /// The epoch in which this node leads.
    pub leader_epoch: LeaderEpoch,
    /// The state of the local replica.
    pub view: ReadView,
    /// The remote log, from an image that is at least as new as `view`. See [`Self::remote_log_in`].
    pub remote: Arc<RemoteLog>,
    /// The topic's settings in that image.
    pub settings: TopicSettings,
    /// The cluster's `store-interval`.
    pub interval: Duration,
    /// Whether this node may write to the store (TS-2, TS-31). Otherwise it must not use the store.
    pub has_store: bool,
    /// Whether the cluster must not delete objects yet (TS-31).
    pub holds_deletions: bool,
    /// The IDs under which the cluster has written its objects.
    pub writers: Writers,
    /// Whether the replicas need disk space.
    pub space_need: SpaceNeed,
    /// The records below this offset are uploaded without waiting, because an operator has asked for that (TS-33).
    pub requested_end: Offset,
    /// Monotonic time.
    pub now: Duration,
    /// The cluster time (R15).
    pub time: ClusterTime,
}

/// The node on which a leader works on its remote log.
pub trait RemoteHost {
    /// The file system of the local log.
    type Dir: Dir;
    /// The client of the object store.
    type Store: ObjectStore;

    /// The object store.
    fn store(&self) -> &Self::Store;

    /// The local log.
    fn reader(&self) -> &LogReader<Self::Dir>;

    /// Runs work that may block on the disk.
    fn read_log<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
    ) -> impl Future<Output = Result<T, RemoteError>>;

    /// Waits until `bytes` of memory are free for an upload. They are reserved until the result is dropped.
    fn reserve(&self, bytes: usize) -> impl Future<Output = impl Sized>;

    /// Proposes a change. If it was applied, the node's image should show it when this returns.
    fn propose(&self, change: AlterRemoteLog) -> impl Future<Output = ProposalResult>;
}

/// Why a leader's work on its remote log has failed. It is retried later.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoteError {
    /// The object store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The local log could not be read, or has changed during the read.
    #[error("the local log could not be read: {0}")]
    Log(String),
    /// The next records cannot be dated for retention without the cluster time (TS-21).
    #[error(
        "the next records have no plausible timestamp, and the nodes' clocks do not agree on the time"
    )]
    UnknownTime,
    /// The store has another object under the name that was planned for the object with this number.
    #[error("the store has a foreign object under the name of object {0}")]
    NameTaken(u64),
    /// The quorum refused a change because it was based on an old image, or did not respond.
    #[error("the metadata quorum has not accepted the change")]
    NotApplied,
}

impl RemoteState {
    /// The remote log that the leader of `epoch` may work on. `None` if the image shows another epoch, which the replica
    /// may not know yet. A replaced leader must not write its successor's objects, because its log may have other records.
    pub fn remote_log_in<'a>(
        image: &'a MetadataImage,
        partition: &TopicPartition,
        epoch: LeaderEpoch,
    ) -> Option<&'a Arc<RemoteLog>> {
        if image.partition(partition)?.leader_epoch != epoch {
            return None;
        }
        image.remote_log(partition)
    }

    /// A reader of the remote log in this state.
    pub(crate) fn reader<'a, H: RemoteHost>(&'a self, host: &'a H) -> RemoteReader<'a, H::Store> {
        RemoteReader {
            store: host.store(),
            partition: self.partition.partition,
            log: &self.remote,
            writers: &self.writers,
        }
    }

    /// Proposes a change that is based on this state.
    pub(crate) async fn propose(
        &self,
        host: &impl RemoteHost,
        change: RemoteChange,
    ) -> Result<(), RemoteError> {
        let alter = AlterRemoteLog {
            partition: self.partition,
            leader_epoch: self.leader_epoch,
            run: self.remote.current_run().id,
            change,
        };
        match host.propose(alter).await {
            ProposalResult::Applied => Ok(()),
            ProposalResult::Refused(_) | ProposalResult::Unknown => Err(RemoteError::NotApplied),
        }
    }
}

/// The delay before the next attempt, after `failures` consecutive ones have failed.
pub fn remote_retry_delay(failures: u32) -> Duration {
    (MIN_RETRY * (1 << failures.saturating_sub(1).min(8))).min(MAX_RETRY)
}
