//! `quorate cluster upgrade`: shows the nodes' versions, and finishes an upgrade by raising the feature level (OPS-24).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Client, ClientError};
use quorate_metadata::MAX_LEVEL;
use quorate_proto::v1;
use quorate_types::words::nodes;
use quorate_types::{ErrorCode, NodeId};
use serde_json::{Value, json};
use tokio::time::{interval, timeout};

use crate::client::client_failure;
use crate::commands::broker::status::{state_and_mark, state_name};
use crate::commands::cluster::args::UpgradeAction;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::confirm::confirm_change;
use crate::output::{self, Column};

/// The maximum time to wait for a node to report its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum time to wait for a node to apply a new level.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A broker, with the version of its binary if it has responded.
struct NodeVersion {
    broker: v1::BrokerDescription,
    version: Option<String>,
}

pub(crate) async fn run(
    global: &Global,
    client: &Client,
    action: Option<UpgradeAction>,
) -> Outcome {
    let what = "cannot describe the cluster";
    let response = client.describe_nodes().await;
    let cluster = response.map_err(|error| client_failure(what, &error))?;
    // The description omits the quorum and the nodes' levels if the caller may not see them.
    if cluster.quorum.is_none() {
        let failure = Failure::new(
            what,
            "you do not have the Describe permission on the cluster",
        );
        return Err(failure.hint("use the credentials of an administrator"));
    }
    if cluster.brokers.is_empty() {
        let failure = Failure::new(what, "no node has registered yet");
        return Err(
            failure.hint("run `quorate cluster status` to see what the cluster is waiting for")
        );
    }

    if cluster.feature_level < MAX_LEVEL && next_level(&cluster).is_none() {
        output::notice(format!(
            "note: this command supports feature level {MAX_LEVEL}, but no node does; to upgrade, restart the nodes with its version"
        ));
    }

    match action {
        None => show(global, client, &cluster).await,
        Some(UpgradeAction::Finish { yes }) => finish(global, client, &cluster, yes).await,
    }
}

/// The feature level that finishing the upgrade would set, or `None` if no node supports a higher level.
pub(super) fn next_level(cluster: &v1::DescribeClusterResponse) -> Option<u32> {
    let levels = cluster
        .brokers
        .iter()
        .map(|broker| broker.max_feature_level);
    levels.max().filter(|level| *level > cluster.feature_level)
}

/// The version of an active broker, unless it does not respond in time.
async fn version_of(client: &Client, broker: &v1::BrokerDescription) -> Option<String> {
    if broker.state() != v1::BrokerState::Active {
        return None;
    }
    let request = client.describe_node(NodeId::new(broker.node_id));
    let description = timeout(VERSION_TIMEOUT, request).await.ok()?.ok()?;
    Some(description.version)
}

async fn show(global: &Global, client: &Client, cluster: &v1::DescribeClusterResponse) -> Outcome {
    let requests = cluster.brokers.iter().map(|broker| async {
        NodeVersion {
            broker: broker.clone(),
            version: version_of(client, broker).await,
        }
    });
    let rows = join_all(requests).await;
    let next_step = next_step(&rows, next_level(cluster));

    if global.output == OutputFormat::Json {
        let node_as_json = |row: &NodeVersion| {
            json!({
                "node_id": row.broker.node_id,
                "state": state_name(row.broker.state()),
                "version": row.version,
                "min_feature_level": row.broker.min_feature_level,
                "max_feature_level": row.broker.max_feature_level,
            })
        };
        return output::json(&json!({
            "feature_level": cluster.feature_level,
            "next_feature_level": next_level(cluster),
            "nodes": rows.iter().map(node_as_json).collect::<Vec<Value>>(),
            "next_step": next_step,
        }));
    }

    let columns: [Column<NodeVersion>; 4] = [
        Column::number("NODE", |row| row.broker.node_id.to_string()),
        Column::words("STATE", |row| state_and_mark(&row.broker)),
        Column::words("VERSION", |row| output::or_dash(row.version.as_ref())),
        Column::words("FEATURE LEVELS", |row| {
            format!(
                "{} to {}",
                row.broker.min_feature_level, row.broker.max_feature_level
            )
        }),
    ];
    output::line(output::table(&columns, &rows))?;
    let level = cluster.feature_level;
    output::line(format!(
        "\nThe cluster is at feature level {level}.\n{next_step}"
    ))
}

