//! Serves fetches and lookups from remote logs, and reports on them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_auth::Tenant;
use quorate_log::LogSlice;
use quorate_macros::boxed;
use quorate_record::AbortedTransaction;
use quorate_replication::{ReadView, RemoteBlock, RemoteData, RetentionPreview, TimedOffset};
use quorate_store::{FailingRequest, Store};
use quorate_types::{Offset, Timestamp, TopicPartition};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout, timeout_at};

use super::Broker;
use crate::calls::{FetchError, OffsetPosition};
use crate::fetch::changes::Changes;
use crate::fetch::storage_result;
use crate::remote::cache::{RemoteCache, RemoteSource};
use crate::remote::status::RemoteStatus;
use crate::replicas::hosted::HostedReplica;

/// The time after which a lookup in a remote log fails. Kafka's clients give up after 30 s by default.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(25);

/// The source of a read below the local log start.
pub(super) enum RemoteRead {
    /// A block of an object.
    Block {
        cache: Arc<RemoteCache>,
        source: RemoteSource,
        block: Arc<RemoteBlock>,
    },
    /// Nothing up to this offset, because the records expired before they could be uploaded (TS-10).
    Gap(Offset),
}

impl RemoteRead {
    /// Reads like [`LogReader::read`](quorate_log::LogReader::read).
    pub(super) fn read(&self, range: Range<Offset>, max_bytes: usize) -> LogSlice {
        match self {
            Self::Block { block, .. } => block.read(range, max_bytes),
            Self::Gap(end) => LogSlice {
                from: range.start,
                to: range.end.min(*end),
                bytes: Bytes::new(),
            },
        }
    }

    /// Accounts for a slice that goes into a response, and returns the aborted transactions that overlap it.
    pub(super) fn finish(&self, slice: &LogSlice) -> Vec<AbortedTransaction> {
        match self {
            Self::Block {
                cache,
                source,
                block,
            } if !slice.bytes.is_empty() => {
                cache.note_read(source, block, slice.to);
                source.hosted.count_read(slice.bytes.len());
                block.aborted(slice.from..slice.to)
            }
            _ => Vec::new(),
        }
    }
}

impl Broker {
    /// The partition's remote log in the newest image, which is at least as new as the replica's published state.
    pub(super) fn remote_source(
        &self,
        partition: TopicPartition,
        hosted: &Arc<HostedReplica>,
    ) -> Option<RemoteSource> {
        let image = self.inner.quorum.image();
        Some(RemoteSource {
            partition,
            log: Arc::clone(image.remote_log(&partition)?),
            writers: image.store().ownership.writers.clone(),
            hosted: Arc::clone(hosted),
        })
    }

    /// The source for a read at an `offset` that [is remote](ReadView::is_remote). `None` if there is none yet. The
    /// partition is then added to `changes` when it is worth another try.
    pub(super) fn remote_read(
        &self,
        partition: TopicPartition,
        hosted: &Arc<HostedReplica>,
        state: &ReadView,
        offset: Offset,
        tenant: &Tenant,
        changes: &Arc<Changes>,
    ) -> Result<Option<RemoteRead>, FetchError> {
        let Some(source) = self.remote_source(partition, hosted) else {
            return Ok(None);
        };

        let cache = Arc::clone(&self.inner.remote_cache);
        let data = state.remote_data(&source.log, offset, || {
            cache.block(&source, offset, tenant, changes)
        })?;
        Ok(data.map(|data| match data {
            RemoteData::Block(block) => RemoteRead::Block {
                cache,
                source,
                block,
            },
            RemoteData::Gap(end) => RemoteRead::Gap(end),
        }))
    }

    /// The offset below which the limits of `preview` would delete all records. `None` if the store cannot be searched.
    pub(super) async fn preview_retention(
        &self,
        partition: TopicPartition,
        hosted: &Arc<HostedReplica>,
        preview: &RetentionPreview,
    ) -> Option<Offset> {
        let Some(source) = self.remote_source(partition, hosted) else {
            return Some(preview.local());
        };

        let uploaded_end = source.log.max_local_start();
        let pending_bytes = if uploaded_end < preview.high_watermark {
            hosted.reader.size_from(uploaded_end)
        } else {
            0
        };
        let reader = self.inner.remote_cache.reader(&source);
        let search = timeout(LOOKUP_TIMEOUT, preview.remote(&reader, pending_bytes));
        search.await.ok()?.ok()
    }

