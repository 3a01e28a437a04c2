//! Makes librdkafka ask for metadata after a broker has vanished (M31).
//!
//! A machine that vanishes closes no connections, so clients wait for it until their own timeout: over 38 s with
//! librdkafka's defaults. But librdkafka leaves a broker at once when Metadata no longer lists it, and it asks for Metadata
//! when a produce is refused. Java's producer must never be treated this way: its other partitions would stall, too.

use std::time::Duration;

use quorate_metadata::MetadataImage;
use quorate_types::{ErrorCode, RaftIndex, RequestError, Timestamp, TopicPartition};
use tokio::time::Instant;

/// Later batches of the refused partition must not overtake the refused one. So they are refused, too, until it comes again: at
/// least for the first time, since they may have its timestamp, and at most for the second. librdkafka waits 100 ms.
const UNTIL_RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Which vanished brokers the client of a connection has been told of.
pub(crate) struct RefreshPrompt {
    /// The entry of the metadata log up to which the client needs no prompt.
    known: RaftIndex,
    /// The refused batch: its partition, the timestamp of its first record, and when it came.
    refused: Option<(TopicPartition, Timestamp, Instant)>,
}

impl RefreshPrompt {
    /// For a client with this name in ApiVersions; `None` if it is not built on librdkafka.
    pub(crate) fn for_client(software: &str, image: &MetadataImage) -> Option<Self> {
        let is_librdkafka = software.contains("rdkafka") || software.starts_with("confluent-kafka");
        is_librdkafka.then(|| Self {
            known: image.applied().index,
            refused: None,
        })
    }

    /// Call this for each batch that has an answer.
    ///
    /// # Errors
    /// `NOT_LEADER_OR_FOLLOWER` without a leader, for the first batch after a broker has vanished.
    pub(crate) fn check(
        &mut self,
        image: &MetadataImage,
        partition: TopicPartition,
        first_record: Timestamp,
    ) -> Result<(), RequestError> {
        let known = std::mem::replace(&mut self.known, image.applied().index);
        let mut gone = image.brokers().values().filter(|broker| broker.is_gone());
        if self.known > known
            && gone.any(|broker| image.broker_record(broker.node).vanished > Some(known))
        {
            self.refused = Some((partition, first_record, Instant::now()));
        }
        let Some((_, first, at)) = self.refused.filter(|(refused, ..)| *refused == partition)
        else {
            return Ok(());
        };
        let (least, most) = UNTIL_RETRY;
        if at.elapsed() >= if first == first_record { least } else { most } {
            self.refused = None;
            return Ok(());
        }
        let why =
            "another node has become unreachable; refresh the metadata and send the batch again";
        Err(RequestError::new(ErrorCode::NotLeaderOrFollower, why))
    }
}