/// Says what the operator should do next, in one or more lines.
fn next_step(rows: &[NodeVersion], next_level: Option<u32>) -> String {
    let Some(level) = next_level else {
        let versions: BTreeSet<_> = rows.iter().filter_map(|row| row.version.as_ref()).collect();
        return if versions.len() > 1 {
            "The nodes run different versions. Restart them with the same one; there will be nothing to finish."
        } else {
            "No upgrade is in progress."
        }
        .to_owned();
    };

    let mut old = Vec::new();
    let mut down = Vec::new();
    for NodeVersion { broker, .. } in rows {
        if broker.state() != v1::BrokerState::Active {
            down.push(NodeId::new(broker.node_id));
        } else if broker.max_feature_level < level {
            old.push(NodeId::new(broker.node_id));
        }
    }

    let mut steps = Vec::new();
    if !down.is_empty() {
        steps.push(format!(
            "Start {} with the new version. If a node is permanently lost, run `quorate broker remove NODE`.",
            nodes(down, "and")
        ));
    }
    if !old.is_empty() {
        steps.push(format!(
            "Restart {} with the new version, one node at a time.",
            nodes(old, "and")
        ));
    }
    if steps.is_empty() {
        steps.push(format!(
            "All nodes support level {level}. To enable it, run `quorate cluster upgrade finish`, which cannot be undone."
        ));
    }
    steps.join("\n")
}

async fn finish(
    global: &Global,
    client: &Client,
    cluster: &v1::DescribeClusterResponse,
    yes: bool,
) -> Outcome {
    let previous = cluster.feature_level;
    let level = next_level(cluster).unwrap_or(previous);
    if level > previous {
        let question =
            format!("Raise the feature level to {level}? The previous version will no longer run.");
        confirm_change(&question, yes)?;
        let response = client.set_feature(level).await;
        response.map_err(|error| finish_failure(&error))?;
        wait_for_nodes(client, cluster, level).await;
    }

    match global.output {
        OutputFormat::Json => {
            output::json(&json!({ "feature_level": level, "previous_feature_level": previous }))
        }
        OutputFormat::Text if level > previous => output::line(format!(
            "the upgrade is finished; the cluster is at feature level {level}"
        )),
        OutputFormat::Text => output::line(format!(
            "there is no upgrade to finish; the cluster is at feature level {level}"
        )),
    }
}

/// Waits until every node has applied the level, so that the previous version refuses each data directory.
async fn wait_for_nodes(client: &Client, cluster: &v1::DescribeClusterResponse, level: u32) {
    let waits = cluster.brokers.iter().map(|broker| async move {
        let node = NodeId::new(broker.node_id);
        let wait = timeout(MIGRATION_TIMEOUT, wait_for_node(client, node, level));
        wait.await.is_err().then_some(node)
    });
    let late_nodes: Vec<NodeId> = join_all(waits).await.into_iter().flatten().collect();

    if !late_nodes.is_empty() {
        output::notice(format!(
            "warning: the new level has not reached {} yet; a node applies it when it catches up",
            nodes(late_nodes, "and")
        ));
    }
}

async fn wait_for_node(client: &Client, node: NodeId, level: u32) {
    let mut ticker = interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        let description = client.describe_node(node).await;
        if description.is_ok_and(|description| description.feature_level >= level) {
            return;
        }
    }
}

fn finish_failure(error: &ClientError) -> Failure {
    const NOT_FINISHED: &str = "the upgrade was not finished";
    match error {
        ClientError::Refused(info)
            if matches!(
                info.code,
                ErrorCode::UnsupportedVersion | ErrorCode::InvalidRequest
            ) =>
        {
            Failure::new(NOT_FINISHED, error).hint(
                "start these nodes with the new version; if a node is permanently lost, remove it with \
                 `quorate broker remove NODE`",
            )
        }
        ClientError::Refused(info) if !info.code.is_retriable() => {
            client_failure(NOT_FINISHED, error)
        }
        _ => client_failure("the upgrade may not have been finished", error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_may_differ_without_a_new_level() {
        let row = |version: Option<&str>| NodeVersion {
            broker: v1::BrokerDescription::default(),
            version: version.map(str::to_owned),
        };
        let same = [row(Some("1.0.0")), row(None), row(Some("1.0.0"))];
        assert_eq!(next_step(&same, None), "No upgrade is in progress.");

        let mixed = [row(Some("1.0.0")), row(Some("1.0.1"))];
        assert!(next_step(&mixed, None).starts_with("The nodes run different versions"));
    }
}