    /// Completes a lookup by time whose result in the local log is `local` (TS-13).
    pub(super) async fn look_up_remote(
        &self,
        partition: TopicPartition,
        hosted: &Arc<HostedReplica>,
        position: OffsetPosition,
        local: Option<TimedOffset>,
        up_to: Offset,
    ) -> Result<Option<TimedOffset>, FetchError> {
        // In this order, the remote log reaches every record that the local lookup has missed.
        let local_start = hosted.reader.log_start();
        let Some(source) = self.remote_source(partition, hosted) else {
            return Ok(local);
        };

        if source.log.is_all_local(local_start) {
            return Ok(local);
        }

        let cache = Arc::clone(&self.inner.remote_cache);
        let cancel = self.inner.cancel.clone();
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let lookup = async move {
            let reader = cache.reader(&source);
            let lookup = timeout_at(
                deadline,
                reader.look_up(position, local, local_start, up_to),
            );
            match cancel.run_until_cancelled(lookup).await {
                Some(Ok(result)) => result.map_err(|error| error.to_string()),
                Some(Err(_)) | None => {
                    Err("the lookup in the object store has timed out".to_owned())
                }
            }
        };
        // The lookup may have to decompress a batch, so it gets a thread that may block.
        let runtime = Handle::current();
        let lookup = Box::pin(lookup);
        storage_result(
            self.inner
                .remote_lookups
                .run(move || runtime.block_on(lookup))
                .await,
        )
    }

    /// The offsets of the object that covers `offset`, and the time of its newest record. Reads only heads (TS-13). `None`
    /// if there is no such object, or if the store fails.
    #[boxed]
    pub async fn object_time(
        &self,
        partition: TopicPartition,
        offset: Offset,
    ) -> Option<(Range<Offset>, Timestamp)> {
        let source = self.remote_source(partition, &self.inner.hosted.get(&partition)?)?;
        let reader = self.inner.remote_cache.reader(&source);
        let plan = reader.find(offset).await.ok()?.plan;
        Some((plan.range(), plan.after.retention_time))
    }

    /// Whether a read at this offset of a hosted partition needs the object store.
    pub fn is_remote(&self, partition: &TopicPartition, offset: Offset) -> bool {
        self.inner
            .hosted
            .get(partition)
            .is_some_and(|hosted| hosted.state().is_remote(offset))
    }

    /// The size of this node's logs that also have a remote log, in bytes.
    pub fn tiered_log_size(&self) -> u64 {
        let image = self.inner.quorum.image();
        let partitions = image.store().logs.keys();
        let replicas = partitions.filter_map(|id| self.inner.hosted.get(id));
        replicas.map(|hosted| hosted.reader.size()).sum()
    }

    /// This node's requests to the object store that keep failing, at most one for each operation.
    pub fn failing_store_requests(&self) -> Vec<FailingRequest> {
        let store = self.inner.store.as_ref();
        store.map(Store::failing_requests).unwrap_or_default()
    }

    /// The state of a partition's uploads and objects. `None` unless this node leads it and it has a remote log.
    pub fn remote_status(&self, partition: &TopicPartition) -> Option<RemoteStatus> {
        let hosted = self.inner.hosted.get(partition)?;
        let state = hosted.state();
        state.remote_leader_epoch()?;

        let mut pending_bytes = hosted.unuploaded_size(&state);
        let progress = hosted.remote_progress.lock();
        if let Some((end, surplus)) = progress.size_surplus
            && state.remote_end == Some(end)
        {
            pending_bytes = pending_bytes.saturating_sub(surplus);
        }
        let now = self.inner.clock.now();
        let image = self.inner.quorum.image();
        let is_skipped = |offset: &Offset| {
            let mut skipped = image
                .remote_log(partition)
                .into_iter()
                .flat_map(|log| &log.skipped);
            skipped.any(|objects| objects.offsets().contains(offset))
        };
        let unreadable = progress.unreadable.as_ref().map(|(_, object)| object);
        Some(RemoteStatus {
            upload_lag: progress
                .oldest_wait
                .map_or(Duration::ZERO, |wait| wait.duration(now)),
            pending_bytes,
            upload_error: progress.upload_error.clone(),
            unreadable: unreadable
                .filter(|object| {
                    object.offsets.end > state.log_start && !is_skipped(&object.offsets.start)
                })
                .cloned(),
        })
    }
}
