//! What a link needs from the node on which it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_config::MAX_BATCH_BYTES;
use quorate_metadata::{LinkChange, MetadataImage, Outcome};
use quorate_record::{Batch, ConversionError, MirrorRange, SourceRecords};
use quorate_replication::{ProduceError, ReadView};
use quorate_types::{LeaderEpoch, LinkName, NodeId, Offset, Timestamp, TopicId, TopicPartition};

use crate::source::{Connector, SourceResult};

/// The node that runs a link. Every call except [`Self::append`] ends within a bounded time.
#[async_trait]
pub trait LinkHost: Send + Sync {
    /// The node's ID.
    fn node(&self) -> NodeId;

    /// Monotonic time.
    fn now(&self) -> Duration;

    /// The cluster time if it is known, and otherwise this node's. A link never deletes anything because of it.
    fn time(&self) -> Timestamp;

    /// The node's newest image.
    fn image(&self) -> Arc<MetadataImage>;

    /// The node's value of `max-groups`.
    fn max_groups(&self) -> u64;

    /// Chooses the ID of a new topic.
    fn random_topic_id(&self) -> TopicId;

    /// Opens connections to the source.
    fn connector(&self) -> Arc<dyn Connector>;

    /// The published state of one of this node's replicas.
    fn read_view(&self, partition: &TopicPartition) -> Option<ReadView>;

    /// Waits for this long.
    async fn sleep(&self, duration: Duration);

    /// Proposes a change. If this returns an outcome, [`Self::image`] shows it. Otherwise the change may still be applied.
    async fn propose(&self, change: LinkChange) -> Option<Outcome>;

    /// Returns the names that match at least one of the patterns as a whole.
    async fn select(&self, patterns: &[String], names: Vec<String>) -> BTreeSet<String>;

    /// Calls [`convert_all`] on a thread that may block. Returns no results if the node is stopping.
    async fn convert(
        &self,
        fetches: Vec<(SourceRecords, Offset)>,
    ) -> Vec<Result<Option<MirrorRange>, ConversionError>>;

    /// Appends a range to a mirror that this node leads (LK-6). After a success, [`Self::read_view`] shows the new log end.
    ///
    /// It must not return while the range may still be appended. The link would fetch the same offsets again, perhaps from
    /// another history of the source, and store that history's epoch for the earlier records (LK-9).
    async fn append(
        &self,
        partition: TopicPartition,
        leader_epoch: LeaderEpoch,
        range: MirrorRange,
    ) -> Result<(), ProduceError>;

    /// Asks all nodes for the log start and the high watermark of the link's partitions that they lead. Partitions whose
    /// leaders do not respond are left out.
    async fn committed_ranges(&self, link: &LinkName) -> BTreeMap<TopicPartition, Range<Offset>>;

    /// Has the leaders raise the log starts of mirrors as DeleteRecords does, whatever their `cleanup.policy`. A leader whose
    /// image does not show the topic as copying does nothing. Failures are ignored, because the next round tries again.
    async fn delete_records(&self, starts: Vec<(TopicPartition, Offset)>);

    /// Imports the schemas that the source has now, if the link has a registry (LK-18). Gives up at `deadline`, a monotonic time.
    ///
    /// # Errors
    /// Why they cannot be copied.
    async fn import_schemas(&self, _link: &LinkName, _deadline: Duration) -> SourceResult<()> {
        Ok(())
    }
}

/// Converts fetched records, each from the offset that was requested (LK-5). Once [`Batch::MAX_DECOMPRESSED`] bytes have been
/// decompressed, the remaining partitions get `None`, so that a small response cannot occupy a thread for long.
pub fn convert_all(
    fetches: Vec<(SourceRecords, Offset)>,
) -> Vec<Result<Option<MirrorRange>, ConversionError>> {
    let mut decompressed_bytes = 0;
    let convert = |(records, start): (SourceRecords, Offset)| {
        if decompressed_bytes >= Batch::MAX_DECOMPRESSED {
            return Ok(None);
        }

        let result = records.convert(start, MAX_BATCH_BYTES as usize);
        decompressed_bytes += match &result {
            Ok(Some(range)) => range.decompressed_bytes(),
            Ok(None) => 0,
            Err(_) => Batch::MAX_DECOMPRESSED,
        };
        result
    };
    fetches.into_iter().map(convert).collect()
}
