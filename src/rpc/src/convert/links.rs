//! Converts the requests and descriptions of links from and to their protobuf messages.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use quorate_gateway::ReversedTopic;
use quorate_link::{
    AclPlan, CheckReport, CheckSeverity, GroupState, LinkDescription, MirrorDescription,
    PartitionDescription, SourceFeatures, SyncReport,
};
use quorate_metadata::{Handover, LinkSettings, MetadataImage, MirrorState};
use quorate_proto::v1;
use quorate_types::{
    Endpoint, GroupId, LeaderEpoch, LinkName, NodeId, Offset, Timestamp, TopicId, TopicName,
    TopicPartition,
};
use quorate_wire::{ErrorInfo, acl_to_proto, topic_id_from_proto};

use crate::convert::status::invalid_request;

/// The offsets that the source has above the handovers of promoted partitions.
type LateRecords = BTreeMap<TopicPartition, Range<Offset>>;

pub(crate) fn name_from_proto(name: &str) -> Result<LinkName, ErrorInfo> {
    LinkName::new(name).map_err(invalid_request)
}

pub(crate) fn topics_from_proto(names: &[String]) -> Result<Vec<TopicName>, ErrorInfo> {
    let names = names.iter().map(|name| TopicName::new(name));
    names.collect::<Result<_, _>>().map_err(invalid_request)
}

pub(crate) fn request_from_proto(
    request: v1::LinkRequest,
) -> Result<(LinkName, LinkSettings), ErrorInfo> {
    let settings = request.settings.unwrap_or_default();
    let bootstrap = settings.bootstrap.iter().map(|address| address.parse());
    let settings = LinkSettings {
        bootstrap: bootstrap
            .collect::<Result<_, _>>()
            .map_err(invalid_request)?,
        source_cluster_id: settings.source_cluster_id,
        requires_tls: false,
        topics: settings.topics,
        exclude: settings.exclude,
        groups: settings.groups,
        replication_factor: settings.replication_factor,
        topic_config: settings.topic_config.into_iter().collect(),
        max_rate: settings.max_rate,
        registry: settings.registry.clone(),
    };
    Ok((name_from_proto(&request.name)?, settings))
}

pub(crate) fn reversed_topics_from_proto(
    topics: &[v1::ReversedTopic],
) -> Result<Vec<ReversedTopic>, ErrorInfo> {
    let handover = |handover: &v1::Handover| {
        let last_epoch = handover
            .last_epoch
            .map(LeaderEpoch::from_signed)
            .transpose();
        Ok::<_, ErrorInfo>(Handover {
            end: Offset::from_signed(handover.end).map_err(invalid_request)?,
            last_epoch: last_epoch.map_err(invalid_request)?,
        })
    };
    let topic = |topic: &v1::ReversedTopic| {
        Ok(ReversedTopic {
            name: TopicName::new(&topic.name).map_err(invalid_request)?,
            id: topic_id_from_proto(&topic.topic_id).map_err(invalid_request)?,
            source_id: topic_id_from_proto(&topic.source_topic_id).map_err(invalid_request)?,
            handovers: topic
                .handovers
                .iter()
                .map(handover)
                .collect::<Result<_, _>>()?,
        })
    };
    topics.iter().map(topic).collect()
}

pub(crate) fn names(topics: &[TopicName]) -> Vec<String> {
    topics.iter().map(TopicName::to_string).collect()
}

pub(crate) fn partition_names(image: &MetadataImage, partitions: &[TopicPartition]) -> Vec<String> {
    partitions
        .iter()
        .map(|id| image.partition_name(id))
        .collect()
}

fn settings(settings: &LinkSettings) -> v1::LinkSettings {
    v1::LinkSettings {
        bootstrap: settings.bootstrap.iter().map(Endpoint::to_string).collect(),
        source_cluster_id: settings.source_cluster_id.clone(),
        topics: settings.topics.clone(),
        exclude: settings.exclude.clone(),
        groups: settings.groups.clone(),
        replication_factor: settings.replication_factor,
        topic_config: settings.topic_config.clone().into_iter().collect(),
        max_rate: settings.max_rate,
        registry: settings.registry.clone(),
    }
}

