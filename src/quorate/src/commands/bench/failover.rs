//! `quorate bench failover`: watches failovers, or kills nodes of a running `quorate dev` to cause them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::Client;
use quorate_types::NodeId;
use quorate_workload::{FailoverOptions, KillPlan, Monitor, Nodes, failover, watch_failovers};
use serde_json::json;

use crate::client::client_failure;
use crate::commands::bench::args::FailoverBench;
use crate::commands::bench::report::{BenchResult, in_ms, load_failure};
use crate::commands::bench::topic::describe_topic;
use crate::dev::{clusters, control};
use crate::failure::Failure;
use crate::global_args::Global;
use crate::output;

/// The default duration of a run without --kill.
const DEFAULT_DURATION: Duration = Duration::from_secs(30);
/// The default time limit for each kill of a run with --kill.
const DEFAULT_DURATION_PER_KILL: Duration = Duration::from_secs(60);
/// The maximum number of records in a run, which is limited because their history is kept in memory.
const MAX_RECORDS: f64 = 20e6;

/// The node that has been killed and not yet restarted, with the data directory of its cluster. This outlives the load,
/// so that the node can still be restarted if the load is aborted.
#[derive(Clone, Default)]
pub(crate) struct KilledNode(Arc<Mutex<Option<(PathBuf, NodeId)>>>);

impl KilledNode {
    /// Restarts the node, if there is one. Prints a notice if that fails.
    pub(crate) async fn restart(&self) {
        let Some((directory, node)) = self.0.lock().take() else {
            return;
        };
        if let Err(error) = send_action(&directory, format!("start {node}")).await {
            output::notice(format!(
                "node {node} was killed and could not be restarted: {error}; start it with \
                 `quorate dev start {node}`"
            ));
        }
    }
}

/// The nodes of a running `quorate dev` cluster.
struct DevNodes {
    directory: PathBuf,
    killed: KilledNode,
}

async fn send_action(directory: &Path, action: String) -> io::Result<()> {
    match control::send(directory, &action).await? {
        response if response.is_empty() => Ok(()),
        reason => Err(io::Error::other(reason)),
    }
}

impl Nodes for DevNodes {
    async fn kill(&mut self, node: NodeId) -> io::Result<()> {
        // Record the kill first. If the load is aborted while it waits for the response, the node is still dead.
        *self.killed.0.lock() = Some((self.directory.clone(), node));
        send_action(&self.directory, format!("kill {node}")).await
    }

    async fn start(&mut self, node: NodeId) -> io::Result<()> {
        send_action(&self.directory, format!("start {node}")).await?;
        self.killed.0.lock().take();
        Ok(())
    }
}

pub(crate) async fn run(
    global: &Global,
    client: &Client,
    topic: &str,
    args: &FailoverBench,
    killed: &KilledNode,
    monitor: &Arc<Monitor>,
) -> BenchResult {
    let default = if args.kill {
        DEFAULT_DURATION_PER_KILL * args.kills
    } else {
        DEFAULT_DURATION
    };
    let options = FailoverOptions {
        topic: topic.to_owned(),
        rate: args.rate,
        warm_up: args.warm_up,
        duration: args.duration.unwrap_or(default),
    };

    let seconds = (options.warm_up + options.duration).as_secs_f64();
    if options.rate * seconds > MAX_RECORDS {
        let reason = "--rate multiplied by --duration exceeds 20 million records, the most that can be \
             verified; lower one of them";
        return Err(Failure::new("the benchmark could not run", reason));
    }

    let mut settings = describe_topic(client, topic).await?;
    settings["acks"] = json!("all");
    settings["rate"] = json!(options.rate);
    settings["loop"] = json!("open");
    settings["duration_ms"] = json!(in_ms(options.duration));
    settings["warm_up_ms"] = json!(in_ms(options.warm_up));
    settings["kills"] = json!(if args.kill { args.kills } else { 0 });
    settings["controller"] = json!(args.controller);

    let report = if args.kill {
        let plan = KillPlan {
            kills: args.kills,
            controller: args.controller,
        };
        let mut nodes = DevNodes {
            directory: find_dev_directory(global, client, args.data_dir.clone()).await?,
            killed: killed.clone(),
        };
        failover(client, &options, plan, &mut nodes, monitor).await
    } else {
        watch_failovers(client, &options, monitor).await
    };
    Ok((report.map_err(load_failure)?, settings))
}

/// Finds the data directory of the running `quorate dev` cluster. Fails unless it is the cluster that the load writes
/// to, so that the nodes of another cluster are never killed.
async fn find_dev_directory(
    global: &Global,
    client: &Client,
    data_dir: Option<PathBuf>,
) -> Result<PathBuf, Failure> {
    let what = "cannot kill nodes";
    let dev = clusters::find(what, global, data_dir, None)?;
    let response = client.describe_cluster().await;
    let cluster = response.map_err(|error| client_failure(what, &error))?;

    for broker in &cluster.brokers {
        let id = control::cluster_id(&dev.directory, broker.node_id);
        if id.as_ref() != Some(&cluster.cluster_id) {
            let reason = format!(
                "--bootstrap points to a different cluster than the `quorate dev` cluster at \
                 {dev}"
            );
            let hint = "set --bootstrap to the addresses in that cluster's `ready:` line, or select \
                 another cluster with --data-dir";
            return Err(Failure::new(what, reason).hint(hint));
        }
    }
    Ok(dev.directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_killed_node_is_restarted_once_if_its_load_is_aborted() {
        let directory = tempfile::tempdir().unwrap();
        let listener = control::listen(directory.path()).unwrap();
        let killed = KilledNode::default();
        let mut nodes = DevNodes {
            directory: directory.path().to_owned(),
            killed: killed.clone(),
        };
        let dev = async {
            let mut asked = Vec::new();
            for _ in 0..2 {
                let (connection, _) = listener.accept().await.unwrap();
                let (action, stream) = control::receive(connection).await.unwrap();
                control::answer(stream, "").await.unwrap();
                asked.push(action);
            }
            asked
        };
        let load = async {
            nodes.kill(NodeId::new(2)).await.unwrap();
            drop(nodes);
            killed.restart().await;
            // The second call has nothing to do.
            killed.restart().await;
        };
        let (asked, ()) = tokio::join!(dev, load);
        assert_eq!(asked, ["kill 2", "start 2"]);
    }
}
