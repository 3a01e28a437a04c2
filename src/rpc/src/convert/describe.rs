//! Converts metadata and node reports to the descriptions of the gRPC API, and back.

use std::error::Error;

use quorate_auth::{Operation, Resource};
use quorate_broker::LogDescription;
use quorate_config::{EffectiveSetting, SettingSource, SettingValue};
use quorate_gateway::Caller;
use quorate_insight::{
    ClusterCounts, Finding, Incident, NodeReport, RemoteProblems, Severity, Storage, Subject,
    count_repairs, voter_rack_warning,
};
use quorate_metadata::{
    Broker, BrokerMark, BrokerState, ClusterEvent, DiskState, EventKind, EventSubject,
    MetadataImage, Registration, Topic,
};
use quorate_proto::v1;
use quorate_queue::{QueueProblem, QueueProblemKind};
use quorate_quorum::{QuorumDescription, QuorumMember, RaftId};
use quorate_types::{
    GroupId, LeaderEpoch, NegativeNumber, NodeId, Offset, PartitionId, RaftIndex, Term, Timestamp,
    TopicId, TopicPartition,
};
use quorate_wire::endpoint_to_proto;

use crate::convert::remote_logs;

pub(crate) fn nodes(list: &[NodeId]) -> Vec<u32> {
    list.iter().map(|node| node.get()).collect()
}

/// Describes a topic with its partitions, and with the settings that the caller may read. The high watermarks and logs
/// are left empty.
pub(crate) fn topic(caller: &Caller, image: &MetadataImage, topic: &Topic) -> v1::TopicDescription {
    let may_read_all = caller
        .topics()
        .for_operation(Operation::DescribeConfigs)
        .is_visible(topic);
    // `min.insync.replicas` is needed to assess the health of the cluster, so describing the cluster includes it.
    let is_shown = |name: &str| {
        may_read_all
            || name == "min.insync.replicas" && caller.may(Operation::Describe, Resource::CLUSTER)
    };

    let partitions = (0..topic.partitions)
        .map(PartitionId::new)
        .filter_map(|number| {
            let id = TopicPartition::new(topic.id, number);
            image
                .partition(&id)
                .map(|registration| partition(number, registration))
        });

    v1::TopicDescription {
        name: topic.name.to_string(),
        topic_id: topic.id.as_bytes().to_vec().into(),
        partitions: partitions.collect(),
        mirror_of_link: image
            .links()
            .mirror(topic.id)
            .filter(|mirror| !mirror.state.is_promoted())
            .map(|mirror| mirror.link.to_string()),
        config: topic
            .config
            .iter()
            .filter(|(name, _)| is_shown(name))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect(),
        settings: image
            .topic_defaults()
            .effective(&topic.config)
            .into_iter()
            .filter(|(setting, ..)| is_shown(setting.name))
            .map(topic_setting)
            .collect(),
    }
}

pub(crate) fn topic_setting((setting, value, source): EffectiveSetting) -> v1::TopicSetting {
    let proto_source = match source {
        SettingSource::Topic => v1::SettingSource::Topic,
        SettingSource::Dynamic => v1::SettingSource::Cluster,
        SettingSource::Configured => v1::SettingSource::ConfigurationFile,
        SettingSource::BuiltIn => v1::SettingSource::Default,
    };
    v1::TopicSetting {
        name: setting.name.to_owned(),
        value,
        is_set: source == SettingSource::Topic,
        has_no_effect: !setting.has_effect,
        source: proto_source.into(),
    }
}

pub(crate) fn partition(
    number: PartitionId,
    registration: &Registration,
) -> v1::PartitionDescription {
    v1::PartitionDescription {
        partition: number.to_signed(),
        leader: registration.leader.map(NodeId::get),
        leader_epoch: registration.leader_epoch.to_signed(),
        partition_epoch: registration.partition_epoch.to_signed(),
        replicas: registration
            .replicas
            .iter()
            .map(|replica| replica.node.get())
            .collect(),
        isr: nodes(&registration.isr),
        elr: nodes(&registration.elr),
        high_watermark: None,
        log: None,
        adding: nodes(&registration.adding),
    }
}

