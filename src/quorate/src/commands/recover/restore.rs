//! `quorate recover --from-store`: restores a cluster of which only the object store is left, or makes a copy of a running
//! one (TS-28, TS-29).

use std::collections::BTreeSet;

use quorate_metadata::{MetadataImage, Restore};
use quorate_quorum::{Backup, RecoveredNode, RecoveryConfig, StoppedNode};
use quorate_replication::LocalLogs;
use quorate_types::words::{node_list, nodes};
use quorate_types::{ClusterId, NodeId, Offset, TopicName, UnsupportedFormat};
use serde::Serialize;
use serde_json::{Value, json};

use crate::commands::recover::args::RecoverArgs;
use crate::commands::recover::ownership::Owner;
use crate::commands::recover::report::{as_json, cluster_of, describe_age, failure};
use crate::commands::recover::store::{RecoveryStore, logs_of};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::confirm::confirm_change;
use crate::output::{self, Column};

const NOT_RESTORED: &str = "cannot restore a cluster; nothing was changed";

/// One metadata backup in the store.
#[derive(Serialize)]
struct StoredImageRow {
    cluster_id: String,
    taken_at: String,
    topics: usize,
    nodes: Vec<NodeId>,
    /// The cluster from which this one was recovered.
    replaces: Option<String>,
    /// The cluster whose objects this one reads without owning them.
    copy_of: Option<String>,
}

/// The records of one partition that are in the store.
#[derive(Serialize)]
struct RestoredPartition {
    topic: TopicName,
    partition: u32,
    start: Offset,
    end: Offset,
    /// The highest timestamp of its records.
    newest_record: Option<String>,
}

/// Restores the cluster `id`. Without an ID, or with one that the store has no backup of, lists the store's clusters.
pub(super) async fn run(
    global: &Global,
    config: &RecoveryConfig,
    store: &RecoveryStore,
    id: Option<&str>,
    args: &RecoverArgs,
) -> Outcome {
    let what = NOT_RESTORED;
    if id.is_some() && !args.new_quorum {
        let why = "--from-store with a cluster ID needs --new-quorum";
        let hint = "add --new-quorum to restore the cluster, or omit the ID to list the backups in the store";
        return Err(Failure::usage(what, why).hint(hint));
    }

    let backup = match id.and_then(|id| id.parse().ok()) {
        Some(cluster) => match store.backups(cluster, 1).await? {
            Ok(mut backups) => backups.pop(),
            Err(format) => return Err(Failure::new(what, of_other_build(cluster, format))),
        },
        None => None,
    };
    if let Some(backup) = backup {
        return restore(global, config, store, backup, args).await;
    }

    let has_clusters = print_clusters(global, store).await?;
    let location = store.location();
    let hint = "pass one of the listed IDs to --from-store";
    match id {
        _ if !has_clusters => {
            let why = format!("{location} has no metadata of any cluster");
            Err(Failure::new(what, why)
                .hint("set --store to the store that the cluster has used, with its prefix"))
        }
        Some(id) => Err(
            Failure::new(what, format!("{location} has no metadata of cluster {id}")).hint(hint),
        ),
        None if args.new_quorum || args.take_over => {
            Err(Failure::usage(what, "the cluster ID is missing").hint(hint))
        }
        None => Ok(()),
    }
}

fn of_other_build(cluster: ClusterId, format: UnsupportedFormat) -> String {
    format!("the backups of cluster {cluster} cannot be used: {format}")
}

