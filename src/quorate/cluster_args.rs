//! The flags of `quorate cluster`.

use clap::Subcommand;
use quorate_types::NodeId;

use crate::parse::setting_pair;

/// `quorate cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show whether the cluster is healthy; exit with 1 if a partition or the quorum is offline, or two clusters are mixed up
    #[command(after_help = "Example:\n  quorate cluster status")]
    Status,
    /// List the brokers: state, addresses, and how many partitions each leads and replicates
    #[command(after_help = "Example:\n  quorate cluster brokers --output json")]
    Brokers,
    /// Show the metadata quorum: leader, voters, observers, and how far each has replicated
    #[command(after_help = "Example:\n  quorate cluster quorum")]
    Quorum,
    /// Show each broker's share of the load, the moves that even it out, and why nothing else moves
    #[command(after_help = "Example:\n  quorate cluster balance")]
    Balance,
    /// Show the settings of the cluster, or change them; they apply within a second
    #[command(after_help = "Examples:\n  \
        quorate cluster set\n  \
        quorate cluster set replace-after=30m move-bytes=200MiB\n  \
        quorate cluster set --unset move-bytes")]
    Set {
        /// New values of balance, move-bytes or replace-after
        #[arg(value_parser = setting_pair, value_name = "KEY=VALUE")]
        settings: Vec<(String, String)>,
        /// Reset a setting to its default; repeatable
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
    },
    /// Show what happened, as the answering node remembers it: one line for all events of one cause
    #[command(after_help = "Example: watch a failover\n  quorate cluster events --follow")]
    Events {
        /// Print single events: every election and ISR change of every partition
        #[arg(long)]
        all: bool,
        /// Keep running and print new events
        #[arg(short = 'f', long)]
        follow: bool,
    },
    /// Raise the cluster's feature level after an upgrade; it can never be lowered
    #[command(
        after_help = "Example: show the current level, and the highest that every broker supports\n  \
        quorate cluster status\n\n\
        Every broker must run a version that supports the new level. Older versions can no longer \
        join the cluster afterwards."
    )]
    SetFeature {
        /// The new level
        level: u32,
    },
    /// Show a node's log levels, or change them until its next start
    #[command(after_help = "Examples:\n  \
        quorate cluster log-level --node 2\n  \
        quorate cluster log-level --node 2 info,quorate_replication=debug\n  \
        quorate cluster log-level --node 2 default\n\n\
        openraft stays at error and sled at warn unless you name them.")]
    LogLevel {
        /// Node to show or change [default: the first that answers]
        #[arg(long, value_name = "N")]
        node: Option<NodeId>,
        /// New levels: error, warn, info, debug or trace, also per module; `default` restores the
        /// levels that the node started with
        level: Option<String>,
    },
}
