//! `quorate dev`: runs a cluster on this machine, and carries out actions such as `quorate dev kill 2`.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::Credentials;
use quorate_net::web_address;
use quorate_types::{Endpoint, NodeId};
use quorate_workload::Fault;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::time::interval;

use crate::dev_args::{DevAction, DevArgs};
use crate::dev_clusters::DevCluster;
use crate::dev_logs::LogForwarder;
use crate::dev_ready::{NOT_STARTED, StartupCheck, make_ready};
use crate::dev_secure::{ADMIN, DevSecurity};
use crate::dev_watch::DevWatch;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::local_cluster::{LocalCluster, LocalClusterOptions};
use crate::node_plan::{BASE_PORT, NodePlan};
use crate::stop::Stop;
use crate::{dev_clusters, dev_control, output};

/// Default of --nodes.
const NODES: u32 = 3;
/// How long all nodes together may take to stop.
const STOP: Duration = Duration::from_secs(15);
/// Time between checks that no node has ended before all are ready.
const CHECK: Duration = Duration::from_millis(50);

pub(crate) async fn run(global: &Global, args: DevArgs) -> Outcome {
    match args.action {
        Some(action) => send_action(global, &args, action).await,
        None => run_cluster(global, args).await,
    }
}

/// What was done to a node.
fn participle(verb: &str) -> &'static str {
    match verb {
        "kill" => "killed",
        "start" => "started",
        "pause" => "paused",
        "resume" => "resumed",
        _ => "stopped",
    }
}

