//! `quorate dev`: runs a cluster on this machine, and carries out actions such as `quorate dev kill 2`.

pub(crate) mod args;
pub(crate) mod clusters;
pub(crate) mod control;
pub(crate) mod local_cluster;
pub(crate) mod local_node;
mod logs;
pub(crate) mod node_plan;
mod ready;
mod secure;
mod watch;

use std::fs::{DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use quorate_client::Credentials;
use quorate_config::Layers;
use quorate_net::web_address;
use quorate_types::{Endpoint, NodeId};
use quorate_workload::Fault;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::interval;

use crate::dev::args::{DevAction, DevArgs, DevTopic};
use crate::dev::clusters::DevCluster;
use crate::dev::local_cluster::{LocalCluster, LocalClusterOptions};
use crate::dev::logs::LogForwarder;
use crate::dev::node_plan::{BASE_PORT, NodePlan, ReservedPorts};
use crate::dev::ready::{NOT_STARTED, StartupCheck, make_ready};
use crate::dev::secure::{ADMIN, DevSecurity};
use crate::dev::watch::DevWatch;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;
use crate::stop::Stop;

/// The default of --nodes.
const DEFAULT_NODES: u32 = 3;
/// The maximum time for all nodes to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval at which startup checks whether a node has exited.
const STARTUP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn run(global: &Global, args: DevArgs) -> Outcome {
    match args.action {
        Some(action) => send_action(global, &args, action).await,
        None => run_cluster(global, args).await,
    }
}

/// Returns the past participle of an action's verb, for messages such as "node 2 was killed".
fn participle(verb: &str) -> &'static str {
    match verb {
        "kill" => "killed",
        "start" => "started",
        "restart" => "restarted",
        "pause" => "paused",
        "resume" => "resumed",
        _ => "stopped",
    }
}

async fn send_action(global: &Global, args: &DevArgs, action: DevAction) -> Outcome {
    let (verb, node) = match action {
        DevAction::Kill { node } => ("kill", Some(node)),
        DevAction::Start { node } => ("start", Some(node)),
        DevAction::Restart { node } => ("restart", Some(node)),
        DevAction::Pause { node } => ("pause", Some(node)),
        DevAction::Resume { node } => ("resume", Some(node)),
        DevAction::Stop => ("stop", None),
    };
    let text = node.map_or_else(|| verb.to_owned(), |id| format!("{verb} {id}"));
    let what = format!("`quorate dev {text}` failed");
    let cluster = clusters::find(&what, global, args.data_dir.clone(), args.base_port)?;

    match control::send(&cluster.directory, &text).await {
        Ok(response) if response.is_empty() => match global.output {
            OutputFormat::Text => {
                let participle = participle(verb);
                output::line(match node {
                    Some(id) => format!("node {id} was {participle} in the cluster at {cluster}"),
                    None => format!("the cluster at {cluster} was {participle}"),
                })
            }
            OutputFormat::Json => {
                let addresses = cluster.addresses.iter().map(ToString::to_string);
                output::json_line(&json!({
                    "action": text,
                    "done": true,
                    "bootstrap": addresses.collect::<Vec<_>>(),
                    "data_dir": cluster.directory,
                }))
            }
        },
        Ok(reason) => Err(Failure::new(
            what,
            format!("{reason}; the cluster is at {cluster}"),
        )),
        Err(error) => Err(Failure::new(what, error).hint(
            "start a cluster with `quorate dev`, or select one with --bootstrap or --data-dir",
        )),
    }
}