/// Lists the backups of all clusters. Returns whether there are any, and fails if there are only those of other builds.
async fn print_clusters(global: &Global, store: &RecoveryStore) -> Result<bool, Failure> {
    let mut rows = Vec::new();
    let mut other_builds = Vec::new();
    for cluster in store.clusters().await? {
        let backups = store.backups(cluster, usize::MAX).await?;
        let backups = backups.unwrap_or_else(|format| {
            other_builds.push(of_other_build(cluster, format));
            Vec::new()
        });
        for Backup {
            taken_at, image, ..
        } in backups
        {
            let copy_of = image.store().ownership.copy_of;
            let former = image.former_clusters().last();
            let replaces = former
                .map(|former| former.cluster_id)
                .filter(|id| Some(*id) != copy_of);
            rows.push(StoredImageRow {
                cluster_id: cluster.to_string(),
                taken_at: taken_at.to_rfc3339(),
                topics: image.topics().len(),
                nodes: image.brokers().keys().copied().collect(),
                replaces: replaces.map(|id| id.to_string()),
                copy_of: copy_of.map(|id| id.to_string()),
            });
        }
    }

    if rows.is_empty() && !other_builds.is_empty() {
        return Err(Failure::new(NOT_RESTORED, other_builds.join("; ")));
    }
    for reason in other_builds {
        output::notice(format!("Not listed: {reason}"));
    }

    let columns: [Column<StoredImageRow>; 6] = [
        Column::words("CLUSTER", |row| row.cluster_id.clone()),
        Column::words("METADATA FROM", |row| row.taken_at.clone()),
        Column::number("TOPICS", |row| row.topics.to_string()),
        Column::words("NODES", |row| node_list(&row.nodes)),
        Column::name("REPLACES", |row| output::or_dash(row.replaces.as_ref())),
        Column::name("COPY OF", |row| output::or_dash(row.copy_of.as_ref())),
    ];
    match global.output {
        OutputFormat::Json => output::json(&rows)?,
        OutputFormat::Text if rows.is_empty() => {}
        OutputFormat::Text => output::line(output::table(&columns, &rows))?,
    }
    Ok(!rows.is_empty())
}

/// The nodes that get the replicas: those of `--nodes`, or else the old ones. If the new controllers have other IDs, the
/// old IDs are unlikely to return, and only the controllers are known.
fn choose_nodes(
    config: &RecoveryConfig,
    image: &MetadataImage,
    listed: &[NodeId],
) -> BTreeSet<NodeId> {
    if !listed.is_empty() {
        return listed.iter().copied().chain([config.node]).collect();
    }

    let staying = image
        .brokers()
        .values()
        .filter(|broker| broker.mark.stays());
    let old_nodes: BTreeSet<NodeId> = staying.map(|broker| broker.node).collect();
    let controllers = config.controllers.iter().map(|(node, _)| *node);
    let new_nodes: BTreeSet<NodeId> = controllers.chain([config.node]).collect();
    if new_nodes.is_subset(&old_nodes) {
        old_nodes
    } else {
        new_nodes
    }
}

/// Finds the owner of a cluster's objects. Refuses to replace one that still needs them.
async fn stopped_owner(store: &RecoveryStore, cluster: ClusterId) -> Result<Owner, Failure> {
    let owner = Owner::of(store, cluster).await?;
    if owner.cluster != cluster && owner.has_run() {
        let what = format!("cannot take over cluster {cluster}; nothing was changed");
        let why = format!("it has already been recovered as cluster {}", owner.cluster);
        let hint = "restore that cluster instead, or omit --take-over to make a copy";
        return Err(Failure::new(what, why).hint(hint));
    }
    if owner.is_running(store).await? {
        return Err(owner.refusal());
    }
    Ok(owner)
}

async fn restore(
    global: &Global,
    config: &RecoveryConfig,
    store: &RecoveryStore,
    backup: Backup,
    args: &RecoverArgs,
) -> Outcome {
    let me = config.node;
    let old_id = backup.cluster;
    let age = describe_age(&backup);
    let new_nodes = choose_nodes(config, &backup.image, &args.nodes);
    let restore = Restore {
        nodes: new_nodes.clone(),
        takes_over: args.take_over,
    };

    let stopped = StoppedNode::open(config.clone()).map_err(|error| failure(me, &error))?;
    let plan = stopped.plan_restore(backup, restore).await;
    let mut plan = plan.map_err(|error| failure(me, &error))?;

    output::notice(age);
    let factors = plan
        .old_image
        .partitions()
        .values()
        .map(|registration| registration.replication_factor());
    if factors.max() > Some(new_nodes.len()) {
        output::notice(format!(
            "The replication factor of some topics falls to {}, because the new cluster has only {}. Name all of its \
             nodes with --nodes.",
            new_nodes.len(),
            nodes(new_nodes.iter().copied(), "and")
        ));
    }
    let mut owner = None;
    if args.take_over {
        let question =
            format!("Take over the objects of cluster {old_id}? It must never run again.");
        confirm_change(&question, args.yes)?;
        owner = Some(stopped_owner(store, old_id).await?);
    }

    plan.old_image = store
        .update_remote_logs(&plan.old_image, LocalLogs::Lost)
        .await?;
    if let Some(owner) = owner {
        owner.replace(store, plan.cluster_id()).await?;
    }
    let recovered = stopped
        .form_quorum(&plan)
        .map_err(|error| failure(me, &error))?;

    output::notice(
        "A committed offset or an accepted job may have been restored without the output that was written for it. That \
         input is not processed again, even with transactions. Before you start such an application, reset its group to \
         a time before the oldest NEWEST RECORD of its output's partitions, and allow for the group's lag.",
    );
    match global.output {
        OutputFormat::Json => output::json(&result_as_json(me, &recovered)),
        OutputFormat::Text => {
            print_records(&recovered.image)?;
            print_next_steps(me, &recovered.image, old_id, args.take_over)
        }
    }
}