pub(crate) fn log(log: &LogDescription) -> v1::PartitionLog {
    v1::PartitionLog {
        log_start_offset: log.log_start.to_signed(),
        high_watermark: log.high_watermark.to_signed(),
        size: log.size,
        oldest_ms: log.oldest.map(Timestamp::millis),
        next_expiry_ms: log.next_expiry.map(Timestamp::millis),
        epoch_start_offset: log.epoch_start.to_signed(),
        remote: log.remote.map(remote_logs::log),
        expired_before_offset: log.expired_before.map(Offset::to_signed),
    }
}

/// The inverse of [`log`], for another node's response.
pub(crate) fn log_from_proto(log: &v1::PartitionLog) -> Result<LogDescription, NegativeNumber> {
    let offset = Offset::from_signed;
    Ok(LogDescription {
        log_start: offset(log.log_start_offset)?,
        high_watermark: offset(log.high_watermark)?,
        size: log.size,
        oldest: log.oldest_ms.map(Timestamp::from_millis),
        next_expiry: log.next_expiry_ms.map(Timestamp::from_millis),
        epoch_start: offset(log.epoch_start_offset)?,
        remote: log.remote.and_then(remote_logs::log_from_proto),
        expired_before: log.expired_before_offset.map(offset).transpose()?,
    })
}

pub(crate) fn topic_summary(image: &MetadataImage, topic: &Topic) -> v1::TopicSummary {
    let first = TopicPartition::new(topic.id, PartitionId::ZERO);
    let replicas = image
        .partition(&first)
        .map_or(0, |registration| registration.replication_factor());
    v1::TopicSummary {
        name: topic.name.to_string(),
        topic_id: topic.id.as_bytes().to_vec().into(),
        partitions: topic.partitions,
        replication_factor: u32::try_from(replicas).unwrap_or(u32::MAX),
    }
}

pub(crate) fn broker_state(state: BrokerState) -> v1::BrokerState {
    match state {
        BrokerState::Fenced => v1::BrokerState::Fenced,
        BrokerState::Active => v1::BrokerState::Active,
        BrokerState::ShuttingDown => v1::BrokerState::ShuttingDown,
    }
}

fn disk_state(state: DiskState) -> v1::DiskState {
    match state {
        DiskState::HasSpace => v1::DiskState::HasSpace,
        DiskState::Low => v1::DiskState::Low,
        DiskState::Full => v1::DiskState::Full,
    }
}

fn storage(storage: Storage) -> v1::NodeStorage {
    v1::NodeStorage {
        logs: storage.logs,
        tiered_logs: storage.tiered_logs,
        free: storage.free,
        size: storage.size,
        reserve: storage.reserve,
        disk: storage.disk,
        logs_per_hour: storage.logs_per_hour,
        used_per_hour: storage.used_per_hour,
        directory: storage.directory,
        flush_time_us: storage.flush_time.map(|time| time.as_micros() as u64),
    }
}

fn queue_problem(problem: QueueProblem) -> v1::QueueProblem {
    let kind = match problem.kind {
        QueueProblemKind::Stalled => v1::QueueProblemKind::Stalled,
        QueueProblemKind::GivenUp => v1::QueueProblemKind::GivenUp,
        QueueProblemKind::DeadLettersBlocked => v1::QueueProblemKind::DeadLettersBlocked,
        QueueProblemKind::Unreadable => v1::QueueProblemKind::Unreadable,
    };
    v1::QueueProblem {
        group: problem.group.to_string(),
        topic_id: problem.partition.topic_id.as_bytes().to_vec().into(),
        partition: problem.partition.partition.to_signed(),
        kind: kind.into(),
        detail: problem.detail,
    }
}

/// The inverse of [`queue_problem`]. Returns `None` if the problem is invalid, or of a kind that only a newer version
/// knows.
fn queue_problem_from_proto(problem: v1::QueueProblem) -> Option<QueueProblem> {
    let kind = match problem.kind() {
        v1::QueueProblemKind::Unspecified => return None,
        v1::QueueProblemKind::Stalled => QueueProblemKind::Stalled,
        v1::QueueProblemKind::GivenUp => QueueProblemKind::GivenUp,
        v1::QueueProblemKind::DeadLettersBlocked => QueueProblemKind::DeadLettersBlocked,
        v1::QueueProblemKind::Unreadable => QueueProblemKind::Unreadable,
    };
    let topic_id = TopicId::from_slice(&problem.topic_id)?;
    let partition = PartitionId::from_signed(problem.partition).ok()?;

    Some(QueueProblem {
        group: GroupId::new(&problem.group).ok()?,
        partition: TopicPartition::new(topic_id, partition),
        kind,
        detail: problem.detail,
    })
}

