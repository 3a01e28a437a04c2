//! Finds the offsets at which a member starts newly assigned partitions: the group's committed
//! offsets, or else the start position from its options.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_group::AssignmentId;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_proto::v1::list_offsets_request::{Earliest, Latest, Position};
use quorate_types::{ErrorCode, LeaderEpoch, Offset, TopicId};
use tokio::time::timeout;

use super::coordinator::{Coordinator, OFFSETS_TIMEOUT};
use super::options::StartPosition;
use super::partitions::{TopicIdPartition, by_topic};
use crate::client::RetryBudget;
use crate::error::ClientError;

/// How many partitions are looked up at the same time.
const CONCURRENT_LOOKUPS: usize = 32;
/// How long to wait for a partition's leader. After that, the other partitions start without this one, and its lookup is
/// retried later. A lookup by timestamp may have to read the log, so it gets the full
/// [`crate::ClientOptions::call_timeout`] instead.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StartOffset {
    pub(super) offset: Offset,
    /// The leader epoch of the record before it, from the commit.
    pub(super) leader_epoch: Option<LeaderEpoch>,
    /// Whether it is the group's committed offset.
    pub(super) committed: bool,
}

/// A newly assigned partition that is waiting for its start offset, with the ID of that assignment.
pub(super) type StartingPartition = (TopicIdPartition, AssignmentId);

/// Finds the start offsets of these partitions. Each has its own result, because its leader may not
/// answer.
///
/// # Errors
/// [`ClientError`] if the committed offsets cannot be fetched.
pub(super) async fn find_start_offsets(
    coordinator: &Coordinator,
    group: &str,
    start: StartPosition,
    partitions: Vec<StartingPartition>,
) -> Result<Vec<(StartingPartition, Result<StartOffset, ClientError>)>, ClientError> {
    let topics = by_topic(partitions.iter().map(|(partition, _)| partition));
    let (commits, new_topics) = committed_starts(coordinator, group, topics).await?;

    let find_one = |(partition, id): StartingPartition| {
        let position = match start {
            // The topic is newer than the subscription, so all of its records are new.
            StartPosition::Latest if new_topics.contains(&partition.topic_id) => {
                StartPosition::Earliest
            }
            _ => start,
        };
        let commit = commits.get(&(partition.topic_id, partition.partition.to_signed()));
        let start_from = commit
            .copied()
            .unwrap_or(CommittedStart::Position(position));
        async move {
            let start_offset = match start_from {
                CommittedStart::Offset(start_offset) => Ok(start_offset),
                CommittedStart::Position(position) => {
                    let result = look_up(coordinator, &partition, position).await;
                    result.map(|offset| StartOffset {
                        offset,
                        leader_epoch: None,
                        committed: false,
                    })
                }
            };
            ((partition, id), start_offset)
        }
    };

    let lookups = stream::iter(partitions)
        .map(find_one)
        .buffer_unordered(CONCURRENT_LOOKUPS);
    Ok(lookups.collect().await)
}

/// The offset at which a member resumes reading if `error` says that `position` is out of range.
pub(super) fn resume_offset(
    error: &ClientError,
    position: Offset,
    start: StartPosition,
) -> Option<Offset> {
    let ClientError::Refused(info) = error else {
        return None;
    };
    if info.code != ErrorCode::OffsetOutOfRange {
        return None;
    }

    let from_start = || {
        let log = info.log()?;
        Some(match start {
            StartPosition::Latest => log.end,
            StartPosition::Offset(offset) => offset.min(log.end).max(log.start),
            // Reading records twice is better than skipping them.
            StartPosition::Earliest | StartPosition::Timestamp(_) => log.start,
        })
    };
    info.resume_offset(position).or_else(from_start)
}

