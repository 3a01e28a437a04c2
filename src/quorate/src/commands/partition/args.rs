//! The flags of `quorate partition`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

use crate::completion::topics;

/// `quorate partition`.
#[derive(Debug, Subcommand)]
pub enum PartitionCommand {
    /// Show the leader, replicas and offsets of a topic's partitions; add --why for an explanation
    #[command(after_help = "Examples:\n  \
        quorate partition describe orders\n  \
        quorate partition describe orders --partition 3 --why")]
    Describe {
        /// Name of the topic
        #[arg(add = topics())]
        topic: String,
        /// Show only this partition, with details of its replicas
        #[arg(short = 'p', long, value_name = "N")]
        partition: Option<u32>,
        /// Explain the current state: list the events that led to it, oldest first, and what would
        /// change it
        #[arg(long)]
        why: bool,
    },
    /// Move replicas to other nodes, or cancel a move; the partitions remain available to clients
    Reassign(ReassignArgs),
    /// List the replica moves in progress, with their status and reason
    #[command(after_help = "Example:\n  quorate partition moves --watch")]
    Moves {
        /// Show only the moves of this topic
        #[arg(add = topics())]
        topic: Option<String>,
    },
    /// Bring an offline partition back online when its in-sync replicas are lost for good
    Recover(RecoverPartitionArgs),
}

/// `quorate partition recover`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate partition recover orders-7                  # show how far each replica's log reaches\n  \
    quorate partition recover orders-7 --accept-loss    # elect the best running replica\n\n\
    Records that only the other replicas have are lost, even if those replicas return later.")]
pub struct RecoverPartitionArgs {
    /// The partition, as TOPIC-NUMBER, or only the topic if you add --partition
    #[arg(add = topics(), value_name = "TOPIC-NUMBER")]
    pub name: String,
    /// Number of the partition
    #[arg(short = 'p', long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    pub partition: Option<i32>,
    /// Hold the election, although acknowledged records may be lost
    #[arg(long)]
    pub accept_loss: bool,
}

/// `quorate partition reassign`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true).args(["to", "plan", "cancel"]))]
#[command(after_help = "Examples:\n  \
    quorate partition reassign orders --to 2,3,4 --wait\n  \
    quorate partition reassign orders --partition 3 --cancel\n  \
    quorate partition reassign --plan plan.json\n\n\
    With balance=on, automatic rebalancing may move a reassigned partition again after one hour. \
    See `quorate cluster set`.")]
pub struct ReassignArgs {
    /// Name of the topic
    #[arg(add = topics(), required_unless_present = "plan", conflicts_with = "plan")]
    pub topic: Option<String>,
    /// Move only this partition [default: all partitions of the topic]
    #[arg(short = 'p', long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..), conflicts_with = "plan")]
    pub partition: Option<i32>,
    /// Nodes to place the replicas on, with the preferred leader first. For a whole topic, the
    /// preferred leader rotates among these nodes
    #[arg(long, value_name = "N,N,…", value_delimiter = ',', conflicts_with_all = ["plan", "cancel"])]
    pub to: Vec<u32>,
    /// Read the assignments from a JSON file in the format of kafka-reassign-partitions
    #[arg(long, value_name = "FILE")]
    pub plan: Option<PathBuf>,
    /// Cancel the move and restore the previous replicas
    #[arg(long)]
    pub cancel: bool,
    /// Start the move even if a target disk has too little free space; copying pauses when the disk
    /// is almost full
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub options: MoveOptions,
}

/// The flags of every command that starts replica moves.
#[derive(Debug, Clone, Copy, Args)]
pub struct MoveOptions {
    /// Wait until the data has moved, and show the progress
    #[arg(long, conflicts_with = "dry_run")]
    pub wait: bool,
    /// Show what would change without changing anything
    #[arg(long)]
    pub dry_run: bool,
}
