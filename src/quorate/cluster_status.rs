//! `quorate cluster status`: whether the cluster is healthy, on one page.

use std::collections::BTreeSet;

use quorate_proto::v1;
use quorate_types::{ByteSize, Timestamp};
use serde_json::{Value, json};

use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;
use crate::parse::rfc3339;

/// Brokers and partitions by their state.
struct StatusCounts {
    active_brokers: usize,
    partitions: usize,
    offline: usize,
    under_replicated: usize,
    /// Those that refuse writes with `acks=all`.
    under_min_isr: usize,
}

/// The in-sync replicas that writes to a topic's partitions need.
fn min_isr(topic: &v1::TopicDescription) -> usize {
    let mut settings = topic.settings.iter();
    let setting = settings.find(|setting| setting.name == "min.insync.replicas");
    setting.map_or(1, |found| found.value.parse().unwrap_or(1))
}

impl StatusCounts {
    fn new(cluster: &v1::DescribeClusterResponse) -> Self {
        let is_active = |broker: &&v1::BrokerDescription| broker.state() == v1::BrokerState::Active;
        let each = cluster.brokers.iter().filter(is_active);
        let active: BTreeSet<u32> = each.map(|broker| broker.node_id).collect();
        let partitions = || cluster.topics.iter().flat_map(|topic| &topic.partitions);
        // Without a quorum, nobody can take dead nodes out of the metadata.
        let is_offline =
            |p: &&v1::PartitionDescription| p.leader.is_none_or(|leader| !active.contains(&leader));
        let in_sync = |p: &v1::PartitionDescription| {
            p.isr.iter().filter(|node| active.contains(node)).count()
        };
        let refuse = cluster.topics.iter().map(|topic| {
            let min = min_isr(topic);
            let partitions = topic.partitions.iter();
            partitions
                .filter(|p| {
                    // Without a quorum, a dead replica stays in the ISR and holds up every write.
                    let needed = min.min(p.replicas.len() - p.adding.len()).max(p.isr.len());
                    !is_offline(p) && in_sync(p) < needed
                })
                .count()
        });
        Self {
            under_min_isr: refuse.sum(),
            active_brokers: active.len(),
            partitions: partitions().count(),
            offline: partitions().filter(is_offline).count(),
            under_replicated: partitions()
                .filter(|p| {
                    let is_well = |node| p.isr.contains(node) && active.contains(node);
                    p.replicas
                        .iter()
                        .any(|node| !is_well(node) && !p.adding.contains(node))
                })
                .count(),
        }
    }
}

/// Prints the status. Fails if the quorum is offline, the node belongs to a second cluster (M33), or a partition is
/// offline or refuses writes.
pub(crate) fn run(global: &Global, cluster: &v1::DescribeClusterResponse) -> Outcome {
    let counts = StatusCounts::new(cluster);
    match global.output {
        OutputFormat::Json => print_json(cluster, &counts)?,
        OutputFormat::Text => print_text(cluster, &counts)?,
    }
    let has_controller = cluster.controller.is_some() && cluster.outage.is_none();
    if counts.offline + counts.under_min_isr == 0 && has_controller {
        Ok(())
    } else {
        Err(Failure::Reported)
    }
}

/// The disks of the brokers that have answered.
fn disks(cluster: &v1::DescribeClusterResponse) -> impl Iterator<Item = (u32, &v1::NodeStorage)> {
    let brokers = cluster.brokers.iter();
    brokers.filter_map(|broker| Some((broker.node_id, broker.storage.as_ref()?)))
}

fn finding_as_json(finding: &v1::Finding) -> Value {
    json!({
        "critical": finding.critical,
        "what": finding.what,
        "since_ms": finding.since_ms,
        "why": finding.why,
        "advice": finding.advice,
        "node_id": finding.node_id,
        "topic": finding.topic,
        "group": finding.group,
    })
}

fn print_json(cluster: &v1::DescribeClusterResponse, counts: &StatusCounts) -> Outcome {
    let quorum = cluster.quorum.as_ref();
    output::json(&json!({
        "cluster_id": cluster.cluster_id,
        "controller": cluster.controller,
        "outage": quorum.and_then(|known| known.outage.as_ref()).or(cluster.outage.as_ref()),
        "lists_differ": quorum.and_then(|known| known.lists_differ.as_ref()),
        "warnings": cluster.warnings,
        "feature_level": cluster.feature_level,
        "failure_detection": cluster.failure_detection,
        "moves": cluster.moves,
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
    }))
}

fn print_text(cluster: &v1::DescribeClusterResponse, counts: &StatusCounts) -> Outcome {
    let row = |name: &str, text: &str| output::line(format!("{name:<12}{text}"));
    let quorum = cluster.quorum.as_ref();
    let outage = quorum.and_then(|known| known.outage.as_deref());
    let node = cluster.node_id;
    if cluster.cluster_id.is_empty() {
        let waits = format!("not formed yet: node {node} is waiting for the other controllers");
        row("cluster", &waits)?;
        if let Some(why) = outage {
            row("quorum", why)?;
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
    let (active, all) = (counts.active_brokers, cluster.brokers.len());
    row("nodes", &format!("{active} of {all} active"))?;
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
    let began = finding.since_ms.map(Timestamp::from_millis);
    let since = began.map_or_else(String::new, |time| format!(" (since {})", rfc3339(time)));
    output::line(format!("\n{}{since}", finding.what))?;
    for sentences in [&finding.why, &finding.advice] {
        if !sentences.is_empty() {
            output::line(format!("  {sentences}"))?;
        }
    }
    Ok(())
}

/// The current level, and a higher one if every broker supports it.
fn feature_level(cluster: &v1::DescribeClusterResponse) -> String {
    let level = cluster.feature_level;
    let of_all = cluster.brokers.iter().map(|b| b.max_feature_level).min();
    match of_all.filter(|highest| *highest > level) {
        Some(more) => {
            format!(
                "{level}; all nodes support level {more}, which you can enable with `quorate \
                 cluster set-feature {more}`"
            )
        }
        None => level.to_string(),
    }
}
