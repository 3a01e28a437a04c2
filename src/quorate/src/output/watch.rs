//! `--watch`: runs a command repeatedly, and redraws its output.

use std::io::{self, Write};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command as Process;
use tokio::time::sleep;

use crate::cli::Command;
use crate::commands::broker::BrokerCommand;
use crate::commands::cluster::args::ClusterCommand;
use crate::commands::group::args::GroupCommand;
use crate::commands::link::args::LinkCommand;
use crate::commands::partition::args::PartitionCommand;
use crate::commands::queue::args::QueueCommand;
use crate::commands::schema::args::SchemaCommand;
use crate::commands::topic::args::TopicCommand;
use crate::commands::transaction::TransactionCommand;
use crate::failure::{Failure, Outcome};

/// The minimum time between two runs.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Moves the cursor to the upper left corner, and clears what is below it.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Returns whether the command changes nothing and ends by itself.
fn is_read_only(command: &Command) -> bool {
    match command {
        Command::Topic(action) => {
            matches!(
                action,
                TopicCommand::List { .. } | TopicCommand::Describe { .. }
            )
        }
        Command::Queue(action) => {
            matches!(action, QueueCommand::List | QueueCommand::Describe { .. })
        }
        Command::Group(action) => {
            matches!(action, GroupCommand::List | GroupCommand::Describe { .. })
        }
        Command::Partition(PartitionCommand::Describe { .. } | PartitionCommand::Moves { .. })
        | Command::Broker(BrokerCommand::List)
        | Command::Client(_)
        | Command::Schema(SchemaCommand::List { .. } | SchemaCommand::Show(_))
        | Command::Transaction(TransactionCommand::List) => true,
        Command::Cluster(action) => matches!(
            action,
            ClusterCommand::Status { .. }
                | ClusterCommand::Brokers
                | ClusterCommand::Quorum
                | ClusterCommand::Balance
                | ClusterCommand::Upgrade { action: None }
                | ClusterCommand::Events { follow: false, .. }
        ),
        Command::Link(action) => {
            matches!(**action, LinkCommand::List | LinkCommand::Describe { .. })
        }
        Command::Security(args) => args.action.is_none(),
        _ => false,
    }
}

/// Repeatedly runs this command line without `--watch`, until the user interrupts it.
///
/// # Errors
/// If the command changes something or does not end.
pub(crate) async fn run(command: &Command, interval: Duration) -> Outcome {
    let what = "cannot watch this command";
    if !is_read_only(command) {
        let reason =
            "--watch works only with read-only commands, such as list, describe and status";
        return Err(Failure::usage(what, reason));
    }

    let to_failure = |error: io::Error| Failure::new(what, error);
    let binary = std::env::current_exe().map_err(to_failure)?;
    let arguments: Vec<_> = std::env::args_os()
        .skip(1)
        .filter(|argument| !argument.to_string_lossy().starts_with("--watch"))
        .collect();

    loop {
        let mut process = Process::new(&binary);
        process
            .args(&arguments)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = process.output().await.map_err(to_failure)?;

        let mut stdout = io::stdout().lock();
        // Write everything at once, so that the screen does not flicker.
        let text = [CLEAR.as_bytes(), &output.stdout, &output.stderr].concat();
        stdout
            .write_all(&text)
            .and_then(|()| stdout.flush())
            .map_err(Failure::stdout)?;
        drop(stdout);
        sleep(interval.max(MIN_INTERVAL)).await;
    }
}