/// Fetches the group's committed offsets of these partitions, or of all if `partitions` is empty. Also
/// returns which of their topics were created after the group subscribed to them.
pub(super) async fn committed_offsets(
    coordinator: &Coordinator,
    group: &str,
    partitions: Vec<v1::TopicPartitions>,
    budget: &mut RetryBudget,
) -> Result<(Vec<v1::CommittedOffset>, BTreeSet<TopicId>), ClientError> {
    let mut request = v1::FetchOffsetsRequest {
        group: group.to_owned(),
        partitions,
        after: None,
    };
    let call =
        |mut groups: GroupsClient<_>, request| async move { groups.fetch_offsets(request).await };

    let mut offsets: Vec<v1::CommittedOffset> = Vec::new();
    loop {
        let page = coordinator
            .call_until_decided(&request, OFFSETS_TIMEOUT, budget, call)
            .await?;
        // An empty page would repeat forever.
        let has_more = page.has_more && !page.offsets.is_empty();
        offsets.extend(page.offsets);

        if !has_more {
            let new_topics = page.new_topic_ids.iter();
            return Ok((
                offsets,
                new_topics
                    .filter_map(|id| TopicId::from_slice(id))
                    .collect(),
            ));
        }

        request.after = offsets.last().map(|last| v1::PartitionKey {
            topic_id: last.topic_id.clone(),
            partition: last.partition,
        });
    }
}

/// Where a partition starts: at a committed offset, or at a position whose offset must be looked up.
#[derive(Debug, Clone, Copy)]
enum CommittedStart {
    Offset(StartOffset),
    /// A position from the member's options, or the beginning or end of the log, which Kafka clients can commit.
    Position(StartPosition),
}

type CommittedStarts = BTreeMap<(TopicId, i32), CommittedStart>;

async fn committed_starts(
    coordinator: &Coordinator,
    group: &str,
    partitions: Vec<v1::TopicPartitions>,
) -> Result<(CommittedStarts, BTreeSet<TopicId>), ClientError> {
    let mut budget = RetryBudget::despite_outages(coordinator.client().options().call_timeout);
    let (offsets, new_topics) =
        committed_offsets(coordinator, group, partitions, &mut budget).await?;

    let starts = offsets.into_iter().map(|committed| {
        let invalid =
            |reason: String| ClientError::Protocol(format!("invalid committed offset: {reason}"));
        let topic_id = TopicId::from_slice(&committed.topic_id);
        let topic_id =
            topic_id.ok_or_else(|| invalid("a topic ID must be 16 bytes long".to_owned()))?;
        let epoch = committed.leader_epoch;
        // The field says whether a position is set, and the accessor of the same name decodes it.
        let position = committed.position.map(|_| committed.position());
        let start = match position {
            Some(v1::Position::Earliest) => CommittedStart::Position(StartPosition::Earliest),
            Some(v1::Position::Latest) => CommittedStart::Position(StartPosition::Latest),
            None => CommittedStart::Offset(StartOffset {
                offset: Offset::from_signed(committed.offset)
                    .map_err(|error| invalid(error.to_string()))?,
                leader_epoch: epoch.and_then(|number| LeaderEpoch::from_signed(number).ok()),
                committed: true,
            }),
        };
        Ok(((topic_id, committed.partition), start))
    });
    Ok((starts.collect::<Result<_, ClientError>>()?, new_topics))
}

async fn look_up(
    coordinator: &Coordinator,
    partition: &TopicIdPartition,
    start: StartPosition,
) -> Result<Offset, ClientError> {
    let list = async |position| {
        let client = coordinator.client();
        let limit = match position {
            Position::TimestampMs(_) => client.options().call_timeout,
            _ => LOOKUP_TIMEOUT,
        };
        let id = Some(partition.topic_id);
        let request = client.list_offset_of(&partition.topic, id, partition.partition, position);
        let timed_out = |_| ClientError::TimedOut("the leader is not responding".to_owned());
        timeout(limit, request).await.map_err(timed_out)?
    };

    let offset_of = |number: Option<i64>| {
        let result = number.map(Offset::from_signed).transpose();
        let offset = result.map_err(|error| ClientError::Protocol(error.to_string()))?;
        Ok(offset.unwrap_or_default())
    };

    let offset = match start {
        // This offset will be committed, so it must lie within the log.
        StartPosition::Offset(offset) => {
            let first = offset_of(list(Position::Earliest(Earliest {})).await?)?;
            let end = offset_of(list(Position::Latest(Latest {})).await?)?;
            return Ok(offset.max(first).min(end.max(first)));
        }
        StartPosition::Earliest => list(Position::Earliest(Earliest {})).await?,
        StartPosition::Latest => list(Position::Latest(Latest {})).await?,
        StartPosition::Timestamp(timestamp) => {
            match list(Position::TimestampMs(timestamp.millis())).await? {
                None => list(Position::Latest(Latest {})).await?,
                offset => offset,
            }
        }
    };
    offset_of(offset)
}
