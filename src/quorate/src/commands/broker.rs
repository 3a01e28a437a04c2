//! `quorate broker`: lists, drains and removes brokers (OPS-12, OPS-43).
//!
//! These commands set a broker's *mark*, which is its decommissioning state: it is `Unmarked` in normal service, `Draining`
//! (its replicas move to other nodes), or `Leaving` (it is drained and then removed).

pub(crate) mod status;

use clap::{Args, Subcommand};
use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::NodeId;
use serde_json::json;

use crate::client::{client, client_failure, learn_nodes};
use crate::commands::broker::status::{mark_name, mark_text};
use crate::commands::cluster;
use crate::commands::partition::args::MoveOptions;
use crate::commands::partition::moves;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::confirm::confirm_change;
use crate::output::{self, counted};

/// `quorate broker`.
#[derive(Debug, Subcommand)]
pub enum BrokerCommand {
    /// List the nodes with their state, addresses, and numbers of leaders and replicas
    #[command(after_help = "Example:\n  quorate broker list --output json")]
    List,
    /// Move all leaders and replicas off a node; the node remains in the cluster
    #[command(after_help = "Example:\n  quorate broker drain 4 --wait")]
    Drain(DrainArgs),
    /// Cancel a drain or a pending removal, so that the node can host replicas again
    #[command(after_help = "Example:\n  quorate broker undrain 4")]
    Undrain {
        /// ID of the node
        node: NodeId,
    },
    /// Drain a node, even one that is down, then remove it from the cluster and stop its process
    #[command(after_help = "Example:\n  \
        quorate broker remove 4 --wait\n\n\
        A removed node can never rejoin with the same data directory. A controller (a voting \
        node of the metadata quorum) first gives its vote to a node that has none.")]
    Remove {
        #[command(flatten)]
        args: DrainArgs,
        /// Skip the confirmation prompt, which appears only in a terminal
        #[arg(short = 'y', long)]
        yes: bool,
    },
}

/// A broker to empty.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// ID of the node
    node: NodeId,
    #[command(flatten)]
    options: MoveOptions,
}

pub(crate) async fn run(global: &Global, command: BrokerCommand) -> Outcome {
    let client = client(global)?;
    let (mark, DrainArgs { node, options }) = match command {
        BrokerCommand::List => {
            return cluster::print_brokers(global, &cluster::describe(&client).await?);
        }
        BrokerCommand::Drain(args) => (v1::BrokerMark::Draining, args),
        BrokerCommand::Undrain { node } => {
            let options = MoveOptions {
                wait: false,
                dry_run: false,
            };
            (v1::BrokerMark::Unmarked, DrainArgs { node, options })
        }
        BrokerCommand::Remove { args, yes } => {
            let question = format!("Permanently remove node {} from the cluster?", args.node);
            confirm_change(&question, yes || args.options.dry_run)?;
            (v1::BrokerMark::Leaving, args)
        }
    };

    if options.wait {
        // This must come first, because a node without replicas stops as soon as it is removed.
        learn_nodes(&client).await;
    }

    let request = v1::MarkBrokerRequest {
        node_id: node.get(),
        mark: mark.into(),
        dry_run: options.dry_run,
    };
    let response = client.mark_broker(&request).await;
    let mut drain =
        response.map_err(|error| client_failure(format!("node {node} was not changed"), &error))?;

    let mut is_removed = false;
    if options.wait {
        is_removed = wait(&client, &mut drain).await?;
    }

    match global.output {
        OutputFormat::Json => output::json(&json!({
            "node_id": node.get(),
            "mark": mark_name(drain.mark()),
            "replicas": drain.replicas,
            "stuck": drain.stuck,
            "obstacles": drain.obstacles,
            "removed": is_removed,
        }))?,
        OutputFormat::Text if is_removed => output::line(format!("node {node} was removed"))?,
        OutputFormat::Text => print(&drain, options)?,
    }

    let is_drained = drain.replicas == 0 && mark == v1::BrokerMark::Draining;
    let is_done = is_removed || is_drained;
    if options.wait && !is_done {
        let verb = if mark == v1::BrokerMark::Leaving {
            "removed"
        } else {
            "drained"
        };
        let reason = drain.obstacles.first().cloned().unwrap_or_default();
        let failure = Failure::new(format!("node {node} was not {verb}"), reason);
        return Err(failure.hint(format!(
            "the request remains in effect; cancel it with `quorate broker undrain {node}`"
        )));
    }
    Ok(())
}

fn print(drain: &v1::Drain, options: MoveOptions) -> Outcome {
    let node = drain.node_id;
    let verb = mark_text(drain.mark());
    let movable = drain.replicas - drain.stuck.min(drain.replicas);
    let all = counted(drain.replicas.into(), "replica", "replicas");
    output::line(match drain.mark() {
        v1::BrokerMark::Unmarked => format!("node {node} accepts replicas again"),
        _ if options.dry_run => {
            format!("{movable} of {all} would move off node {node}; nothing was changed")
        }
        _ if drain.replicas == 0 => format!("node {node} is {verb} and has no replicas left"),
        _ => format!("node {node} is {verb}; {movable} of its {all} can be moved"),
    })?;
    drain.obstacles.iter().try_for_each(output::line)
}

/// Waits until no more replicas can move off the broker, updating `drain` meanwhile. Returns whether the broker was
/// removed.
async fn wait(client: &Client, drain: &mut v1::Drain) -> Result<bool, Failure> {
    let node = drain.node_id;
    let initial_replicas = drain.replicas;
    let mut is_listed = true;
    moves::wait(client, Vec::new(), |move_list| {
        let current_drain = move_list.drains.iter().find(|drain| drain.node_id == node);
        is_listed = current_drain.is_some();
        drain.clone_from(current_drain?);

        let is_vote_stuck = drain.is_voter && !drain.obstacles.is_empty();
        let awaits_removal =
            drain.replicas == 0 && drain.mark() == v1::BrokerMark::Leaving && !is_vote_stuck;
        let moved = initial_replicas.saturating_sub(drain.replicas);
        let line = || {
            format!(
                "{moved} of {initial_replicas} replicas have moved; {}",
                moves::progress(move_list)
            )
        };
        // `stuck` is the number of remaining replicas that cannot be moved at the moment.
        let keep_waiting = drain.replicas > drain.stuck || awaits_removal;
        keep_waiting.then(line)
    })
    .await?;

    if is_listed {
        return Ok(false);
    }

    // The drain is no longer listed, so the broker was either removed or undrained.
    if cluster::describe(client)
        .await?
        .brokers
        .iter()
        .any(|broker| broker.node_id == node)
    {
        return Err(Failure::new(
            format!("node {node} was not drained"),
            "the drain was canceled with `quorate broker undrain`",
        ));
    }

    drain.replicas = 0;
    Ok(true)
}