fn topic_id(id: TopicId) -> Bytes {
    Bytes::copy_from_slice(id.as_bytes())
}

fn range(offsets: &Range<Offset>) -> v1::OffsetRange {
    v1::OffsetRange {
        start: offsets.start.to_signed(),
        end: offsets.end.to_signed(),
    }
}

fn group((id, state): &(GroupId, GroupState)) -> v1::LinkGroup {
    let (state, reason) = match state {
        GroupState::Ready => (v1::LinkGroupState::Ready, ""),
        GroupState::NotReady(reason) => (v1::LinkGroupState::NotReady, reason.as_str()),
        GroupState::UsedHere {
            commits_at_source: false,
        } => (v1::LinkGroupState::UsedHere, ""),
        GroupState::UsedHere {
            commits_at_source: true,
        } => (v1::LinkGroupState::UsedInBoth, ""),
    };
    v1::LinkGroup {
        group: id.to_string(),
        state: state.into(),
        reason: reason.to_owned(),
    }
}

fn skipped_topic((name, reason): &(TopicName, String)) -> v1::SkippedTopic {
    v1::SkippedTopic {
        name: name.to_string(),
        reason: reason.clone(),
    }
}

fn partition(partition: &PartitionDescription, late_records: &LateRecords) -> v1::MirrorPartition {
    let state = &partition.state;
    let status = partition.status.as_ref();
    v1::MirrorPartition {
        partition: partition.id.partition.to_signed(),
        leader: partition.leader.map(NodeId::get),
        high_watermark: status.map(|status| status.high_watermark.to_signed()),
        source: status
            .and_then(|status| status.source_range.as_ref())
            .map(range),
        lag: status.and_then(|status| status.lag()),
        open_transaction: status
            .and_then(|status| status.open_transaction)
            .map(Offset::to_signed),
        problem: status.and_then(|status| Some(status.problem.as_ref()?.message.clone())),
        failure: state.failure.as_deref().map(str::to_owned),
        behind_since_ms: state.behind_since.map(Timestamp::millis),
        missed: state.missed.as_ref().map(range),
        handover: state.handover.map(|handover| v1::Handover {
            end: handover.end.to_signed(),
            last_epoch: handover.last_epoch.map(LeaderEpoch::to_signed),
        }),
        late_records: late_records.get(&partition.id).map(range),
    }
}

fn mirror(description: &MirrorDescription, late_records: &LateRecords) -> v1::MirrorDescription {
    let state = match description.mirror.state {
        MirrorState::Copying => v1::MirrorState::Copying,
        MirrorState::Promoted => v1::MirrorState::Promoted,
        MirrorState::Forced => v1::MirrorState::Forced,
        MirrorState::Closed => v1::MirrorState::Closed,
    };
    let partitions = || description.partitions.iter();
    let has_failed = |partition: &&PartitionDescription| partition.state.failure.is_some();
    let lacks_handover = |partition: &&PartitionDescription| {
        state != v1::MirrorState::Copying && partition.state.handover.is_none()
    };

    v1::MirrorDescription {
        name: description.name.to_string(),
        topic_id: topic_id(description.id),
        source_topic_id: description
            .mirror
            .source_topic_id
            .map(topic_id)
            .unwrap_or_default(),
        state: state.into(),
        partition_count: partitions().count() as u32,
        failed_partitions: partitions().filter(has_failed).count() as u32,
        pending_handovers: partitions().filter(lacks_handover).count() as u32,
        lag: description.lag(),
        may_have_deleted_keys: description.may_have_deleted_keys,
        partitions: partitions()
            .map(|description| partition(description, late_records))
            .collect(),
    }
}

