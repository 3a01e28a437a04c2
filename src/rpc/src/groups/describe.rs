//! Lists and describes consumer groups, including their lag.
//!
//! Responses are paged by number of groups and by size, and only a few topics' logs are looked up at a time.

use std::collections::BTreeMap;
use std::ops::Bound;

use futures::StreamExt;
use futures::future::join;
use futures::stream;
use quorate_auth::{Operation, Resource};
use quorate_gateway::Caller;
use quorate_group::{GroupState, classic_partitions, partition_owners};
use quorate_metadata::{
    ClassicMember, CommittedOffset, CommittedPosition, Group, GroupMembers, Member, MemberProtocol,
    MetadataImage,
};
use quorate_proto::v1;
use quorate_types::{ErrorCode, GroupEpoch, GroupId, MemberId, Offset, TopicId, TopicPartition};
use quorate_wire::ErrorInfo;

use super::offsets::image_with_commits;
use super::pages::{Page, parse_page_cursor};
use super::settings;
use crate::convert::describe::by_topic;
use crate::convert::queues::status_to_proto;
use crate::services::GrpcServices;

/// Maximum number of groups per response. Long names can fill a [`Page`] sooner.
const GROUPS_PER_PAGE: usize = 1_000;
/// The approximate size of a partition's entry without its names and metadata: the numbers, the topic ID and the member
/// ID.
const PARTITION_BYTES: usize = 128;
/// Maximum number of topics whose logs are looked up concurrently.
const MAX_CONCURRENT_TOPICS: usize = 8;

fn summary(image: &MetadataImage, id: &GroupId, group: &Group) -> v1::GroupSummary {
    let state = match GroupState::of(group) {
        GroupState::Empty => v1::GroupState::Empty,
        GroupState::Reconciling => v1::GroupState::Reconciling,
        GroupState::Stable => v1::GroupState::Stable,
    };
    v1::GroupSummary {
        group: id.to_string(),
        state: state.into(),
        members: u32::try_from(group.members.len()).unwrap_or(u32::MAX),
        coordinator: image.coordinator(id).coordinator.map(|node| node.get()),
        group_epoch: group.epoch.get(),
        is_classic: group.members.classic().is_some() && !group.members.is_empty(),
        is_queue: group.is_queue,
    }
}

/// The partitions of the topics that the caller may describe (SEC-26).
fn shown_partitions(
    caller: &Caller,
    image: &MetadataImage,
    partitions: impl IntoIterator<Item = TopicPartition>,
) -> Vec<v1::TopicPartitions> {
    by_topic(
        image,
        caller
            .topics()
            .visible_partitions(image, partitions)
            .into_iter(),
    )
}

/// Returns the topic names that the caller may describe, whether or not the topics exist.
fn shown_topics<'a>(caller: &Caller, names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let visible_names = names.filter(|name| caller.may(Operation::Describe, Resource::topic(name)));
    visible_names.map(str::to_owned).collect()
}

fn describe_member(
    caller: &Caller,
    image: &MetadataImage,
    id: &MemberId,
    member: &Member,
) -> v1::MemberDescription {
    let profile = &member.profile;
    v1::MemberDescription {
        member_id: id.to_string(),
        member_epoch: member.epoch.get(),
        instance_id: profile.instance.as_ref().map(ToString::to_string),
        client_id: profile.client_id.clone(),
        client_host: profile.client_host.clone(),
        topics: shown_topics(caller, profile.topics.iter().map(|name| name.as_str())),
        assignor: quorate_wire::assignor_to_proto(profile.assignor).into(),
        session_timeout_ms: profile.session_timeout_ms,
        rebalance_timeout_ms: profile.rebalance_timeout_ms,
        partitions: shown_partitions(caller, image, member.assigned()),
        revoking: shown_partitions(caller, image, member.revoking()),
        protocol: profile.protocol_name().to_owned(),
        pattern: profile.pattern.clone(),
        is_away: profile.is_away,
    }
}