pub(crate) fn node(report: NodeReport) -> v1::NodeDescription {
    let entries = report.settings.into_iter();
    let settings = entries.map(|(name, setting)| v1::NodeSetting {
        name,
        value: setting.value,
        source: setting.source,
    });
    let queue_problems = report.queue_problems.into_iter().map(queue_problem);
    let unreadable = report.remote.unreadable.into_iter();
    let unreadable = unreadable.map(|(id, object)| remote_logs::unreadable(id, object));
    let failing = report.remote.failing.into_iter();
    v1::NodeDescription {
        node_id: report.node.get(),
        version: report.version,
        feature_level: report.feature_level,
        started_ms: report.started.millis(),
        memory: report.memory,
        clock_offset_ms: report.clock_offset_ms,
        not_ready: report.not_ready,
        address_problems: report.address_problems,
        storage: report.storage.map(storage),
        settings: settings.collect(),
        security: Some(quorate_wire::security_report_to_proto(
            report.node,
            report.security,
        )),
        queue_problems: queue_problems.collect(),
        upload_backlog: report.remote.backlog.map(remote_logs::backlog),
        unreadable_objects: unreadable.collect(),
        failing_store_requests: failing.map(remote_logs::failing).collect(),
    }
}

/// The inverse of [`node`], for another node's response.
pub(crate) fn node_from_proto(description: v1::NodeDescription) -> NodeReport {
    let entries = description.settings.into_iter();
    let settings = entries.map(|entry| {
        let setting = SettingValue {
            value: entry.value,
            source: entry.source,
        };
        (entry.name, setting)
    });
    let problems = description.queue_problems.into_iter();
    let unreadable = description.unreadable_objects.into_iter();
    let failing = description.failing_store_requests.into_iter();
    NodeReport {
        node: NodeId::new(description.node_id),
        version: description.version,
        feature_level: description.feature_level,
        started: Timestamp::from_millis(description.started_ms),
        memory: description.memory,
        clock_offset_ms: description.clock_offset_ms,
        not_ready: description.not_ready,
        address_problems: description.address_problems,
        storage: description.storage.map(|storage| Storage {
            logs: storage.logs,
            tiered_logs: storage.tiered_logs,
            free: storage.free,
            size: storage.size,
            reserve: storage.reserve,
            disk: storage.disk,
            logs_per_hour: storage.logs_per_hour,
            used_per_hour: storage.used_per_hour,
            directory: storage.directory,
            flush_time: storage.flush_time_us.map(std::time::Duration::from_micros),
        }),
        settings: settings.collect(),
        security: quorate_wire::security_report_from_proto(
            description.security.unwrap_or_default(),
        ),
        queue_problems: problems.filter_map(queue_problem_from_proto).collect(),
        remote: RemoteProblems {
            backlog: description
                .upload_backlog
                .and_then(remote_logs::backlog_from_proto),
            unreadable: unreadable
                .filter_map(remote_logs::unreadable_from_proto)
                .collect(),
            failing: failing.map(remote_logs::failing_from_proto).collect(),
        },
    }
}

/// Splits the subject of a finding or incident into its node, topic and group fields.
fn subject(subject: &Subject) -> (Option<u32>, Option<String>, Option<String>) {
    match subject {
        Subject::Cluster | Subject::Link(_) => (None, None, None),
        Subject::Node(node) => (Some(node.get()), None, None),
        Subject::Topic(topic) => (None, Some(topic.to_string()), None),
        Subject::Group(group) => (None, None, Some(group.to_string())),
    }
}

pub(crate) fn finding(finding: Finding) -> v1::Finding {
    let (node_id, topic, group) = subject(&finding.subject);
    v1::Finding {
        critical: finding.severity == Severity::Critical,
        summary: finding.summary,
        since_ms: finding.since.map(Timestamp::millis),
        details: finding.details,
        advice: finding.advice,
        node_id,
        topic,
        group,
        link: match finding.subject {
            Subject::Link(link) => Some(link.into()),
            _ => None,
        },
    }
}

