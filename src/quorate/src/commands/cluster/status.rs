//! `quorate cluster status`: a one-page summary of the cluster's health.

use std::collections::BTreeSet;

use quorate_proto::v1;
use quorate_types::{ByteSize, Timestamp};
use serde_json::{Value, json};

use super::protection;
use super::upgrade::next_level;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;

/// The numbers of brokers and partitions in each state.
struct StatusCounts {
    active_brokers: usize,
    partitions: usize,
    offline: usize,
    under_replicated: usize,
    /// Partitions that reject writes with `acks=all`.
    under_min_isr: usize,
}

/// Returns the topic's `min.insync.replicas`.
fn min_isr(topic: &v1::TopicDescription) -> usize {
    let mut settings = topic.settings.iter();
    let setting = settings.find(|setting| setting.name == "min.insync.replicas");
    setting.map_or(1, |setting| setting.value.parse().unwrap_or(1))
}

impl StatusCounts {
    fn new(cluster: &v1::DescribeClusterResponse) -> Self {
        let is_active = |broker: &&v1::BrokerDescription| broker.state() == v1::BrokerState::Active;
        let active_brokers = cluster.brokers.iter().filter(is_active);
        let active: BTreeSet<u32> = active_brokers.map(|broker| broker.node_id).collect();

        let partitions = || cluster.topics.iter().flat_map(|topic| &topic.partitions);
        // Without a quorum, dead nodes cannot be removed from the metadata, so a partition's leader may be down.
        let is_offline = |partition: &&v1::PartitionDescription| {
            partition
                .leader
                .is_none_or(|leader| !active.contains(&leader))
        };
        let in_sync = |partition: &v1::PartitionDescription| {
            partition
                .isr
                .iter()
                .filter(|node| active.contains(node))
                .count()
        };
        let under_min_isr_by_topic = cluster.topics.iter().map(|topic| {
            let min_isr = min_isr(topic);
            let partitions = topic.partitions.iter();
            partitions
                .filter(|partition| {
                    // Replicas that a move is still adding do not raise the minimum.
                    let replication_factor = partition.replicas.len() - partition.adding.len();
                    let effective_min_isr = min_isr.min(replication_factor);
                    // Without a quorum, a dead replica stays in the ISR and blocks every write, so all ISR members
                    // must be active.
                    let required = effective_min_isr.max(partition.isr.len());
                    !is_offline(partition) && in_sync(partition) < required
                })
                .count()
        });

        Self {
            under_min_isr: under_min_isr_by_topic.sum(),
            active_brokers: active.len(),
            partitions: partitions().count(),
            offline: partitions().filter(is_offline).count(),
            under_replicated: partitions()
                .filter(|partition| {
                    let is_in_sync = |node| partition.isr.contains(node) && active.contains(node);
                    partition
                        .replicas
                        .iter()
                        .any(|node| !is_in_sync(node) && !partition.adding.contains(node))
                })
                .count(),
        }
    }
}

/// Prints the status. Fails if the quorum is offline, if the responding node and the controllers belong to different
/// clusters (M33), or if a partition is offline or refuses writes.
pub(crate) fn run(
    global: &Global,
    cluster: &v1::DescribeClusterResponse,
    protection: Option<&v1::Protection>,
) -> Outcome {
    let counts = StatusCounts::new(cluster);
    match global.output {
        OutputFormat::Json => print_json(cluster, &counts, protection)?,
        OutputFormat::Text => {
            print_text(cluster, &counts)?;
            if let Some(protection) = protection {
                protection::print(protection)?;
            }
        }
    }

    let has_controller = cluster.controller.is_some() && cluster.outage.is_none();
    if counts.offline + counts.under_min_isr == 0 && has_controller {
        Ok(())
    } else {
        Err(Failure::Reported)
    }
}

/// Returns the disk usage of the brokers that responded.
fn disks(cluster: &v1::DescribeClusterResponse) -> impl Iterator<Item = (u32, &v1::NodeStorage)> {
    let brokers = cluster.brokers.iter();
    brokers.filter_map(|broker| Some((broker.node_id, broker.storage.as_ref()?)))
}

fn finding_as_json(finding: &v1::Finding) -> Value {
    json!({
        "critical": finding.critical,
        "summary": finding.summary,
        "since_ms": finding.since_ms,
        "details": finding.details,
        "advice": finding.advice,
        "node_id": finding.node_id,
        "topic": finding.topic,
        "group": finding.group,
        "link": finding.link,
    })
}