fn describe_classic_member(
    caller: &Caller,
    image: &MetadataImage,
    generation: GroupEpoch,
    id: &MemberId,
    member: &ClassicMember,
) -> v1::MemberDescription {
    let topics = quorate_group::subscribed_topics(member).unwrap_or_default();
    v1::MemberDescription {
        member_id: id.to_string(),
        member_epoch: generation.get(),
        topics: shown_topics(caller, topics.into_iter()),
        partitions: shown_partitions(caller, image, classic_partitions(image, member)),
        instance_id: member.instance.as_ref().map(ToString::to_string),
        client_id: member.client_id.clone(),
        client_host: member.client_host.clone(),
        session_timeout_ms: member.session_timeout_ms,
        rebalance_timeout_ms: member.rebalance_timeout_ms,
        protocol: MemberProtocol::CLASSIC_NAME.to_owned(),
        ..v1::MemberDescription::default()
    }
}

impl GrpcServices {
    /// Returns one page of groups, sorted by name. The first page reflects every change that was committed before the
    /// request.
    pub(crate) async fn list_groups(
        &self,
        request: &v1::ListGroupsRequest,
        caller: &Caller,
    ) -> Result<v1::ListGroupsResponse, ErrorInfo> {
        let after = request
            .after
            .as_deref()
            .map(quorate_wire::group_id_from_proto);
        let from = match after.transpose()? {
            Some(last) => Bound::Excluded(last),
            None => Bound::Unbounded,
        };

        caller.authorize_list().await?;
        let image = match from {
            Bound::Unbounded => caller.newest_metadata().await,
            _ => caller.metadata(),
        };

        let remaining_groups = image.groups().range((from, Bound::Unbounded));
        let mut groups = remaining_groups.filter(|(id, _)| caller.groups().is_visible(id));
        let entries = groups.by_ref().take(GROUPS_PER_PAGE);
        let summaries = entries.map(|(id, group)| summary(&image, id, group));
        let mut page = Page::default();
        let summaries = page.take(summaries, prost::Message::encoded_len);
        Ok(v1::ListGroupsResponse {
            groups: summaries,
            has_more: page.is_full() || groups.next().is_some(),
        })
    }

    pub(crate) async fn describe_group(
        &self,
        request: &v1::DescribeGroupRequest,
        caller: &Caller,
    ) -> Result<v1::DescribeGroupResponse, ErrorInfo> {
        let id = quorate_wire::group_id_from_proto(&request.group)?;
        caller
            .groups()
            .authorize(Operation::Describe, id.as_str())
            .await?;

        let is_first_page = request.after_partition.is_none() && request.after_member.is_none();
        let mut image = if is_first_page {
            caller.newest_metadata().await
        } else {
            caller.metadata()
        };
        if image.group(&id).is_none() {
            // Only a fresh image can tell that there is no such group (R18).
            image = image_with_commits(caller).await?;
        }
        let Some(group) = image.group(&id) else {
            let message = format!("there is no group {id}");
            return Err(ErrorInfo::new(ErrorCode::GroupIdNotFound, message));
        };

        let last_partition = request.after_partition.as_ref().map(parse_page_cursor);
        let after_partition = last_partition.transpose()?;
        let last_member = request
            .after_member
            .as_deref()
            .map(quorate_wire::member_id_from_proto);
        let after_member = last_member.transpose()?;

        let mut page = Page::default();
        let mut members = Vec::new();
        if after_partition.is_none() {
            let from = after_member.map_or(Bound::Unbounded, Bound::Excluded);
            let range = (from, Bound::Unbounded);
            match &group.members {
                GroupMembers::Consumer(consumer) => {
                    let entries = consumer.members.range(range);
                    let descriptions =
                        entries.map(|(id, member)| describe_member(caller, &image, id, member));
                    members.extend(page.take(descriptions, prost::Message::encoded_len));
                }
                GroupMembers::Classic(classic) => {
                    let entries = classic.members.range(range);
                    let descriptions = entries.map(|(id, member)| {
                        describe_classic_member(caller, &image, group.epoch, id, member)
                    });
                    members.extend(page.take(descriptions, prost::Message::encoded_len));
                }
            }
        }

        let offsets = if page.is_full() {
            Vec::new()
        } else {
            group_lag(&image, &id, group, after_partition, &mut page, caller).await
        };
        let settings = if is_first_page {
            settings::to_proto(caller.groups().visible_settings(&image, &id))
        } else {
            Vec::new()
        };

        Ok(v1::DescribeGroupResponse {
            settings,
            group: Some(summary(&image, &id, group)),
            members,
            offsets,
            has_more: page.is_full(),
        })
    }
}

