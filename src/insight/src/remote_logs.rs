//! Summarizes the problems of the remote logs that this node leads (TS-30).

use std::time::Duration;

use quorate_broker::{Broker, FailingRequest, RemoteStatus, UnreadableObject};
use quorate_metadata::MetadataImage;
use quorate_types::TopicPartition;

/// The lowest limit for the upload lag. A failover or a few retries can take this long.
const MIN_LAG_LIMIT: Duration = Duration::from_secs(30);
/// The maximum number of unreadable objects that a node reports.
const MAX_UNREADABLE: usize = 10;

/// The overdue uploads of the partitions that one or more nodes lead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadBacklog {
    /// The number of partitions whose uploads are overdue.
    pub partitions: u32,
    /// The size of their records that are not in the store yet, in bytes.
    pub pending_bytes: u64,
    /// The partition that has waited longest.
    pub slowest: TopicPartition,
    /// How long it has waited.
    pub lag: Duration,
    /// Why its last upload failed, if it did.
    pub error: Option<String>,
}

impl UploadBacklog {
    pub(crate) fn merge(self, other: Self) -> Self {
        let partitions = self.partitions.saturating_add(other.partitions);
        let pending_bytes = self.pending_bytes.saturating_add(other.pending_bytes);
        let older = if other.lag > self.lag { other } else { self };
        Self {
            partitions,
            pending_bytes,
            ..older
        }
    }
}

/// The problems of the remote logs that a node leads. Its size does not depend on their number.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RemoteProblems {
    /// The overdue uploads, if there are any.
    pub backlog: Option<UploadBacklog>,
    /// The objects that reads have found missing or damaged, at most one per partition.
    pub unreadable: Vec<(TopicPartition, UnreadableObject)>,
    /// The node's requests that keep failing, at most one for each operation.
    pub failing: Vec<FailingRequest>,
}

impl RemoteProblems {
    pub(crate) fn of(
        statuses: impl Iterator<Item = (TopicPartition, RemoteStatus)>,
        lag_limit: Duration,
    ) -> Self {
        let mut problems = Self::default();
        for (partition, status) in statuses {
            if let Some(object) = status.unreadable
                && problems.unreadable.len() < MAX_UNREADABLE
            {
                problems.unreadable.push((partition, object));
            }

            if status.upload_lag >= lag_limit {
                let backlog = UploadBacklog {
                    partitions: 1,
                    pending_bytes: status.pending_bytes,
                    slowest: partition,
                    lag: status.upload_lag,
                    error: status.upload_error,
                };
                problems.backlog = Some(match problems.backlog {
                    Some(others) => others.merge(backlog),
                    None => backlog,
                });
            }
        }
        problems
    }
}

/// The upload lag from which a partition's uploads are overdue: three times `store-interval`, but at least 30 s.
pub fn upload_lag_limit(image: &MetadataImage) -> Duration {
    let interval = image.settings().store_interval;
    interval.saturating_mul(3).max(MIN_LAG_LIMIT)
}

/// The status of each remote log that this node leads. Partitions without a remote log are not visited.
pub fn led_remote_logs<'a>(
    broker: &'a Broker,
    image: &'a MetadataImage,
) -> impl Iterator<Item = (TopicPartition, RemoteStatus)> + 'a {
    let partitions = image.store().logs.keys();
    partitions.filter_map(|id| Some((*id, broker.remote_status(id)?)))
}

#[cfg(test)]
mod tests {
    use quorate_types::{Offset, PartitionId, TopicId};

    use super::*;

    fn partition(number: u32) -> TopicPartition {
        TopicPartition::new(TopicId::from_bytes([7; 16]), PartitionId::new(number))
    }

    fn waiting_for(seconds: u64) -> RemoteStatus {
        RemoteStatus {
            upload_lag: Duration::from_secs(seconds),
            pending_bytes: 100,
            upload_error: Some(format!("error {seconds}")),
            unreadable: None,
        }
    }

    #[test]
    fn only_overdue_partitions_count_and_the_slowest_is_named() {
        let statuses = (0..)
            .map(partition)
            .zip([29, 30, 90, 0, 45].map(waiting_for));

        let problems = RemoteProblems::of(statuses, MIN_LAG_LIMIT);

        let expected = UploadBacklog {
            partitions: 3,
            pending_bytes: 300,
            slowest: partition(2),
            lag: Duration::from_secs(90),
            error: Some("error 90".to_owned()),
        };
        assert_eq!(problems.backlog, Some(expected));
    }

    #[test]
    fn an_error_that_has_delayed_nothing_yet_is_no_problem() {
        let statuses = (0..).map(partition).zip([0, 29].map(waiting_for));
        let problems = RemoteProblems::of(statuses, MIN_LAG_LIMIT);
        assert_eq!(problems, RemoteProblems::default());
    }

    #[test]
    fn a_report_has_a_bounded_number_of_objects() {
        let status = RemoteStatus {
            unreadable: Some(UnreadableObject {
                error: "missing".to_owned(),
                offsets: Offset::ZERO..Offset::new(5),
            }),
            ..RemoteStatus::default()
        };
        let statuses = (0..1_000).map(|number| (partition(number), status.clone()));

        let problems = RemoteProblems::of(statuses, MIN_LAG_LIMIT);

        assert_eq!(problems.unreadable.len(), MAX_UNREADABLE);
    }

    #[test]
    fn the_default_limit_is_half_an_hour() {
        let limit = upload_lag_limit(&MetadataImage::default());
        assert_eq!(limit, Duration::from_secs(1_800));
    }
}
