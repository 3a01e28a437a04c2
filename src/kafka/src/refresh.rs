//! Prompts librdkafka to refresh its metadata after a broker has *vanished*, which means that it was fenced because
//! most other nodes stopped receiving its heartbeats (M31).
//!
//! A machine that vanishes does not close its connections, so clients wait for it until they time out, which takes over
//! 38 s with librdkafka's defaults. However, librdkafka abandons a broker as soon as Metadata no longer lists it, and
//! it requests Metadata whenever a produce is rejected. This module therefore rejects one batch. It must never do that
//! to the Java producer, whose other partitions would stall too.

use std::time::Duration;

use quorate_metadata::MetadataImage;
use quorate_types::{ErrorCode, RaftIndex, RequestError, Timestamp, TopicPartition};
use tokio::time::Instant;

use crate::session::software::ClientSoftware;

/// The minimum time for which batches are rejected. Later batches of a partition must not overtake the rejected batch,
/// so they are rejected too until the client retries that batch. The retry is recognized by its timestamp. But a later
/// batch can have the same timestamp, so a batch is taken to be the retry only after this delay. librdkafka waits
/// 100 ms before it retries.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The time after which batches are accepted again even if the retry has not been seen.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Tracks whether the client of a connection still has to learn of a vanished broker.
pub(crate) struct RefreshPrompt {
    /// The index in the metadata log up to which vanished brokers have been handled.
    checked_index: RaftIndex,
    rejected_batch: Option<RejectedBatch>,
}

/// The batch that was rejected to prompt the client.
#[derive(Clone, Copy)]
struct RejectedBatch {
    partition: TopicPartition,
    base_timestamp: Timestamp,
    arrived_at: Instant,
}

impl RefreshPrompt {
    /// Creates the state for a client. Returns `None` if it is not based on librdkafka.
    pub(crate) fn for_client(software: ClientSoftware, image: &MetadataImage) -> Option<Self> {
        (software == ClientSoftware::Librdkafka).then(|| Self {
            checked_index: image.applied().index,
            rejected_batch: None,
        })
    }

    /// Decides whether to reject a batch. Call this for each batch that gets a response.
    ///
    /// # Errors
    /// `NOT_LEADER_OR_FOLLOWER` without a leader hint, for the first batch after a broker has vanished.
    pub(crate) fn check(
        &mut self,
        image: &MetadataImage,
        partition: TopicPartition,
        base_timestamp: Timestamp,
    ) -> Result<(), RequestError> {
        let previous_index = std::mem::replace(&mut self.checked_index, image.applied().index);
        let mut absent_brokers = image.brokers().values().filter(|broker| broker.is_gone());
        if self.checked_index > previous_index
            && absent_brokers
                .any(|broker| image.last_broker_events(broker.node).vanished > Some(previous_index))
        {
            self.rejected_batch = Some(RejectedBatch {
                partition,
                base_timestamp,
                arrived_at: Instant::now(),
            });
        }

        let Some(batch) = self
            .rejected_batch
            .filter(|batch| batch.partition == partition)
        else {
            return Ok(());
        };
        let delay = if batch.base_timestamp == base_timestamp {
            MIN_RETRY_DELAY
        } else {
            MAX_RETRY_DELAY
        };
        if batch.arrived_at.elapsed() >= delay {
            self.rejected_batch = None;
            return Ok(());
        }

        let why =
            "another node has become unreachable; refresh the metadata and send the batch again";
        Err(RequestError::new(ErrorCode::NotLeaderOrFollower, why))
    }
}
