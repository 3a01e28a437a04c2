//! `quorate debug bundle`: collects what a bug report needs into one archive (OPS-52).
//!
//! Most files are the JSON output of other commands. A bundle must never contain records, schemas or credentials, so no
//! command that prints those may be added here.

mod archive;
mod collector;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use futures::future::{join, join_all};
use quorate_client::{Client, ClientError, ClientOptions};
use quorate_proto::v1;
use quorate_types::{Endpoint, NodeId, Timestamp, parse_duration};
use serde_json::{Value, json};
use tokio::time::timeout;

use self::archive::Archive;
use self::collector::Collector;
use crate::client::client_failure;
use crate::commands::broker::status::address;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, counted};

/// The time for which a node may stay silent before it counts as unreachable.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of topics, of groups and of links that are described one by one.
const MAX_DETAILS: usize = 50;

/// The files that describe the whole cluster, and the commands that print them.
const CLUSTER_FILES: &[(&str, &str)] = &[
    ("status.json", "cluster status"),
    ("quorum.json", "cluster quorum"),
    ("brokers.json", "broker list"),
    ("incidents.json", "cluster events"),
    ("versions.json", "cluster upgrade"),
    ("settings.json", "cluster set"),
    ("balance.json", "cluster balance"),
    ("moves.json", "partition moves"),
    ("topics.json", "topic list"),
    ("groups.json", "group list"),
    ("group-settings.json", "group settings"),
    ("transactions.json", "transaction list"),
    ("links.json", "link list"),
    ("clients.json", "client list --max 200"),
    ("security.json", "security"),
    ("users.json", "user list"),
    ("acls.json", "acl list"),
    ("quotas.json", "quota list"),
];

/// The files that each node provides, because its view may differ from that of the others.
const NODE_FILES: &[(&str, &str)] = &[
    ("status.json", "cluster status"),
    ("quorum.json", "cluster quorum"),
    ("events.jsonl", "cluster events --all"),
];

/// `quorate debug`.
#[derive(Debug, Subcommand)]
pub enum DebugCommand {
    /// Save the state, settings, metrics and recent logs of all nodes to an archive
    #[command(after_help = "Example:\n  \
        quorate debug bundle bundle.tar.gz\n\n\
        The archive has no records, schemas, passwords, keys or tokens. It does have names and \
        addresses. Whatever cannot be collected is listed, and does not make the command fail.")]
    Bundle {
        /// File to create [default: quorate-bundle-TIME.tar.gz]
        file: Option<PathBuf>,
        /// Stop collecting after this long, and save what has arrived
        #[arg(long, value_parser = parse_duration, default_value = "2m", value_name = "TIME")]
        timeout: Duration,
    },
}

pub(crate) async fn run(global: &Global, command: DebugCommand) -> Outcome {
    let DebugCommand::Bundle { file, timeout } = command;
    let time = Timestamp::now();
    let default_name = format!("quorate-bundle-{}.tar.gz", time.millis() / 1_000);
    let path = file.unwrap_or_else(|| default_name.into());
    let what = format!("no bundle was written to {}", path.display());
    let archive = Archive::create(&path).map_err(|error| Failure::new(&what, error))?;

    let nodes = discover(global).await;
    let nodes = nodes.map_err(|error| client_failure(&what, &error))?;
    let addresses: Vec<Endpoint> = nodes.values().flatten().cloned().collect();
    let options = ClientOptions {
        // Retries for a node that is down would only delay the other files.
        call_timeout: Duration::ZERO,
        ..ClientOptions::default()
    };
    let client = global.client_of(addresses.clone(), options);
    let client = client.map_err(|error| client_failure(&what, &error))?;

    let collector = Collector::new(global, timeout);
    let node_files = nodes
        .iter()
        .map(|(node, address)| collect_node(&collector, &client, *node, address));
    join(
        collect_cluster(&collector, &client, &addresses),
        join_all(node_files),
    )
    .await;

    let (mut files, missing) = collector.finish();
    let manifest = json!({
        "created": time.to_rfc3339(),
        "version": env!("CARGO_PKG_VERSION"),
        "missing": missing,
    });
    files.insert("manifest.json".to_owned(), format!("{manifest:#}\n"));
    archive
        .write(&files, time)
        .map_err(|error| Failure::new(&what, error))?;

    if global.output == OutputFormat::Json {
        return output::json(&json!({
            "file": path.display().to_string(),
            "files": files.len(),
            "missing": missing,
        }));
    }
    for (name, reason) in &missing {
        output::notice(format!("missing {name}: {reason}"));
    }
    let count = counted(files.len() as u64, "file", "files");
    output::line(format!("saved {count} in {}", path.display()))
}

/// Finds all nodes, each with an address at which it responds or the reason why it does not. A bootstrap address is
/// preferred, because the advertised ones may not work from here.
///
/// # Errors
/// If no bootstrap address responds.
async fn discover(
    global: &Global,
) -> Result<BTreeMap<NodeId, Result<Endpoint, String>>, ClientError> {
    let ask = async |address: Endpoint| {
        let client = global.client_of(vec![address.clone()], ClientOptions::default())?;
        match timeout(DISCOVERY_TIMEOUT, client.describe_nodes()).await {
            Ok(response) => response.map(|cluster| (address, cluster)),
            Err(_) => Err(ClientError::Connection(format!(
                "{address}: no response in time"
            ))),
        }
    };

    let mut nodes = BTreeMap::new();
    let mut advertised = BTreeMap::new();
    let responses = join_all(global.nodes().into_iter().map(&ask)).await;
    for (endpoint, cluster) in responses.iter().flatten() {
        nodes.insert(NodeId::new(cluster.node_id), Ok(endpoint.clone()));
        for broker in &cluster.brokers {
            advertised.insert(
                NodeId::new(broker.node_id),
                address(broker.endpoint.as_ref()),
            );
        }
    }
    if nodes.is_empty()
        && let Some(Err(error)) = responses.into_iter().next()
    {
        return Err(error);
    }

    advertised.retain(|node, _| !nodes.contains_key(node));
    let attempts = advertised.into_iter().map(async |(node, text)| {
        let Ok(endpoint) = text.parse() else {
            return (node, Err(format!("{text} is not an address")));
        };
        let result = match ask(endpoint).await {
            Ok((endpoint, cluster)) if cluster.node_id == node.get() => Ok(endpoint),
            Ok((_, cluster)) => Err(format!("node {} responds at {text}", cluster.node_id)),
            Err(error) => Err(error.to_string()),
        };
        (node, result)
    });
    nodes.extend(join_all(attempts).await);
    Ok(nodes)
}

