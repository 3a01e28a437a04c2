//! The `quorate` command: runs nodes and local clusters, and administers, writes to and reads from any
//! cluster. `quorate dev` and the tests share [`LocalCluster`], which runs nodes as child processes.

// `println!` and `eprintln!` panic if the pipe is closed. Use the `output` module instead.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod cli;
mod client;
mod commands;
mod completion;
mod debug;
mod dev;
mod failure;
mod global_args;
mod logging;
mod login;
mod named_clusters;
mod output;
mod parse;
mod server;
mod stop;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use futures::future::LocalBoxFuture;
use tokio::runtime::Runtime;

use crate::cli::{Cli, Command};
use crate::failure::{Failure, Outcome};
use crate::global_args::Global;
use crate::logging::writer::LogWriter;
use crate::logging::{LOG_FLUSH_TIMEOUT, Logging};
use crate::server::ignored_signals::BlockedSignals;

pub use crate::dev::local_cluster::{LocalCluster, LocalClusterOptions};
pub use crate::dev::local_node::NodeState;
pub use crate::dev::node_plan::{NodePlan, controllers};

/// Runs the command line. The exit code is 0 on success, 2 for invalid usage, 3 for a conditional write that
/// conflicts, and 1 for any other failure.
pub fn main() -> ExitCode {
    if std::env::args_os()
        .nth(1)
        .is_some_and(|argument| argument == quorate_node::CHECK_SCHEMA_COMMAND)
    {
        return quorate_node::serve_schema_check();
    }

    let signals = BlockedSignals::block();
    completion::exit_if_completion_request(cli::command);
    let cli = cli::parse();
    let is_node = matches!(cli.command, Command::Server(_));
    if !is_node {
        signals.unblock();
    }

    // Clients of a large cluster need many connections too. A node warns if the limit stays too low.
    let _unchanged = quorate_os::raise_open_file_limit();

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
    let error_summary = format!("cannot write man pages to {}", directory.display());
    result.map_err(|error| Failure::new(error_summary, error))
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
    // Box the future. Otherwise, the command's code would be inlined into each place where `block_on` polls it.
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
        return output::watch::run(&command, interval).await;
    }
    named_clusters::resolve(&mut global)?;
    if let Some(login) = &mut global.login {
        login.complete()?;
    }

    match command {
        Command::Dev(args) => dev::run(&global, args).await,
        Command::Topic(action) => commands::topic::run(&global, action).await,
        Command::Partition(action) => commands::partition::run(&global, action).await,
        Command::Produce(args) => commands::produce::run(&global, args).await,
        Command::Consume(args) => commands::consume::run(&global, args).await,
        Command::Group(action) => commands::group::run(&global, action).await,
        Command::Queue(action) => commands::queue::run(&global, action).await,
        Command::Schema(action) => commands::schema::run(&global, action).await,
        Command::Transaction(action) => commands::transaction::run(&global, action).await,
        Command::Broker(action) => commands::broker::run(&global, action).await,
        Command::Cluster(action) => commands::cluster::run(&global, action).await,
        Command::Client(action) => commands::clients::run(&global, action).await,
        Command::Link(action) => commands::link::run(&global, *action).await,
        Command::Security(args) => commands::security::run(&global, args.action).await,
        Command::Cert(action) => commands::security::cert::run(&global, action).await,
        Command::User(action) => commands::security::user::run(&global, action).await,
        Command::Acl(action) => commands::security::acl::run(&global, *action).await,
        Command::Quota(action) => commands::security::acl::run_quota(&global, action).await,
        Command::Debug(action) => debug::run(&global, action).await,
        Command::Top => commands::top::run(&global).await,
        Command::Server(_) | Command::Completions { .. } | Command::Man { .. } => Ok(()),
        Command::Healthcheck(args) => commands::healthcheck::run(&global, args).await,
        Command::Bench(action) => commands::bench::run(&global, *action).await,
        Command::Recover(args) => commands::recover::run(&global, *args).await,
        Command::Log(action) => commands::log::run(&global, action),
    }
}