fn print_json(
    cluster: &v1::DescribeClusterResponse,
    counts: &StatusCounts,
    protection: Option<&v1::Protection>,
) -> Outcome {
    let quorum = cluster.quorum.as_ref();
    let mut status = json!({
        "cluster_id": cluster.cluster_id,
        "controller": cluster.controller,
        "outage": quorum.and_then(|quorum| quorum.outage.as_ref()).or(cluster.outage.as_ref()),
        "controller_list_warning": quorum.and_then(|quorum| quorum.controller_list_warning.as_ref()),
        "warnings": cluster.warnings,
        "feature_level": cluster.feature_level,
        "failure_detection": cluster.failure_detection,
        "moves": cluster.moves,
        "store": cluster.store,
        "brokers": cluster.brokers.len(),
        "active_brokers": counts.active_brokers,
        "findings": cluster.findings.iter().map(finding_as_json).collect::<Vec<_>>(),
        "storage": disks(cluster).map(|(node, storage)| json!({
            "node_id": node,
            "logs": storage.logs,
            "free": storage.free,
            "size": storage.size,
            "reserve": storage.reserve,
        })).collect::<Vec<_>>(),
        "topics": cluster.topics.len(),
        "partitions": counts.partitions,
        "offline_partitions": counts.offline,
        "under_replicated_partitions": counts.under_replicated,
        "under_min_isr_partitions": counts.under_min_isr,
    });
    if let Some(protection) = protection {
        status["protection"] = protection::to_json(protection);
    }
    output::json(&status)
}

fn print_text(cluster: &v1::DescribeClusterResponse, counts: &StatusCounts) -> Outcome {
    let row = |name: &str, text: &str| output::line(format!("{name:<12}{text}"));
    let quorum = cluster.quorum.as_ref();
    let outage = quorum.and_then(|quorum| quorum.outage.as_deref());
    let node = cluster.node_id;
    if cluster.cluster_id.is_empty() {
        let text = format!("not formed yet: node {node} is waiting for the other controllers");
        row("cluster", &text)?;
        if let Some(outage) = outage {
            row("quorum", outage)?;
        }
        return Err(Failure::Reported);
    }

    row("cluster", &cluster.cluster_id)?;
    let controller = cluster.controller.map_or_else(
        || {
            format!(
                "none: the metadata quorum has no leader; the lines below show the last state \
                 known to node {node}"
            )
        },
        |controller| controller.to_string(),
    );
    row("controller", &controller)?;
    row("features", &format!("level {}", feature_level(cluster)))?;
    let active = counts.active_brokers;
    let total = cluster.brokers.len();
    row("nodes", &format!("{active} of {total} active"))?;

    for (name, lines) in [
        ("moves", &cluster.moves),
        ("failover", &cluster.failure_detection),
    ] {
        for (number, line) in lines.iter().enumerate() {
            row(if number == 0 { name } else { "" }, line)?;
        }
    }
    for (number, (node, storage)) in disks(cluster).enumerate() {
        let name = if number == 0 { "disks" } else { "" };
        let [logs, free, size] = [storage.logs, storage.free, storage.size].map(ByteSize);
        row(
            name,
            &format!("node {node}: {logs} of records, {free} of {size} free"),
        )?;
    }
    if let Some(store) = &cluster.store {
        row("store", store)?;
    }

    let topics = output::counted(cluster.topics.len() as u64, "topic", "topics");
    let StatusCounts {
        partitions,
        offline,
        under_replicated,
        ..
    } = counts;
    let summary =
        format!("{partitions} in {topics}: {offline} offline, {under_replicated} under-replicated");
    row("partitions", &summary)?;
    for finding in &cluster.findings {
        print_finding(finding)?;
    }
    Ok(())
}

/// Prints what is wrong, since when, why, and what to do.
fn print_finding(finding: &v1::Finding) -> Outcome {
    let start = finding.since_ms.map(Timestamp::from_millis);
    let since = start.map_or_else(String::new, |time| {
        format!(" (since {})", time.to_rfc3339())
    });
    output::line(format!("\n{}{since}", finding.summary))?;
    for sentences in [&finding.details, &finding.advice] {
        if !sentences.is_empty() {
            output::line(format!("  {sentences}"))?;
        }
    }
    Ok(())
}

/// Formats the current feature level, and mentions an unfinished upgrade.
fn feature_level(cluster: &v1::DescribeClusterResponse) -> String {
    let level = cluster.feature_level;
    match next_level(cluster) {
        Some(next) => {
            format!(
                "{level}; an upgrade to level {next} is in progress, see `quorate cluster upgrade`"
            )
        }
        None => level.to_string(),
    }
}