async fn collect_node(
    collector: &Collector<'_>,
    client: &Client,
    node: NodeId,
    address: &Result<Endpoint, String>,
) {
    let path = |name: &str| format!("nodes/{node}/{name}");

    // Other nodes forward these two calls, so they also work for a node that cannot be reached from here.
    let description = async {
        let description = client.describe_node(node).await;
        description.map(|description| format!("{:#}\n", node_json(&description)))
    };
    let forwarded = join(
        collector.add(path("node.json"), description),
        collector.add(path("log.txt"), client.recent_log(node)),
    );

    let direct = async {
        let address = match address {
            Ok(address) => address,
            Err(reason) => {
                let names = NODE_FILES
                    .iter()
                    .map(|(name, _)| *name)
                    .chain(["metrics.txt"]);
                return names.for_each(|name| collector.note_missing(path(name), reason));
            }
        };
        collector
            .add(path("metrics.txt"), client.scrape_metrics(address))
            .await;
        for (name, command) in NODE_FILES {
            collector
                .add_command(path(name), std::slice::from_ref(address), command, None)
                .await;
        }
    };
    join(forwarded, direct).await;
}

async fn collect_cluster(collector: &Collector<'_>, client: &Client, nodes: &[Endpoint]) {
    let summaries = CLUSTER_FILES
        .iter()
        .map(|(name, command)| collector.add_command((*name).to_owned(), nodes, command, None));
    join_all(summaries).await;
    collector.edit_json("security.json", redact_failed_logins);

    let mut topics = Vec::new();
    let partitions = async {
        topics = client.describe_cluster().await?.topics;
        Ok::<_, ClientError>(partition_lines(&topics))
    };
    collector
        .add("partitions.jsonl".to_owned(), partitions)
        .await;

    // The topics with problems come first.
    topics.sort_by_key(|topic| {
        let mut partitions = topic.partitions.iter();
        partitions.all(|partition| {
            partition.leader.is_some() && partition.isr.len() == partition.replicas.len()
        })
    });
    let topics: Vec<String> = topics.into_iter().map(|topic| topic.name).collect();
    let groups = collector.listed_names("groups.json", "group");
    let links = collector.listed_names("links.json", "name");

    let mut details = Vec::new();
    for (directory, command, names) in [
        ("links", "link describe --partitions", &links),
        ("topics", "topic describe", &topics),
        ("partitions", "partition describe --why", &topics),
        ("groups", "group describe", &groups),
    ] {
        if names.len() > MAX_DETAILS {
            let reason = format!("only {MAX_DETAILS} of {} are described", names.len());
            collector.note_missing(format!("{directory}/"), reason);
        }
        for (index, name) in names.iter().take(MAX_DETAILS).enumerate() {
            let path = format!("{directory}/{}", file_name(index, name));
            details.push(collector.add_command(path, nodes, command, Some(name)));
        }
    }
    join_all(details).await;
}

/// Removes the names of refused clients that have never logged in, because they may be passwords in the wrong field.
fn redact_failed_logins(security: &mut Value) {
    let clients = security["clients"].as_array().cloned().unwrap_or_default();
    for refusal in security["refused"].as_array_mut().into_iter().flatten() {
        if clients
            .iter()
            .all(|client| client["principal"] != refusal["principal"])
        {
            refusal["principal"] = "REDACTED".into();
        }
    }
}

/// A name for a file that is safe and unique on every file system, whatever name a client has chosen.
fn file_name(index: usize, name: &str) -> String {
    let is_safe =
        |character: &char| character.is_ascii_alphanumeric() || "._-".contains(*character);
    let stem: String = name.chars().filter(is_safe).take(60).collect();
    format!("{index:02}-{stem}.json")
}

fn partition_lines(topics: &[v1::TopicDescription]) -> String {
    let mut lines = String::new();
    for topic in topics {
        for partition in &topic.partitions {
            let line = json!({
                "topic": topic.name,
                "partition": partition.partition,
                "leader": partition.leader,
                "leader_epoch": partition.leader_epoch,
                "replicas": partition.replicas,
                "isr": partition.isr,
                "elr": partition.elr,
                "adding": partition.adding,
            });
            lines += &format!("{line}\n");
        }
    }
    lines
}

fn node_json(node: &v1::NodeDescription) -> Value {
    let settings = node.settings.iter().map(
        |setting| json!({ "name": setting.name, "value": setting.value, "source": setting.source }),
    );
    json!({
        "node_id": node.node_id,
        "version": node.version,
        "started_ms": node.started_ms,
        "memory": node.memory,
        "not_ready": node.not_ready,
        "clock_offset_ms": node.clock_offset_ms,
        "flush_time_us": node.storage.as_ref().and_then(|storage| storage.flush_time_us),
        "settings": Value::from_iter(settings),
    })
}