/// Returns the data directory and, if it is temporary, the guard that removes it.
fn data_directory(data_dir: Option<&PathBuf>) -> io::Result<(PathBuf, Option<TempDir>)> {
    if let Some(path) = data_dir {
        return Ok((std::path::absolute(path)?, None));
    }
    let temporary = tempfile::Builder::new()
        .prefix("quorate-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}

/// Returns the number of nodes to start.
///
/// # Errors
/// Fails if the directory contains the data of a different number of nodes than --nodes.
fn node_count(args: &DevArgs, directory: &Path) -> Result<u32, Failure> {
    let existing_count = control::nodes(directory);
    let count = args.nodes.or(existing_count).unwrap_or(DEFAULT_NODES);
    if let Some(existing_count) = existing_count
        && existing_count != count
    {
        let nodes = output::counted(existing_count.into(), "node", "nodes");
        let reason = format!("{} contains the data of {nodes}", directory.display());
        let hint = "omit --nodes, or use a different --data-dir";
        return Err(Failure::new(NOT_STARTED, reason).hint(hint));
    }
    Ok(count)
}

/// Returns the location of the object store, and creates its directory if the user has not chosen one.
fn prepare_store(flag: Option<String>, directory: &Path) -> Result<String, Failure> {
    let variables = std::env::vars_os().filter(|(name, _)| name == "QUORATE_STORE");
    let layers = Layers::default()
        .environment(variables)
        .and_then(|layers| layers.flags(flag.map(|location| ("store", location))))
        .map_err(|error| Failure::usage(NOT_STARTED, error))?;
    if let Some(setting) = layers.resolve().node.remove("store") {
        return Ok(setting.value);
    }

    // Like a node's data directory, the store contains records and credentials.
    let path = directory.join("store");
    let creation = DirBuilder::new().recursive(true).mode(0o700).create(&path);
    creation.map_err(|error| Failure::new(NOT_STARTED, format!("{}: {error}", path.display())))?;
    Ok(path.display().to_string())
}

async fn run_cluster(global: &Global, args: DevArgs) -> Outcome {
    let what = NOT_STARTED;
    let to_failure = |error: io::Error| Failure::new(what, error);

    // Install the handlers first, so that a signal during startup does not leave the temporary directory behind.
    let mut signals = Stop::new()?;
    // Called only for its side effect: it removes the temporary data of any `quorate dev` that was killed.
    clusters::running();
    let (directory, temporary) = data_directory(args.data_dir.as_ref()).map_err(to_failure)?;
    let count = node_count(&args, &directory)?;
    let mut reserved_ports = ReservedPorts::default();
    let plans = match args.base_port.unwrap_or(BASE_PORT) {
        0 => reserved_ports.plan_nodes(count),
        base_port => NodePlan::at_base_port(count, base_port),
    };
    let nodes = without_taken_kafka_ports(plans.map_err(to_failure)?);
    let _lock = control::lock(&directory).map_err(|error| {
        to_failure(error).hint(
            "stop the other cluster with `quorate dev stop --data-dir …`, or use a different \
             --data-dir",
        )
    })?;

    let store = prepare_store(args.store, &directory)?;
    let mut startup = StartupCheck::new(&nodes)?;
    let control = control::listen(&directory).map_err(to_failure)?;
    let addresses: Vec<Endpoint> = nodes.iter().map(|plan| plan.client.clone()).collect();
    let dev_cluster = DevCluster {
        directory: directory.clone(),
        addresses: addresses.clone(),
        has_free_ports: args.base_port == Some(0),
    };
    let _marker = dev_cluster
        .announce(temporary.is_some())
        .map_err(to_failure)?;
    print_directory(global, &directory, temporary.is_some(), args.logs)?;

    let logs = LogForwarder::start(&nodes, &directory, args.logs).map_err(to_failure)?;
    let secure = DevSecurity::prepare(&directory, args.secure)?;
    let mut cluster =
        start_nodes(nodes, &directory, &store, secure.as_ref()).map_err(to_failure)?;
    let watch = DevWatch::new(addresses.clone(), credentials(secure.as_ref()));

    let mut parent_exit = pin!(parent_exit(args.exit_with_parent));
    let mut readiness = tokio::spawn(become_ready(
        addresses.clone(),
        directory,
        count,
        args.topics,
        secure.clone(),
    ));
    let mut check = interval(STARTUP_CHECK_INTERVAL);
    let mut is_ready = false;
    loop {
        tokio::select! {
            () = signals.wait() => {
                if !args.exit_with_parent {
                    // The line break follows the terminal's ^C.
                    output::notice("\nstopping the cluster");
                }
                break;
            }
            () = &mut parent_exit => break,
            _ = check.tick(), if !is_ready => startup.check(&mut cluster)?,
            ready = &mut readiness, if !is_ready => {
                ready.map_err(|error| Failure::new(what, error))??;
                // If a node of this cluster could not start, the response may have come from another cluster.
                startup.check(&mut cluster)?;
                is_ready = true;
                print_ready(global, &addresses, &cluster.kafka_addresses(), secure.as_ref())?;
            }
            connection = control.accept() => {
                let (stream, _) = connection.map_err(to_failure)?;
                if handle_action(&mut cluster, &mut startup, &watch, &logs, stream).await {
                    return Ok(());
                }
            }
        }
    }

    if args.exit_with_parent && temporary.is_some() {
        // A clean stop can take seconds, which a test should not spend on data that is about to be removed. Dropping
        // the cluster kills its nodes.
        logs.expect_stop();
        return Ok(());
    }
    stop(&mut cluster, &logs)
        .await
        .map_err(|error| Failure::new("the cluster did not stop", error))
}

/// Waits until stdin closes, or forever unless `is_enabled` is set.
async fn parent_exit(is_enabled: bool) {
    if !is_enabled {
        return std::future::pending().await;
    }

    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        // An error also means that the parent is out of reach.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let _ = sender.send(());
    });
    let _ = receiver.await;
}