/// Returns one page of the partitions that have a committed offset or an owner, with their lag if their leaders
/// respond.
async fn group_lag(
    image: &MetadataImage,
    id: &GroupId,
    group: &Group,
    after: Option<TopicPartition>,
    page: &mut Page,
    caller: &Caller,
) -> Vec<v1::GroupOffset> {
    let committed = &image.offsets(id);
    let mut partitions: Vec<TopicPartition> = committed.keys().copied().collect();
    let owners = &partition_owners(image, group);
    partitions.extend(owners.keys().copied());
    partitions.retain(|id| after.is_none_or(|last| *id > last));
    let mut partitions = caller.topics().visible_partitions(image, partitions);
    partitions.sort();
    partitions.dedup();

    let on_page = page.take(partitions.into_iter(), |id| {
        let metadata = committed.get(id).map_or(0, |offset| offset.metadata.len());
        let name = image.topic(id.topic_id).map(|topic| topic.name.as_str());
        PARTITION_BYTES + metadata + name.map_or(0, str::len)
    });
    let mut topics: BTreeMap<TopicId, Vec<TopicPartition>> = BTreeMap::new();
    for id in on_page {
        topics.entry(id.topic_id).or_default().push(id);
    }

    let statuses = &caller.groups().queue_statuses(id).await;
    let descriptions = stream::iter(topics).map(|(topic_id, partitions)| {
        let topic = image.topic(topic_id);
        async move {
            let Some(topic) = topic else {
                return Vec::new();
            };
            let numbers: Vec<_> = partitions.iter().map(|id| id.partition).collect();
            let logs = caller.logs();
            // Lag is measured up to a partition's "lag end": the high watermark, moved back past any trailing
            // transaction markers and aborted records.
            let (lag_ends, ranges) = join(
                logs.lag_ends(topic, &numbers),
                logs.log_ranges(topic, &numbers),
            )
            .await;

            let ends = ranges.into_iter().zip(lag_ends);
            let offsets = partitions.iter().zip(ends).map(|(id, (range, lag_end))| {
                let commit = committed.get(id);
                let next = match (commit, range.as_ref()) {
                    (Some(commit), Some(log)) => Some(commit.offset.next_in(log)),
                    _ => None,
                };
                let status = statuses.get(id);
                let oldest = status.and_then(|status| status.oldest.as_ref());
                let offset = match commit.map(|commit| commit.offset) {
                    Some(CommittedPosition::Offset(offset)) => Some(offset),
                    _ => oldest.map(|(offset, _)| *offset).or(next),
                };
                let owner = owners.get(id);
                // The two lookups may see different states of the log, so cap the lag end at the reported high watermark.
                let lag_end = lag_end.min(range.as_ref().map(|log| log.end));
                let lag = match (status, commit) {
                    (Some(status), _) => Some(status.unfinished()),
                    (None, Some(commit)) => {
                        let behind = lag_end.zip(next).map(|(end, next)| end.since(next));
                        behind.map(|records| records.saturating_sub(commit.done_ahead()))
                    }
                    (None, None) => None,
                };
                v1::GroupOffset {
                    topic: topic.name.to_string(),
                    topic_id: id.topic_id.as_bytes().to_vec().into(),
                    partition: id.partition.to_signed(),
                    committed: offset.map(Offset::to_signed),
                    high_watermark: range.map(|log| log.end.to_signed()),
                    lag: lag.and_then(|records| i64::try_from(records).ok()),
                    member_id: owner.map(ToString::to_string),
                    metadata: commit.map_or_else(String::new, |commit| commit.metadata.clone()),
                    queue: status.cloned().map(status_to_proto),
                    expired: commit.map_or(0, CommittedOffset::expired_count),
                }
            });
            offsets.collect::<Vec<_>>()
        }
    });
    descriptions.buffered(MAX_CONCURRENT_TOPICS).concat().await
}
