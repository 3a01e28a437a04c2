//! The `quorate` command: runs nodes and local clusters, and administers, writes to and reads from any
//! cluster. `quorate dev` and the tests share [`LocalCluster`], which runs nodes as child processes.

// `println!` and `eprintln!` panic if the pipe is closed. Use the `output` module instead.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod acl;
mod balance;
mod bench;
mod bench_args;
mod bench_failover;
mod bench_report;
mod bench_topic;
mod broker;
mod broker_status;
mod cert;
mod cli;
mod client;
mod client_files;
mod cluster;
mod cluster_args;
mod cluster_events;
mod cluster_status;
mod completion;
mod confirm;
mod consume;
mod consume_args;
mod consume_group;
mod consume_last;
mod dev;
mod dev_args;
mod dev_clusters;
mod dev_control;
mod dev_logs;
mod dev_ready;
mod dev_secure;
mod dev_watch;
mod failure;
mod format;
mod global_args;
mod group;
mod group_args;
mod group_reset;
mod healthcheck;
mod healthcheck_args;
mod incidents;
mod json_record;
mod latest;
mod local_cluster;
mod local_node;
mod log_args;
mod log_dump;
mod log_metadata;
mod log_printer;
mod log_tool;
mod log_verify;
mod log_writer;
mod logging;
mod moves;
mod named_clusters;
mod node_plan;
mod output;
mod parse;
mod partition;
mod partition_args;
mod partition_why;
mod produce;
mod produce_args;
mod produce_input;
mod reading;
mod reassign;
mod record_input;
mod security;
mod security_args;
mod server;
mod server_args;
mod stop;
mod stop_signal;
mod tally;
mod top;
mod topic;
mod topic_args;
mod transaction;
mod user;
mod waiting;
mod watch;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use futures::future::LocalBoxFuture;
use tokio::runtime::Runtime;

use crate::cli::{Cli, Command};
use crate::failure::{Failure, Outcome};
use crate::global_args::Global;
use crate::log_writer::LogWriter;
use crate::logging::{LOG_FLUSH_TIMEOUT, Logging};

pub use crate::local_cluster::{LocalCluster, LocalClusterOptions};
pub use crate::local_node::NodeState;
pub use crate::node_plan::{NodePlan, controllers};

/// Runs the command line. The exit code is 0 on success, 2 for invalid usage, and 1 for any other failure.
pub fn main() -> ExitCode {
    completion::answer(cli::command);
    let cli = cli::parse();
    let is_node = matches!(cli.command, Command::Server(_));

    let mut log = match LogWriter::start(io::stderr()) {
        Ok(log) => log,
        Err(error) => {
            output::notice(could_not_start(error));
            return ExitCode::FAILURE;
        }
    };

    let outcome = execute(cli, &log);
    match &outcome {
        // A node must exit even if stderr is blocked, so write through `log`, which never blocks.
        Err(failure @ Failure::Message { .. }) if is_node => {
            let _ = log.write_all(format!("{failure}\n").as_bytes());
        }
        Err(failure @ Failure::Message { .. }) => output::notice(failure),
        Ok(()) | Err(Failure::ClosedPipe | Failure::Reported) => {}
    }

    log.flush_within(LOG_FLUSH_TIMEOUT);
    outcome.map_or_else(
        |failure| ExitCode::from(failure.exit_code()),
        |()| ExitCode::SUCCESS,
    )
}

/// Writes a man page for each command.
fn man_pages(directory: &Path) -> Outcome {
    let result = std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(cli::command(), directory));
    let what = format!("cannot write man pages to {}", directory.display());
    result.map_err(|error| Failure::new(what, error))
}

fn could_not_start(reason: impl Display) -> Failure {
    Failure::new("could not start", reason)
}

/// Runs the command. For `quorate server`, the settings are read first, because they configure logging.
fn execute(cli: Cli, log: &LogWriter) -> Outcome {
    let settings = match &cli.command {
        Command::Completions { shell } => return completion::script(*shell),
        Command::Man { directory } => return man_pages(directory),
        Command::Server(args) => match server::prepare(&cli.global, args)? {
            Some(settings) => Some(settings),
            None => return Ok(()),
        },
        _ => None,
    };

    let (levels, json) = match &settings {
        Some(settings) => (settings.log_level.as_str(), settings.log_format == "json"),
        None => ("error", false),
    };
    let logging = Logging::start(log, levels, json)
        .map_err(|reason| Failure::usage("the log-level setting is invalid", reason))?;

    let runtime = Runtime::new().map_err(could_not_start)?;
    // Box the future. `block_on` polls it in several places, and each would get its own copy of the command's code.
    let future: LocalBoxFuture<'_, Outcome> = match (cli.command, settings) {
        (Command::Server(args), Some(settings)) => {
            Box::pin(server::run(settings, args.exit_with_parent, &logging, log))
        }
        (command, _) => Box::pin(run(cli.global, command)),
    };
    let outcome = runtime.block_on(future);

    // Do not wait for threads that are still blocked, for example in a read of stdin.
    runtime.shutdown_background();
    outcome
}

async fn run(mut global: Global, command: Command) -> Outcome {
    if let Some(interval) = global.watch {
        return watch::run(&command, interval).await;
    }
    named_clusters::resolve(&mut global)?;

    match command {
        Command::Dev(args) => dev::run(&global, args).await,
        Command::Topic(action) => topic::run(&global, action).await,
        Command::Partition(action) => partition::run(&global, action).await,
        Command::Produce(args) => produce::run(&global, args).await,
        Command::Consume(args) => consume::run(&global, args).await,
        Command::Group(action) => group::run(&global, action).await,
        Command::Transaction(action) => transaction::run(&global, action).await,
        Command::Broker(action) => broker::run(&global, action).await,
        Command::Cluster(action) => cluster::run(&global, action).await,
        Command::Security(args) => security::run(&global, args.action).await,
        Command::Cert(action) => cert::run(&global, action).await,
        Command::User(action) => user::run(&global, action).await,
        Command::Acl(action) => acl::run(&global, *action).await,
        Command::Quota(action) => acl::run_quota(&global, action).await,
        Command::Top => top::run(&global).await,
        Command::Server(_) | Command::Completions { .. } | Command::Man { .. } => Ok(()),
        Command::Healthcheck(args) => healthcheck::run(&global, args).await,
        Command::Bench(action) => bench::run(&global, *action).await,
        Command::Log(action) => log_tool::run(&global, action),
    }
}