/// What a link cannot check or copy, because its source lacks a feature (LK-9).
fn limitations(features: SourceFeatures) -> Vec<String> {
    let mut limitations = Vec::new();
    if !features.fetches_by_id {
        limitations.push(
            "the source cannot fetch by topic ID, so the link may copy some records of a topic that is deleted and created \
             again before it notices"
                .to_owned(),
        );
    }
    if !features.has_stable_offsets {
        limitations.push(
            "the source does not report offsets in open transactions, so `link sync` cannot wait for them".to_owned(),
        );
    }
    limitations
}

/// Describes a link with all its partitions.
pub(crate) fn description(description: &LinkDescription) -> v1::LinkDescription {
    let no_rounds = quorate_link::RoundStatus::default();
    let rounds = description.rounds.as_ref().unwrap_or(&no_rounds);
    let late_records = rounds.late_records.iter().cloned().collect();
    let round_problem = rounds
        .problem
        .iter()
        .map(|problem| format!("rounds: {}", problem.message));
    let schema_problem = rounds.schema_problem.iter();
    let schema_problem = schema_problem.map(|problem| format!("schemas: {}", problem.message));
    let node_problems = description.node_problems.iter();
    let node_problems =
        node_problems.map(|(node, problem)| format!("node {node}: {}", problem.message));

    let link = &description.link;
    let mirrors = description.mirrors.iter();
    v1::LinkDescription {
        name: link.name.to_string(),
        settings: Some(settings(&link.settings)),
        coordinator: description.coordinator.map(NodeId::get),
        recovery_point_ms: link.recovery_point.map(Timestamp::millis),
        lag: description.lag(),
        progress: description.progress(),
        bytes_per_second: description.bytes_per_second,
        time_left_ms: description
            .time_left
            .and_then(|time| time.as_millis().try_into().ok()),
        mirrors: mirrors
            .map(|description| mirror(description, &late_records))
            .collect(),
        groups: rounds.groups.iter().map(group).collect(),
        skipped_topics: rounds.skipped_topics.iter().map(skipped_topic).collect(),
        promotion_blockers: description.promotion_blockers(),
        problems: round_problem
            .chain(schema_problem)
            .chain(node_problems)
            .collect(),
        limitations: rounds.features.map(limitations).unwrap_or_default(),
    }
}

pub(crate) fn sync_report(image: &MetadataImage, report: &SyncReport) -> v1::SyncLinkResponse {
    v1::SyncLinkResponse {
        recovery_point_ms: report.recovery_point.millis(),
        groups: report.groups.iter().map(group).collect(),
        left_out: partition_names(image, &report.left_out),
        skipped_topics: report.skipped_topics.iter().map(skipped_topic).collect(),
    }
}

pub(crate) fn check_report(report: CheckReport) -> v1::CheckSourceResponse {
    let findings = report.findings.into_iter().map(|finding| {
        let severity = match finding.severity {
            CheckSeverity::Blocker => v1::SourceFindingSeverity::Blocker,
            CheckSeverity::Warning => v1::SourceFindingSeverity::Warning,
            CheckSeverity::Note => v1::SourceFindingSeverity::Note,
        };
        v1::SourceFinding {
            severity: severity.into(),
            summary: finding.summary,
            remedy: finding.remedy,
            subjects: finding.subjects,
            count: finding.count,
        }
    });
    v1::CheckSourceResponse {
        source_cluster_id: report.cluster_id,
        brokers: report.brokers,
        topics: report.topics,
        partitions: report.partitions,
        groups: report.groups,
        bytes: report.bytes,
        findings: findings.collect(),
    }
}

pub(crate) fn acl_plan(plan: AclPlan) -> v1::ListSourceAclsResponse {
    let rejected = plan.rejected.into_iter().map(|rejected| v1::RejectedAcl {
        acl: rejected.acl,
        reason: rejected.reason,
        is_denial: rejected.is_denial,
    });
    v1::ListSourceAclsResponse {
        missing: plan.missing.iter().map(acl_to_proto).collect(),
        extra: plan.extra.iter().map(acl_to_proto).collect(),
        unchanged: plan.unchanged,
        rejected: rejected.collect(),
        missing_users: plan
            .users
            .iter()
            .map(|user| user.as_str().to_owned())
            .collect(),
    }
}