pub(crate) fn incident(incident: &Incident) -> v1::Incident {
    let (node_id, topic, group) = subject(&incident.subject);
    v1::Incident {
        first_index: incident.first.to_signed(),
        last_index: incident.last.to_signed(),
        started_ms: incident.began.millis(),
        summary: incident.summary.clone(),
        details: incident.details(),
        is_failure: incident.is_bad(),
        events: incident.events,
        node_id,
        topic,
        group,
    }
}

pub(crate) fn broker(
    image: &MetadataImage,
    counts: &ClusterCounts,
    broker: &Broker,
    state: BrokerState,
    report: Option<&NodeReport>,
) -> v1::BrokerDescription {
    let node = counts.node(broker.node);
    v1::BrokerDescription {
        node_id: broker.node.get(),
        state: broker_state(state).into(),
        endpoint: Some(endpoint_to_proto(&broker.client)),
        internal_endpoint: Some(endpoint_to_proto(&broker.internal)),
        kafka_endpoints: broker
            .listeners
            .iter()
            .map(|(name, endpoint)| (name.clone(), endpoint_to_proto(endpoint)))
            .collect(),
        rack: broker.rack.clone(),
        broker_epoch: broker.epoch.to_signed(),
        leaders: node.leads,
        replicas: node.replicas,
        out_of_sync: node.out_of_sync,
        min_feature_level: broker.min_level,
        max_feature_level: broker.max_level,
        disk: disk_state(broker.disk).into(),
        repairs: count_repairs(image, broker.node, Timestamp::now()),
        storage: report
            .and_then(|report| report.storage.clone())
            .map(storage),
        mark: broker_mark(broker.mark).into(),
    }
}

/// Converts a broker's decommissioning state: it keeps its replicas (`Unmarked`), they are moved to other brokers
/// (`Draining`), or they are moved and the broker is then removed from the cluster (`Leaving`).
pub(crate) fn broker_mark(mark: BrokerMark) -> v1::BrokerMark {
    match mark {
        BrokerMark::Unmarked => v1::BrokerMark::Unmarked,
        BrokerMark::Draining => v1::BrokerMark::Draining,
        BrokerMark::Leaving => v1::BrokerMark::Leaving,
    }
}

pub(crate) fn quorum(
    image: &MetadataImage,
    description: &QuorumDescription,
) -> v1::QuorumDescription {
    let member = |member: &QuorumMember| v1::QuorumMember {
        node_id: member.id.node.get(),
        directory_id: member.id.directory.to_string(),
        address: member.address.clone(),
        matched_index: member.matched.map(|index| index.to_signed()),
    };
    let index = |index: Option<quorate_types::RaftIndex>| index.unwrap_or_default().to_signed();
    v1::QuorumDescription {
        term: description.term.to_signed(),
        leader: description.leader.map(|id| id.node.get()),
        voters: description.voters.iter().map(member).collect(),
        observers: description.observers.iter().map(member).collect(),
        last_log_index: index(description.last_log),
        snapshot_index: index(description.snapshot),
        purged_index: index(description.purged),
        outage: description.outage.clone(),
        controller_list_warning: description.controller_list_mismatch.clone(),
        rack_warning: voter_rack_warning(image, &description.voting_nodes()),
    }
}