fn restored_partitions(image: &MetadataImage) -> Vec<RestoredPartition> {
    let mut rows = Vec::new();
    for topic in image.topics().values() {
        rows.extend(
            (0..)
                .zip(logs_of(image, topic))
                .map(|(partition, log)| RestoredPartition {
                    topic: topic.name.clone(),
                    partition,
                    start: log.start,
                    end: log.max_local_start(),
                    newest_record: (log.start < log.end())
                        .then(|| log.stored.max_timestamp.to_rfc3339()),
                }),
        );
    }
    rows.sort_by(|one, other| one.topic.cmp(&other.topic));
    rows
}

/// The topics without remote storage.
fn empty_topics(image: &MetadataImage) -> BTreeSet<&TopicName> {
    let topics = image
        .topics()
        .values()
        .filter(|topic| !topic.settings.remote_storage);
    topics.map(|topic| &topic.name).collect()
}

fn result_as_json(me: NodeId, recovered: &RecoveredNode) -> Value {
    let image = &recovered.image;
    let mut result = as_json(me, Some(recovered));
    result["nodes"] = json!(image.brokers().keys().collect::<Vec<_>>());
    result["partitions"] = json!(restored_partitions(image));
    result["empty_topics"] = json!(empty_topics(image));
    result
}

fn print_records(image: &MetadataImage) -> Outcome {
    let columns: [Column<RestoredPartition>; 4] = [
        Column::name("PARTITION", |row| {
            format!("{}-{}", row.topic, row.partition)
        }),
        Column::number("START", |row| row.start.to_string()),
        Column::number("END", |row| row.end.to_string()),
        Column::words("NEWEST RECORD", |row| {
            output::or_dash(row.newest_record.as_ref())
        }),
    ];
    let partitions = restored_partitions(image);
    if !partitions.is_empty() {
        output::line(output::table(&columns, &partitions))?;
        output::line(
            "Records from END on had not been uploaded. They do not come back, and new records get their offsets.",
        )?;
    }

    let empty_topics = empty_topics(image);
    if !empty_topics.is_empty() {
        let names = Vec::from_iter(empty_topics.iter().map(ToString::to_string)).join(", ");
        output::line(format!(
            "These topics have no remote storage, and come back empty: {names}."
        ))?;
    }
    output::line("Committed offsets above the end of a partition were lowered to it.")
}

fn print_next_steps(
    me: NodeId,
    image: &MetadataImage,
    old_id: ClusterId,
    takes_over: bool,
) -> Outcome {
    let relation = if takes_over {
        format!("has taken over the objects of cluster {old_id}")
    } else {
        format!("is a copy of cluster {old_id} and never deletes its objects")
    };
    output::line(format!(
        "Node {me} is now the only voter of cluster {}, which {relation}.",
        cluster_of(image)
    ))?;

    let others: Vec<NodeId> = image
        .brokers()
        .keys()
        .copied()
        .filter(|node| *node != me)
        .collect();
    if others.is_empty() {
        return output::line("Start this node.");
    }
    output::line(format!(
        "Start this node, and then {}. Each of the others needs an empty data directory.",
        nodes(others, "and")
    ))
}