fn credentials(secure: Option<&DevSecurity>) -> Credentials {
    secure
        .map(|security| security.credentials.clone())
        .unwrap_or_default()
}

async fn become_ready(
    addresses: Vec<Endpoint>,
    directory: PathBuf,
    nodes: u32,
    topics: Vec<DevTopic>,
    secure: Option<DevSecurity>,
) -> Outcome {
    let credentials = credentials(secure.as_ref());
    let client = make_ready(addresses, directory, nodes, topics, credentials).await?;
    match secure {
        Some(security) => security.complete(&client).await,
        None => Ok(()),
    }
}

fn start_nodes(
    nodes: Vec<NodePlan>,
    directory: &Path,
    store: &str,
    secure: Option<&DevSecurity>,
) -> io::Result<LocalCluster> {
    let tls_dir_flag = secure.map(|security| format!("--tls-dir={}", security.node.display()));
    LocalCluster::start(LocalClusterOptions {
        binary: std::env::current_exe()?,
        nodes,
        directory: directory.to_owned(),
        varies_replica_loops: false,
        // The usual limit on open files does not allow more connections, and the default disk reserve may exceed the
        // free space on a developer's disk.
        server_arguments: [
            "--max-connections",
            "2000",
            "--disk-reserve",
            "64MiB",
            "--store",
            store,
            "--dev-socket",
            &control::socket(directory).to_string_lossy(),
        ]
        .map(str::to_owned)
        .into_iter()
        .chain(tls_dir_flag)
        .collect(),
    })
}

/// Disables the Kafka ports if one of them is in use, for example by Apache Kafka. The cluster then serves only gRPC
/// clients.
fn without_taken_kafka_ports(mut nodes: Vec<NodePlan>) -> Vec<NodePlan> {
    let used_address = nodes.iter().find_map(NodePlan::kafka_address_in_use);
    if let Some(port) = used_address.map(|address| address.port) {
        output::notice(format!(
            "the Kafka ports are disabled, because port {port} is in use; free it, or choose \
             other ports with --base-port"
        ));
        nodes.iter_mut().for_each(|plan| plan.kafka = None);
    }
    nodes
}

/// Prints where the cluster keeps its data and logs.
fn print_directory(global: &Global, directory: &Path, temporary: bool, logs: bool) -> Outcome {
    let retention = if temporary {
        "removed at the end"
    } else {
        "kept"
    };
    if global.output == OutputFormat::Json {
        return output::json_line(&json!({ "data": directory, "data_retention": retention }));
    }

    let log_note = if logs {
        ""
    } else {
        " (only warnings and errors are shown here; use --logs to see everything)"
    };
    output::line(format!(
        "data:  {0} ({retention})\nlogs:  {0}/node-N.log{log_note}",
        directory.display(),
    ))
}

fn print_ready(
    global: &Global,
    addresses: &[Endpoint],
    kafka: &[Endpoint],
    secure: Option<&DevSecurity>,
) -> Outcome {
    if global.output == OutputFormat::Json {
        let list: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let listeners: Vec<String> = kafka.iter().map(ToString::to_string).collect();
        let mut ready = json!({ "ready": list, "kafka": listeners });
        if let Some(security) = secure {
            ready["security"] =
                json!({ "tls_dir": security.admin, "user": ADMIN, "password": security.password });
        }
        return output::json_line(&ready);
    }

    let list = output::list(addresses);
    output::line(format!("ready: {list}"))?;
    if let Some(first) = addresses.first() {
        output::line(format!(
            "open:  {}/failover to kill a node and watch the failover",
            web_address(first, secure.is_some())
        ))?;
    }
    if let Some(password) = secure.map(|security| &security.password) {
        output::line(format!(
            "login: {ADMIN}, password {password} (your browser will warn about the certificate \
             once)"
        ))?;
    }

    // A script that waits for the `ready:` line may have closed the pipe by now.
    let _unread = output::line(next_steps(
        &list,
        &output::list(kafka),
        addresses.len(),
        secure,
    ));
    Ok(())
}

