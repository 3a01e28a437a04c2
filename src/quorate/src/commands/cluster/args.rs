//! The flags of `quorate cluster`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use quorate_types::{NodeId, parse_duration};

use crate::parse::setting_pair;

/// `quorate cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the cluster's health
    #[command(after_help = "Examples:\n  \
        quorate cluster status\n  \
        quorate cluster status --protection\n\n\
        The exit code is 1 if a partition is offline or rejects writes, if the metadata quorum \
        has no leader, or if the nodes belong to two different clusters.")]
    Status {
        /// Also list which topics have a standby or a copy in the object store, and which have
        /// neither
        #[arg(long)]
        protection: bool,
    },
    /// List the nodes with their state, addresses, and numbers of leaders and replicas
    #[command(
        visible_alias = "nodes",
        after_help = "Example:\n  quorate cluster brokers --output json"
    )]
    Brokers,
    /// Show the metadata quorum's leader, voters and observers, and their replication progress
    #[command(after_help = "Example:\n  quorate cluster quorum")]
    Quorum,
    /// Show or change the controllers: the nodes that vote in the metadata quorum
    #[command(
        visible_alias = "controllers",
        after_help = "Examples:\n  \
        quorate cluster voters\n  \
        quorate cluster voters 1,3,4\n\n\
        One change can add, remove and replace voters while clients keep working. A majority of \
        the present voters must be running. Nodes that lose their vote remain in the cluster."
    )]
    Voters {
        /// The 1, 3 or 5 nodes that are to vote. They must be active, and not being drained or
        /// removed
        #[arg(value_name = "N,N,…", value_delimiter = ',')]
        nodes: Vec<NodeId>,
    },
    /// Show each node's share of the load, the replica moves in progress, and what prevents further
    /// moves
    #[command(after_help = "Example:\n  quorate cluster balance")]
    Balance,
    /// Show or change cluster-wide settings and the defaults for topics; changes take effect within
    /// a second
    #[command(after_help = "Examples:\n  \
        quorate cluster set\n  \
        quorate cluster set replace-after=30m move-bytes=200MiB\n  \
        quorate cluster set --unset move-bytes\n  \
        quorate cluster set retention.ms=30d\n\n\
        A topic setting changes every topic that does not override it. If that would delete \
        records at once, the command says how many and asks first.")]
    Set {
        /// Settings to change: balance, max-partitions, move-bytes, replace-after, store-grace,
        /// store-interval, or any topic setting
        #[arg(value_parser = setting_pair, value_name = "KEY=VALUE")]
        settings: Vec<(String, String)>,
        /// Reset a setting to its default; can be repeated
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
        /// Apply a change that deletes records without asking; required outside of a terminal
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Save the cluster's metadata (topics, offsets, users and ACLs, but no records) to a file
    #[command(after_help = "Example:\n  \
        quorate cluster backup metadata.backup\n\n\
        The file contains the users' credentials, so a secured cluster requires a super user. \
        `quorate recover --image FILE` rebuilds the cluster from it.")]
    Backup {
        /// File to write; an existing one is replaced once the new backup is complete
        file: PathBuf,
    },
    /// Upload all waiting records and the metadata to the object store, before a planned shutdown
    #[command(after_help = "Example:\n  \
        quorate cluster upload\n\n\
        Stop the producers first. The command waits until the store has the records that existed \
        when it began, and lists the topics that have no remote storage. The exit code is 1 if \
        the store still lacks the metadata or any of those records.")]
    Upload {
        /// Give up after this long without progress
        #[arg(long, value_parser = parse_duration, default_value = "1m", value_name = "TIME")]
        timeout: Duration,
    },
    /// Show recent cluster events, with one line for all events that share a cause
    #[command(after_help = "Example (watch a failover):\n  \
        quorate cluster events --follow\n\n\
        The events come from the history of the node that responds.")]
    Events {
        /// Print events individually, including every leader election and ISR change of every
        /// partition
        #[arg(long)]
        all: bool,
        /// Keep running and print new events as they occur
        #[arg(short = 'f', long)]
        follow: bool,
    },
    /// Show each node's version and the next step of an upgrade, or finish the upgrade
    #[command(after_help = "Examples:\n  \
        quorate cluster upgrade\n  \
        quorate cluster upgrade finish\n\n\
        To upgrade, restart the nodes with the new version, one at a time, and then finish the \
        upgrade. Until you finish it, you can return to the previous version in the same way.")]
    Upgrade {
        #[command(subcommand)]
        action: Option<UpgradeAction>,
    },
    /// Show a node's log levels, or change them until the node restarts
    #[command(after_help = "Examples:\n  \
        quorate cluster log-level --node 2\n  \
        quorate cluster log-level --node 2 info,quorate_replication=debug\n  \
        quorate cluster log-level --node 2 default\n\n\
        The openraft module stays at error and the sled module at warn, unless you set them \
        explicitly.")]
    LogLevel {
        /// Node whose log levels to show or change [default: the first node that responds]
        #[arg(long, value_name = "N")]
        node: Option<NodeId>,
        /// New log level (error, warn, info, debug or trace), optionally per module; `default`
        /// restores the levels that the node started with
        level: Option<String>,
    },
}

/// `quorate cluster upgrade`.
#[derive(Debug, Subcommand)]
pub enum UpgradeAction {
    /// Enable the features of the new version; afterward, the previous version can no longer run
    #[command(after_help = "Example:\n  \
        quorate cluster upgrade finish\n\n\
        This raises the cluster's feature level, and cannot be undone. Every node must be running \
        the new version.")]
    Finish {
        /// Skip the confirmation prompt, which appears only in a terminal
        #[arg(short = 'y', long)]
        yes: bool,
    },
}
