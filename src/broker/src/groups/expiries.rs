//! Reports the records that are deleted before a group has processed them, in the partitions that this node leads (M26).
//!
//! There is no timer. A partition is examined when its log start rises, and when this node becomes its leader, because the
//! previous leader may have failed before it could report.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_log::DataDirectory;
use quorate_metadata::{Command, CommittedOffset, ExpiryReport, MetadataImage};
use quorate_quorum::QuorumHandle;
use quorate_replication::ReadView;
use quorate_types::{GroupId, Offset, TopicPartition};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::fetch::blocking;
use crate::replicas::hosted::HostedReplicas;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a request to the quorum is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of reports in one entry of the metadata log.
const MAX_REPORTS: usize = 500;

/// A rise of a partition's log start.
struct Deletion {
    offsets: Range<Offset>,
    /// The image from before the new log start was visible.
    image: Arc<MetadataImage>,
}

type Deletions = BTreeMap<TopicPartition, Deletion>;

/// Finds and reports the expired records. It holds at most one deletion for each partition.
pub(crate) struct Expiries {
    quorum: QuorumHandle,
    hosted: HostedReplicas,
    directory: Arc<DataDirectory>,
    deletions: Mutex<Deletions>,
    has_deletions: Notify,
}

impl Expiries {
    pub(crate) fn new(
        quorum: QuorumHandle,
        hosted: HostedReplicas,
        directory: Arc<DataDirectory>,
    ) -> Arc<Self> {
        Arc::new(Self {
            quorum,
            hosted,
            directory,
            deletions: Mutex::default(),
            has_deletions: Notify::new(),
        })
    }

    /// Must be called before a replica's `new` state replaces its `old` one for readers.
    pub(crate) fn before_publishing(&self, id: TopicPartition, old: &ReadView, new: &ReadView) {
        let from = match old.leading {
            Some(_) => old.log_start,
            None => Offset::ZERO,
        };
        if new.leading.is_none() || new.log_start <= from {
            return;
        }

        let mut deletions = self.deletions.lock();
        let deletion = deletions.entry(id).or_insert_with(|| Deletion {
            offsets: from..from,
            image: self.quorum.image(),
        });
        deletion.offsets.end = new.log_start;
        self.has_deletions.notify_one();
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.has_deletions.notified().await;
            let deletions = std::mem::take(&mut *self.deletions.lock());
            let reports = self.reports(&deletions).await;

            for reports in reports.chunks(MAX_REPORTS) {
                let reports = reports.to_vec();
                let commands = vec![Command::ReportExpiries { reports }];
                while self
                    .quorum
                    .propose(commands.clone(), PROPOSAL_TIMEOUT)
                    .await
                    .is_err()
                {
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn reports(&self, deletions: &Deletions) -> Vec<ExpiryReport> {
        if overtaken(&self.quorum.image(), deletions).is_empty() {
            return Vec::new();
        }

        // A client that commits and then deletes what it has read, as Kafka Streams does, may be ahead of this node's image.
        let image = loop {
            match self.quorum.fresh_image().await {
                Some(image) => break image,
                None => sleep(RETRY_DELAY).await,
            }
        };

        let mut reports = Vec::new();
        for (partition, groups) in overtaken(&image, deletions) {
            let log_start = deletions[&partition].offsets.end;
            let records_end = self.records_end(&partition, log_start).await;
            for (group, committed) in groups {
                let Some(range) = committed.uncounted(&deletions[&partition].offsets) else {
                    continue;
                };
                reports.push(ExpiryReport {
                    group,
                    partition,
                    log_start,
                    count: committed.unprocessed_in(&range, records_end),
                });
            }
        }
        reports
    }

    /// The offset from which only markers and aborted records lie below the log start `start`, as far as that is known.
    async fn records_end(&self, partition: &TopicPartition, start: Offset) -> Offset {
        let Some(hosted) = self.hosted.get(partition) else {
            return start;
        };
        let view = hosted.state();
        let dir = self.directory.dir();
        let producers = blocking(move || hosted.reader.producers_at(&dir, start)).await;

        let end = match producers.ok().flatten() {
            Some(producers) if producers.open_count() > 0 => start,
            Some(producers) if view.local_start <= start => producers.records_end(),
            // The local log does not reach back to the deleted objects. With transactions, they usually end with a marker.
            Some(producers) if producers.markers_end() > Offset::ZERO => {
                Offset::new(start.get() - 1)
            }
            _ => start,
        };
        // A replica that has started empty at the remote end may know nothing about the records before it.
        let is_unknown = end == Offset::ZERO && view.remote_end.is_some();
        if is_unknown { start } else { end }.min(view.records_end)
    }
}

/// The groups whose committed offsets lie below the new log start, by partition.
fn overtaken(
    image: &MetadataImage,
    deletions: &Deletions,
) -> BTreeMap<TopicPartition, Vec<(GroupId, CommittedOffset)>> {
    let mut overtaken = BTreeMap::<_, Vec<_>>::new();
    for (group, offsets) in image.all_offsets() {
        let is_queue = image.group(group).is_some_and(|group| group.is_queue);
        let mut examine = |id: &TopicPartition| {
            let (Some(deletion), Some(current)) = (deletions.get(id), offsets.get(id)) else {
                return;
            };

            // A running queue finishes its deleted records at once, so only the earlier image still shows them.
            let earlier = deletion.image.all_offsets().get(group);
            let committed = match earlier.and_then(|offsets| offsets.get(id)) {
                Some(earlier) if is_queue => earlier,
                _ => current,
            };
            if committed.uncounted(&deletion.offsets).is_some() {
                let committed = CommittedOffset {
                    expired: current.expired,
                    ..committed.clone()
                };
                overtaken
                    .entry(*id)
                    .or_default()
                    .push((group.clone(), committed));
            }
        };

        if offsets.len() < deletions.len() {
            offsets.keys().for_each(&mut examine);
        } else {
            deletions.keys().for_each(&mut examine);
        }
    }
    overtaken
}