/// Returns example commands to type in another terminal.
fn next_steps(addresses: &str, kafka: &str, nodes: usize, secure: Option<&DevSecurity>) -> String {
    // If the binary was invoked by a path, it may not be in PATH, so show that path.
    let program_path = std::env::args().next().filter(|name| name.contains('/'));
    let quorate = program_path.as_deref().unwrap_or("quorate");
    // `cargo run` calls it by a relative path, such as `target/debug/quorate`.
    let place = if program_path.is_some() && Path::new(quorate).is_relative() {
        ", in this directory"
    } else {
        ""
    };

    let node_to_kill = nodes.min(2);
    let folder = secure.map(|security| security.admin.display());
    let tls = folder
        .as_ref()
        .map(|path| format!(" QUORATE_TLS_DIR={path}"))
        .unwrap_or_default();
    let settings = folder
        .map(|path| format!(", with the settings in {path}/client.properties or librdkafka.conf"))
        .unwrap_or_default();
    let clients = match kafka {
        "" => String::new(),
        servers => format!("Kafka clients: bootstrap.servers={servers}{settings}\n"),
    };

    format!(
        "\n\
         In another terminal{place}:\n  \
         export QUORATE_BOOTSTRAP={addresses}{tls}\n  \
         echo hello | {quorate} produce demo\n  \
         {quorate} consume demo --from beginning\n  \
         {quorate} dev kill {node_to_kill}\n\
         {clients}Press Ctrl-C to stop the cluster."
    )
}

async fn stop(cluster: &mut LocalCluster, logs: &LogForwarder) -> io::Result<()> {
    logs.expect_stop();
    for node in cluster.stop(STOP_TIMEOUT).await? {
        output::notice(format!(
            "node {node} did not stop within {} s and was killed",
            STOP_TIMEOUT.as_secs()
        ));
    }
    Ok(())
}

/// Executes one action from the control socket. Returns whether it stopped the cluster.
async fn handle_action(
    cluster: &mut LocalCluster,
    startup: &mut StartupCheck,
    watch: &DevWatch,
    logs: &LogForwarder,
    connection: UnixStream,
) -> bool {
    let Ok((line, stream)) = control::receive(connection).await else {
        return false;
    };
    let (verb, argument) = line.split_once(' ').unwrap_or((line.as_str(), ""));

    // The console's failover page sends `watch`, `write` and `stop-writing` to control the probe that writes records.
    if verb == "watch" {
        let _ = control::answer(stream, &watch.report(cluster)).await;
        return false;
    }
    if verb == "write" {
        let watch = watch.clone();
        let topic = argument.to_owned();
        // Starting can take a long time if there is no leader, and must not block other actions.
        tokio::spawn(async move {
            let result = watch.start(&topic).await;
            let reason = result.err().map(|error| error.to_string());
            control::answer(stream, &reason.unwrap_or_default()).await
        });
        return false;
    }

    let node_id = argument.parse::<NodeId>().ok();
    let result = match (verb, node_id) {
        ("stop", _) => stop(cluster, logs).await,
        ("kill", Some(node)) => {
            startup.forget(node);
            logs.expect_silence(node);
            watch.add_fault(node, Fault::Killed);
            cluster.kill(node)
        }
        ("start", Some(node)) => {
            logs.expect_answers(node);
            cluster.start_node(node)
        }
        ("restart", Some(node)) => {
            logs.expect_silence(node);
            let result = cluster.restart(node, STOP_TIMEOUT).await;
            logs.expect_answers(node);
            result
        }
        ("pause", Some(node)) => {
            logs.expect_silence(node);
            watch.add_fault(node, Fault::Paused);
            cluster.pause(node)
        }
        ("stop-writing", _) => {
            watch.stop();
            Ok(())
        }
        ("resume", Some(node)) => {
            logs.expect_answers(node);
            cluster.resume(node)
        }
        _ => Err(io::Error::other(format!("unknown action {line:?}"))),
    };

    if let (Ok(()), Some(node)) = (&result, node_id) {
        output::notice(format!("node {node} was {}", participle(verb)));
    }
    let text = result
        .as_ref()
        .err()
        .map(ToString::to_string)
        .unwrap_or_default();
    // Ignore errors: the requesting command may have exited, but the action has been executed anyway.
    let _ = control::answer(stream, &text).await;
    verb == "stop"
}
