//! Lists and describes groups as the image has them, with the lag of their members.
//!
//! Bounds: the groups in a page, the bytes of a page of members or partitions, and the topics whose
//! logs are looked up at a time.

use std::collections::BTreeMap;
use std::ops::Bound;

use futures::StreamExt;
use futures::future::join;
use futures::stream;
use quorate_auth::{Operation, Resource};
use quorate_gateway::Caller;
use quorate_group::{GroupState, classic_partitions, partition_owners};
use quorate_metadata::{
    ClassicMember, CommittedPosition, Group, GroupMembers, Member, MetadataImage,
};
use quorate_proto::v1;
use quorate_types::{ErrorCode, GroupEpoch, GroupId, MemberId, Offset, TopicId, TopicPartition};
use quorate_wire::ErrorInfo;

use super::offsets::image_with_commits;
use super::pages::{Page, parse_place};
use crate::describe::by_topic;
use crate::edge::Edge;

/// Groups in one response, unless their names fill a [`Page`] first.
const GROUPS_PER_PAGE: usize = 1_000;
/// Approximate bytes of a partition besides names and metadata: numbers, and the ids of the topic
/// and the member.
const PARTITION_BYTES: usize = 128;
/// Topics whose logs are looked up at a time.
const TOPICS_AT_ONCE: usize = 8;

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
            .shown_partitions(image, partitions)
            .into_iter(),
    )
}

/// The names that the caller may describe, whether such topics exist or not.
fn shown_topics<'a>(caller: &Caller, names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let shown = names.filter(|name| caller.may(Operation::Describe, Resource::topic(name)));
    shown.map(str::to_owned).collect()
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
        ..v1::MemberDescription::default()
    }
}

impl Edge {
    /// A page of groups, by name. The first page contains every change that was decided before the
    /// request.
    pub(crate) async fn list_groups(
        &self,
        request: &v1::ListGroupsRequest,
        caller: &Caller,
    ) -> Result<v1::ListGroupsResponse, ErrorInfo> {
        let after = request.after.as_deref().map(quorate_wire::group_id);
        let from = match after.transpose()? {
            Some(last) => Bound::Excluded(last),
            None => Bound::Unbounded,
        };
        caller.authorize_list().await?;
        let image = match from {
            Bound::Unbounded => caller.newest_metadata().await,
            _ => caller.metadata(),
        };
        let rest = image.groups().range((from, Bound::Unbounded));
        let mut groups = rest.filter(|(id, _)| caller.groups().shows(id));
        let entries = groups.by_ref().take(GROUPS_PER_PAGE);
        let summaries = entries.map(|(id, group)| summary(&image, id, group));
        let mut page = Page::default();
        let summaries = page.take(summaries, prost::Message::encoded_len);
        Ok(v1::ListGroupsResponse {
            groups: summaries,
            more: page.is_full() || groups.next().is_some(),
        })
    }

    pub(crate) async fn describe_group(
        &self,
        request: &v1::DescribeGroupRequest,
        caller: &Caller,
    ) -> Result<v1::DescribeGroupResponse, ErrorInfo> {
        let id = quorate_wire::group_id(&request.group)?;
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
        let last_partition = request.after_partition.as_ref().map(parse_place);
        let after_partition = last_partition.transpose()?;
        let last_member = request.after_member.as_deref().map(quorate_wire::member_id);
        let after_member = last_member.transpose()?;
        let mut page = Page::default();
        let mut members = Vec::new();
        if after_partition.is_none() {
            let from = after_member.map_or(Bound::Unbounded, Bound::Excluded);
            let range = (from, Bound::Unbounded);
            match &group.members {
                GroupMembers::Consumer(consumer) => {
                    let entries = consumer.members.range(range);
                    let next =
                        entries.map(|(id, member)| describe_member(caller, &image, id, member));
                    members.extend(page.take(next, prost::Message::encoded_len));
                }
                GroupMembers::Classic(classic) => {
                    let entries = classic.members.range(range);
                    let next = entries.map(|(id, member)| {
                        describe_classic_member(caller, &image, group.epoch, id, member)
                    });
                    members.extend(page.take(next, prost::Message::encoded_len));
                }
            }
        }
        let offsets = if page.is_full() {
            Vec::new()
        } else {
            group_lag((&image, &id, group), after_partition, &mut page, caller).await
        };
        Ok(v1::DescribeGroupResponse {
            group: Some(summary(&image, &id, group)),
            members,
            offsets,
            more: page.is_full(),
        })
    }
}

/// The partitions that have a committed offset or an owner, with their lag if the leaders answer.
async fn group_lag(
    (image, id, group): (&MetadataImage, &GroupId, &Group),
    after: Option<TopicPartition>,
    page: &mut Page,
    caller: &Caller,
) -> Vec<v1::GroupOffset> {
    let committed = &image.offsets(id);
    let mut topics: BTreeMap<TopicId, Vec<TopicPartition>> = BTreeMap::new();
    let mut partitions: Vec<TopicPartition> = committed.keys().copied().collect();
    let owners = &partition_owners(image, group);
    partitions.extend(owners.keys().copied());
    partitions.retain(|id| after.is_none_or(|last| *id > last));
    let mut partitions = caller.topics().shown_partitions(image, partitions);
    partitions.sort();
    partitions.dedup();
    let on_page = page.take(partitions.into_iter(), |id| {
        let metadata = committed.get(id).map_or(0, |offset| offset.metadata.len());
        let name = image.topic(id.topic_id).map(|topic| topic.name.as_str());
        PARTITION_BYTES + metadata + name.map_or(0, str::len)
    });
    for id in on_page {
        topics.entry(id.topic_id).or_default().push(id);
    }
    let describe_topic = |(topic_id, partitions): (TopicId, Vec<TopicPartition>)| {
        let found = image.topic(topic_id);
        async move {
            let Some(topic) = found else {
                return Vec::new();
            };
            let numbers: Vec<_> = partitions.iter().map(|id| id.partition).collect();
            let logs = caller.logs();
            let (lag_ends, ranges) = join(
                logs.lag_ends(topic, &numbers),
                logs.log_ranges(topic, &numbers),
            )
            .await;
            let ends = ranges.into_iter().zip(lag_ends);
            let described = partitions.iter().zip(ends).map(|(id, (range, lag_end))| {
                let commit = committed.get(id);
                let both = commit.zip(range.as_ref());
                let next = both.map(|(last, log)| last.offset.next_in(log));
                let offset = match commit.map(|last| last.offset) {
                    Some(CommittedPosition::Offset(offset)) => Some(offset),
                    _ => next,
                };
                let owner = owners.get(id);
                // The two lookups may see different states of the log.
                let lag_end = lag_end.min(range.as_ref().map(|log| log.end));
                let lag = lag_end.zip(next).map(|(end, next)| end.since(next));
                v1::GroupOffset {
                    topic: topic.name.to_string(),
                    topic_id: id.topic_id.as_bytes().to_vec().into(),
                    partition: id.partition.to_signed(),
                    committed: offset.map(Offset::to_signed),
                    high_watermark: range.map(|log| log.end.to_signed()),
                    lag: lag.and_then(|records| i64::try_from(records).ok()),
                    member_id: owner.map(ToString::to_string),
                    metadata: commit.map_or_else(String::new, |last| last.metadata.clone()),
                }
            });
            described.collect::<Vec<_>>()
        }
    };
    let described = stream::iter(topics)
        .map(describe_topic)
        .buffered(TOPICS_AT_ONCE);
    described.concat().await
}
