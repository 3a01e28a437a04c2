//! Commits and fetches the offsets of consumer groups.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use quorate_auth::Operation;
use quorate_gateway::{Caller, NamedOffset, TopicKey};
use quorate_metadata::{
    CommittedOffset, CommittedPosition, Committer, MetadataImage, TransactionOffsets,
};
use quorate_proto::v1;
use quorate_types::{
    CommitSeq, ErrorCode, GroupEpoch, LeaderEpoch, Offset, PartitionId, TopicId, TopicPartition,
};
use quorate_wire::ErrorInfo;

use super::pages::{Page, parse_page_cursor};
use crate::convert::status::invalid_request;
use crate::services::GrpcServices;

pub(crate) fn refused_offset(offset: &v1::OffsetToCommit, code: ErrorCode) -> v1::RefusedOffset {
    v1::RefusedOffset {
        topic: offset.topic.clone(),
        partition: offset.partition,
        reason: code.name().to_owned(),
        retriable: code.is_retriable(),
    }
}

fn parse_offset(offset: &v1::OffsetToCommit) -> Result<NamedOffset<'_>, ErrorInfo> {
    let id = offset
        .topic_id
        .as_deref()
        .map(quorate_wire::topic_id_from_proto);
    let epoch = offset.leader_epoch.map(LeaderEpoch::from_signed);
    let partition_name = format!("{}-{}", offset.topic, offset.partition);
    let number = offset.offset.map(Offset::from_signed).transpose();
    Ok(NamedOffset {
        topic: TopicKey::new(&offset.topic, id.transpose().map_err(invalid_request)?),
        partition: PartitionId::from_signed(offset.partition).map_err(invalid_request)?,
        offset: number
            .map_err(|error| {
                ErrorInfo::new(
                    ErrorCode::OffsetOutOfRange,
                    format!("{partition_name}: {error}"),
                )
            })?
            .map(Into::into),
        leader_epoch: epoch.transpose().map_err(invalid_request)?,
        metadata: &offset.metadata,
    })
}

impl GrpcServices {
    /// Passes a commit to the group's coordinator, on this node or another.
    pub(crate) async fn commit_group_offsets(
        &self,
        request: &v1::CommitOffsetsRequest,
        caller: &Caller,
    ) -> Result<v1::CommitOffsetsResponse, ErrorInfo> {
        let id = quorate_wire::group_id_from_proto(&request.group)?;
        let groups = caller.groups();
        let timeout = self.gateway().request_timeout(request.timeout_ms);
        let committer = parse_committer(request)?;

        let has_deletions = request.offsets.iter().any(|offset| offset.offset.is_none());
        // A member of a classic group may delete offsets, because the coordinator does that for Kafka's tools.
        let is_classic = caller.metadata().consumer_members(&id).is_none();
        if committer.is_some() && has_deletions && !is_classic {
            let message = "a member cannot delete committed offsets (`offset` is missing); delete them without \
                 `member_id` while the group has no members";
            return Err(invalid_request(message));
        }

        let offsets = request.offsets.iter().map(parse_offset);
        let offsets = offsets.collect::<Result<Vec<_>, _>>()?;

        let rejections = groups.commit(&id, committer, &offsets, timeout).await?;
        let rejections = rejections.into_iter().filter_map(|(index, code)| {
            let offset = request.offsets.get(index)?;
            Some(refused_offset(offset, code))
        });
        Ok(v1::CommitOffsetsResponse {
            refused: rejections.collect(),
        })
    }

    /// Validates the offsets that a transaction commits. If one offset is rejected, the whole transaction is.
    pub(crate) async fn transaction_offsets(
        &self,
        request: Option<&v1::CommitOffsetsRequest>,
        caller: &Caller,
    ) -> Result<Option<TransactionOffsets>, ErrorInfo> {
        let Some(request) = request else {
            return Ok(None);
        };

        let group = quorate_wire::group_id_from_proto(&request.group)?;
        let committer = parse_committer(request)?;
        let offsets = request
            .offsets
            .iter()
            .map(parse_offset)
            .collect::<Result<Vec<_>, _>>()?;

        let (offsets, rejections) = caller
            .groups()
            .check_for_transaction(group, committer, &offsets)
            .await?;
        let Some((index, code)) = rejections.first() else {
            return Ok(Some(offsets));
        };

        let v1::OffsetToCommit {
            topic, partition, ..
        } = &request.offsets[*index];
        Err(ErrorInfo::new(
            *code,
            format!(
                "the offset of {topic}-{partition} cannot be committed ({code}), so nothing was written"
            ),
        ))
    }

    /// Returns one page of a group's committed offsets. They are part of the metadata, so any node can respond.
    pub(crate) async fn fetch_group_offsets(
        &self,
        request: &v1::FetchOffsetsRequest,
        caller: &Caller,
    ) -> Result<v1::FetchOffsetsResponse, ErrorInfo> {
        let group = quorate_wire::group_id_from_proto(&request.group)?;
        caller
            .groups()
            .authorize(Operation::Describe, group.as_str())
            .await?;

        let image = image_with_commits(caller).await?;
        let requested = requested_partitions(&request.partitions, caller)?;
        let after = request.after.as_ref().map(parse_page_cursor).transpose()?;
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);