async fn send_action(global: &Global, args: &DevArgs, action: DevAction) -> Outcome {
    let (verb, node) = match action {
        DevAction::Kill { node } => ("kill", Some(node)),
        DevAction::Start { node } => ("start", Some(node)),
        DevAction::Pause { node } => ("pause", Some(node)),
        DevAction::Resume { node } => ("resume", Some(node)),
        DevAction::Stop => ("stop", None),
    };
    let text = node.map_or_else(|| verb.to_owned(), |id| format!("{verb} {id}"));
    let what = format!("`quorate dev {text}` failed");
    let cluster = dev_clusters::find(&what, global, args.data_dir.clone(), args.base_port)?;
    match dev_control::send(&cluster.directory, &text).await {
        Ok(answer) if answer.is_empty() => match global.output {
            OutputFormat::Text => {
                let done = participle(verb);
                output::line(match node {
                    Some(id) => format!("node {id} was {done} in the cluster at {cluster}"),
                    None => format!("the cluster at {cluster} was {done}"),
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
        Ok(why) => Err(Failure::new(
            what,
            format!("{why}; the cluster is at {cluster}"),
        )),
        Err(error) => Err(Failure::new(what, error).hint(
            "start a cluster with `quorate dev`, or select one with --bootstrap or --data-dir",
        )),
    }
}

/// The data directory, and the guard that removes it at the end if it is a temporary one.
fn data_directory(named: Option<&PathBuf>) -> io::Result<(PathBuf, Option<TempDir>)> {
    if let Some(path) = named {
        return Ok((std::path::absolute(path)?, None));
    }
    let temporary = tempfile::Builder::new()
        .prefix("quorate-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}

/// # Errors
/// If --nodes is not the number of nodes that the directory has data of.
fn node_count(args: &DevArgs, directory: &Path) -> Result<u32, Failure> {
    let kept = dev_control::nodes(directory);
    let count = args.nodes.or(kept).unwrap_or(NODES);
    if let Some(other) = kept.filter(|known| *known != count) {
        let held = output::counted(other.into(), "node", "nodes");
        let why = format!("{} contains the data of {held}", directory.display());
        let hint = "omit --nodes, or use a different --data-dir";
        return Err(Failure::new(NOT_STARTED, why).hint(hint));
    }
    Ok(count)
}

async fn run_cluster(global: &Global, args: DevArgs) -> Outcome {
    let what = NOT_STARTED;
    let failed = |error: io::Error| Failure::new(what, error);
    // This removes the temporary data of clusters whose `quorate dev` was killed.
    dev_clusters::running();
    let (directory, temporary) = data_directory(args.data_dir.as_ref()).map_err(failed)?;
    let count = node_count(&args, &directory)?;
    let plans = NodePlan::at_base_port(count, args.base_port.unwrap_or(BASE_PORT));
    let nodes = without_taken_kafka_ports(plans.map_err(failed)?);
    let _lock = dev_control::lock(&directory).map_err(|error| {
        failed(error).hint(
            "stop the other cluster with `quorate dev stop --data-dir …`, or use a different \
             --data-dir",
        )
    })?;
    let mut starting = StartupCheck::new(&nodes)?;
    let control = dev_control::listen(&directory).map_err(failed)?;
    let addresses: Vec<Endpoint> = nodes.iter().map(|plan| plan.client.clone()).collect();
    let announced = DevCluster {
        directory: directory.clone(),
        addresses: addresses.clone(),
    };
    let _marker = announced.announce(temporary.is_some()).map_err(failed)?;
    print_directory(global, &directory, temporary.is_some(), args.logs)?;
    let logs = LogForwarder::start(&nodes, &directory, args.logs).map_err(failed)?;
    let secure = DevSecurity::prepare(&directory, args.secure)?;
    let mut cluster = start_nodes(nodes, &directory, secure.as_ref()).map_err(failed)?;
    let watch = DevWatch::new(addresses.clone(), credentials(secure.as_ref()));
    let mut signals = Stop::new()?;
    let mut becoming_ready = tokio::spawn(become_ready(
        addresses.clone(),
        directory,
        count,
        secure.clone(),
    ));
    let mut check = interval(CHECK);
    let mut started = false;
    loop {
        tokio::select! {
            () = signals.wait() => {
                // The line break follows the terminal's ^C.
                output::notice("\nstopping the cluster");
                break;
            }
            _ = check.tick(), if !started => starting.check(&mut cluster)?,
            ready = &mut becoming_ready, if !started => {
                ready.map_err(|error| Failure::new(what, error))??;
                // Another cluster may have answered, if a node of this one could not start.
                starting.check(&mut cluster)?;
                started = true;
                print_ready(global, &addresses, &cluster.kafka_addresses(), secure.as_ref())?;
            }
            accepted = control.accept() => {
                let (stream, _) = accepted.map_err(failed)?;
                if carry_out(&mut cluster, &mut starting, &watch, &logs, stream).await {
                    return Ok(());
                }
            }
        }
    }
    stop(&mut cluster, &logs)
        .await
        .map_err(|error| Failure::new("the cluster did not stop", error))
}

fn credentials(secure: Option<&DevSecurity>) -> Credentials {
    secure.map(|it| it.credentials.clone()).unwrap_or_default()
}

async fn become_ready(
    addresses: Vec<Endpoint>,
    directory: PathBuf,
    nodes: u32,
    secure: Option<DevSecurity>,
) -> Outcome {
    let client = make_ready(addresses, directory, nodes, credentials(secure.as_ref())).await?;
    match secure {
        Some(folders) => folders.complete(&client).await,
        None => Ok(()),
    }
}

fn start_nodes(
    nodes: Vec<NodePlan>,
    directory: &Path,
    secure: Option<&DevSecurity>,
) -> io::Result<LocalCluster> {
    let folder = secure.map(|it| format!("--tls-dir={}", it.node.display()));
    LocalCluster::start(LocalClusterOptions {
        binary: std::env::current_exe()?,
        nodes,
        directory: directory.to_owned(),
        // The usual limit of open files allows no more connections. The default reserve may be
        // more than a developer's disk has free.
        server_arguments: [
            "--max-connections",
            "2000",
            "--disk-reserve",
            "64MiB",
            "--dev-socket",
            &dev_control::socket(directory).to_string_lossy(),
        ]
        .map(str::to_owned)
        .into_iter()
        .chain(folder)
        .collect(),
    })
}

/// Apache Kafka may run on this machine, too. The cluster then serves gRPC clients only.
fn without_taken_kafka_ports(mut nodes: Vec<NodePlan>) -> Vec<NodePlan> {
    let taken = nodes.iter().find_map(NodePlan::kafka_address_in_use);
    if let Some(port) = taken.map(|at| at.port) {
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
    let fate = if temporary {
        "removed at the end"
    } else {
        "kept"
    };
    if global.output == OutputFormat::Json {
        return output::json_line(&json!({ "data": directory, "data_is": fate }));
    }
    let shown_here = if logs {
        ""
    } else {
        " (only warnings and errors are shown here; use --logs to see everything)"
    };
    output::line(format!(
        "data:  {0} ({fate})\nlogs:  {0}/node-N.log{shown_here}",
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
        if let Some(it) = secure {
            ready["security"] =
                json!({ "tls_dir": it.admin, "user": ADMIN, "password": it.password });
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
    if let Some(password) = secure.map(|it| &it.password) {
        output::line(format!(
            "login: {ADMIN}, password {password} (your browser will warn about the certificate \
             once)"
        ))?;
    }
    // A script that waits for the line above may have closed the pipe.
    let _unread = output::line(what_next(
        &list,
        &output::list(kafka),
        addresses.len(),
        secure,
    ));
    Ok(())
}

/// Shows what to type in another terminal.
fn what_next(addresses: &str, kafka: &str, nodes: usize, secure: Option<&DevSecurity>) -> String {
    // Called by a path, the binary may not be in PATH: show the path.
    let called = std::env::args().next().filter(|name| name.contains('/'));
    let quorate = called.as_deref().unwrap_or("quorate");
    // `cargo run` calls it by a relative path, such as `target/debug/quorate`.
    let place = if called.is_some() && Path::new(quorate).is_relative() {
        ", in this directory"
    } else {
        ""
    };
    let killed = nodes.min(2);
    let folder = secure.map(|it| it.admin.display());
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
         {quorate} dev kill {killed}\n\
         {clients}Press Ctrl-C to stop the cluster."
    )
}

async fn stop(cluster: &mut LocalCluster, logs: &LogForwarder) -> io::Result<()> {
    logs.expect_stop();
    for node in cluster.stop(STOP).await? {
        output::notice(format!(
            "node {node} did not stop within {} s and was killed",
            STOP.as_secs()
        ));
    }
    Ok(())
}

/// Carries out one action. Returns whether it stopped the cluster.
async fn carry_out(
    cluster: &mut LocalCluster,
    starting: &mut StartupCheck,
    watch: &DevWatch,
    logs: &LogForwarder,
    connection: UnixStream,
) -> bool {
    let Ok((line, stream)) = dev_control::receive(connection).await else {
        return false;
    };
    let (verb, argument) = line.split_once(' ').unwrap_or((line.as_str(), ""));
    if verb == "watch" {
        let _gone = dev_control::answer(stream, &watch.report(cluster)).await;
        return false;
    }
    if verb == "write" {
        let (watching, topic) = (watch.clone(), argument.to_owned());
        // Without a leader this takes long, and other actions must go on.
        tokio::spawn(async move {
            let started = watching.start(&topic).await;
            let why = started.err().map(|error| error.to_string());
            dev_control::answer(stream, &why.unwrap_or_default()).await
        });
        return false;
    }
    let named = argument.parse::<NodeId>().ok();
    let result = match (verb, named) {
        ("stop", _) => stop(cluster, logs).await,
        ("kill", Some(node)) => {
            starting.forget(node);
            logs.expect_silence(node);
            watch.add_fault(node, Fault::Killed);
            cluster.kill(node)
        }
        ("start", Some(node)) => {
            logs.expect_answers(node);
            cluster.start_node(node)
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
    if let (Ok(()), Some(node)) = (&result, named) {
        output::notice(format!("node {node} was {}", participle(verb)));
    }
    let text = result
        .as_ref()
        .err()
        .map(ToString::to_string)
        .unwrap_or_default();
    // The command that asked may have ended; the action is done all the same.
    let _gone = dev_control::answer(stream, &text).await;
    verb == "stop"
}