/// The inverse of [`quorum`], for another node's response.
///
/// # Errors
/// A number is negative, or a directory ID is invalid.
pub(crate) fn quorum_from_proto(
    description: v1::QuorumDescription,
) -> Result<QuorumDescription, Box<dyn Error>> {
    let index = RaftIndex::from_signed;
    let member = |member: v1::QuorumMember| -> Result<QuorumMember, Box<dyn Error>> {
        let directory = member.directory_id.parse();
        Ok(QuorumMember {
            id: RaftId {
                node: NodeId::new(member.node_id),
                directory: directory.map_err(|_| "a directory id is invalid")?,
            },
            address: member.address,
            matched: member.matched_index.map(index).transpose()?,
        })
    };
    let members = |members: Vec<v1::QuorumMember>| -> Result<Vec<QuorumMember>, Box<dyn Error>> {
        members.into_iter().map(member).collect()
    };

    let voters = members(description.voters)?;
    let leader_node = description.leader.map(NodeId::new);
    let leader = voters
        .iter()
        .find(|voter| Some(voter.id.node) == leader_node);
    let term = Term::from_signed(description.term)?;

    Ok(QuorumDescription {
        term,
        leader: leader.map(|voter| voter.id),
        observers: members(description.observers)?,
        last_log: Some(index(description.last_log_index)?),
        snapshot: Some(index(description.snapshot_index)?),
        purged: Some(index(description.purged_index)?),
        outage: description.outage,
        controller_list_mismatch: description.controller_list_warning,
        voters,
    })
}

pub(crate) fn event(event: &ClusterEvent) -> v1::ClusterEvent {
    let (node, topic, partition) = match &event.subject {
        EventSubject::Cluster | EventSubject::Group(_) => (None, None, None),
        EventSubject::Broker(node) => (Some(*node), None, None),
        EventSubject::Topic(_, topic) => (None, Some(topic), None),
        EventSubject::Partition(id, topic) => (None, Some(topic), Some(id.partition)),
    };
    let group = match &event.subject {
        EventSubject::Group(group) => Some(group.to_string()),
        _ => None,
    };

    let mut message = v1::ClusterEvent {
        group,
        index: event.index.to_signed(),
        time_ms: event.time.millis(),
        kind: event.kind.name().to_owned(),
        node_id: node.map(NodeId::get),
        topic: topic.map(ToString::to_string),
        partition: partition.map(PartitionId::to_signed),
        cause: event.cause.clone(),
        text: format!("{event} ({})", event.cause),
        ..v1::ClusterEvent::default()
    };

    let mut set_leadership = |epoch: &LeaderEpoch, leader: Option<NodeId>, isr: &[NodeId]| {
        message.leader_epoch = Some(epoch.to_signed());
        message.leader = leader.map(NodeId::get);
        message.isr = nodes(isr);
    };
    match &event.kind {
        EventKind::LeaderElected(leader, epoch, isr) => set_leadership(epoch, Some(*leader), isr),
        EventKind::UncleanLeaderElected(leader, epoch) => {
            set_leadership(epoch, Some(*leader), &[*leader])
        }
        EventKind::PartitionOffline(epoch, isr) => set_leadership(epoch, None, isr),
        EventKind::IsrChanged(leader, epoch, isr) => set_leadership(epoch, *leader, isr),
        EventKind::DataLost(epoch, from, to) => {
            set_leadership(epoch, None, &[]);
            message.lost_from = Some(from.to_signed());
            message.lost_to = Some(to.to_signed());
        }
        EventKind::RecordsInDoubt(epoch, from) => {
            set_leadership(epoch, None, &[]);
            message.lost_from = Some(from.to_signed());
        }
        EventKind::TransactionAborted(_, from, to)
        | EventKind::RecordsNotUploaded(from, to)
        | EventKind::RecordsSkipped(from, to) => {
            message.lost_from = Some(from.to_signed());
            message.lost_to = Some(to.to_signed());
        }
        EventKind::ReplicaDamaged(node) => message.node_id = Some(node.get()),
        _ => {}
    }
    message
}

/// Groups sorted partitions by topic. The name of a deleted topic is empty.
pub(crate) fn by_topic(
    image: &MetadataImage,
    partitions: impl Iterator<Item = TopicPartition>,
) -> Vec<v1::TopicPartitions> {
    let mut topics: Vec<v1::TopicPartitions> = Vec::new();
    let mut last_topic = None;
    for id in partitions {
        if last_topic != Some(id.topic_id) {
            last_topic = Some(id.topic_id);
            let name = image.topic(id.topic_id).map(|topic| topic.name.to_string());
            topics.push(v1::TopicPartitions {
                topic: name.unwrap_or_default(),
                topic_id: id.topic_id.as_bytes().to_vec().into(),
                partitions: Vec::new(),
            });
        }
        if let Some(topic) = topics.last_mut() {
            topic.partitions.push(id.partition.to_signed());
        }
    }
    topics
}