        let committed = image.offsets(&group);
        // A request without topics asks for all topics that the caller may describe.
        let is_requested = |partition: &TopicPartition| {
            let numbers = requested.get(&partition.topic_id);
            let includes_partition = |numbers: &BTreeSet<_>| {
                numbers.is_empty() || numbers.contains(&partition.partition)
            };
            let topic = image.topic(partition.topic_id);
            let is_shown = || topic.is_some_and(|topic| caller.topics().is_visible(topic));
            (requested.is_empty() && is_shown()) || numbers.is_some_and(includes_partition)
        };
        let offsets = committed
            .range((from, Bound::Unbounded))
            .filter(|(partition, _)| is_requested(partition))
            .filter_map(|(partition, offset)| committed_offset(&image, *partition, offset));

        // A topic is new if the group subscribed to it before it was created.
        let is_new = |id: &&TopicId| match (image.group(&group), image.topic(**id)) {
            (Some(group), Some(topic)) => group.subscribed_before_creation(topic),
            _ => false,
        };
        let new_topics = requested.keys().filter(is_new);

        let mut page = Page::default();
        Ok(v1::FetchOffsetsResponse {
            offsets: page.take(offsets, prost::Message::encoded_len),
            has_more: page.is_full(),
            new_topic_ids: new_topics.map(|id| id.as_bytes().to_vec().into()).collect(),
        })
    }
}

/// Returns an image that contains every offset that was committed before this call.
pub(crate) async fn image_with_commits(caller: &Caller) -> Result<Arc<MetadataImage>, ErrorInfo> {
    caller.fresh_metadata().await.ok_or_else(|| {
        let message = "the metadata quorum could not confirm the committed offsets; try again";
        ErrorInfo::new(ErrorCode::CoordinatorNotAvailable, message)
    })
}

/// Returns the requested partitions by topic. An empty set means all partitions of the topic.
fn requested_partitions(
    topics: &[v1::TopicPartitions],
    caller: &Caller,
) -> Result<BTreeMap<TopicId, BTreeSet<PartitionId>>, ErrorInfo> {
    let topic_api = caller.topics();
    let parse = |requested: &v1::TopicPartitions| -> Result<_, ErrorInfo> {
        let bytes = Some(&requested.topic_id[..]).filter(|id| !id.is_empty());
        let id = bytes.map(quorate_wire::topic_id_from_proto).transpose();
        let key = TopicKey::new(&requested.topic, id.map_err(invalid_request)?);
        let topic = topic_api
            .find_cached(key)
            .inspect_err(|error| caller.note_refusal(error))?;
        let numbers = requested.partitions.iter().map(|number| {
            let number = PartitionId::from_signed(*number).map_err(invalid_request)?;
            let partition = topic_api.find_cached_partition(topic.clone(), number)?;
            Ok(partition.id.partition)
        });
        Ok((
            topic.id,
            numbers.collect::<Result<BTreeSet<_>, ErrorInfo>>()?,
        ))
    };

    if topics.len() > quorate_wire::SUBSCRIPTION_TOPICS {
        return Err(invalid_request(format!(
            "the request has {} topics, but the limit is {}",
            topics.len(),
            quorate_wire::SUBSCRIPTION_TOPICS
        )));
    }

    let mut partitions = BTreeMap::<_, BTreeSet<_>>::new();
    for result in topics.iter().map(parse) {
        let (topic, numbers) = result?;
        match partitions.entry(topic) {
            Entry::Vacant(entry) => {
                entry.insert(numbers);
            }
            // The topic is listed more than once. Merge the partitions, where an empty set means all.
            Entry::Occupied(mut entry) => {
                if numbers.is_empty() || entry.get().is_empty() {
                    entry.get_mut().clear();
                } else {
                    entry.get_mut().extend(numbers);
                }
            }
        }
    }
    Ok(partitions)
}

/// Returns the committing member, or `None` if the commit comes from outside the group.
fn parse_committer(request: &v1::CommitOffsetsRequest) -> Result<Option<Committer>, ErrorInfo> {
    let Some(id) = request.member_id.as_deref() else {
        return Ok(None);
    };
    Ok(Some(Committer {
        member: quorate_wire::member_id_from_proto(id)?,
        epoch: GroupEpoch::new(request.member_epoch),
        sequence: request.commit_seq.map(CommitSeq::new),
    }))
}

fn committed_offset(
    image: &MetadataImage,
    id: TopicPartition,
    offset: &CommittedOffset,
) -> Option<v1::CommittedOffset> {
    let topic = image.topic(id.topic_id)?;
    let (number, position) = match offset.offset {
        CommittedPosition::Offset(next) => (next.to_signed(), None),
        CommittedPosition::Earliest => (0, Some(v1::Position::Earliest)),
        // A client that does not know the `position` field must not interpret this as offset 0 and read everything
        // again.
        CommittedPosition::Latest => (-1, Some(v1::Position::Latest)),
    };

    Some(v1::CommittedOffset {
        topic: topic.name.to_string(),
        topic_id: id.topic_id.as_bytes().to_vec().into(),
        partition: id.partition.to_signed(),
        offset: number,
        position: position.map(Into::into),
        leader_epoch: offset.leader_epoch.map(LeaderEpoch::to_signed),
        metadata: offset.metadata.clone(),
        time_ms: offset.time.millis(),
    })
}
