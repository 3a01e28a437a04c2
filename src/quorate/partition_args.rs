//! The flags of `quorate partition`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

use crate::completion::topics;

/// `quorate partition`.
#[derive(Debug, Subcommand)]
pub enum PartitionCommand {
    /// Show leader, replicas and offsets of a topic's partitions; with --why, how they got there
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
        /// Explain the state: the events that led to it, oldest first, and what would change it
        #[arg(long)]
        why: bool,
    },
    /// Move partitions to other brokers, or cancel their moves; clients go on meanwhile
    Reassign(ReassignArgs),
    /// List the moves that are under way, with their progress and reason
    #[command(after_help = "Example:\n  quorate partition moves --watch")]
    Moves {
        /// Show only the moves of this topic
        #[arg(add = topics())]
        topic: Option<String>,
    },
}

/// `quorate partition reassign`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true).args(["to", "plan", "cancel"]))]
#[command(after_help = "Examples:\n  \
    quorate partition reassign orders --to 2,3,4 --wait\n  \
    quorate partition reassign orders --partition 3 --cancel\n  \
    quorate partition reassign --plan plan.json\n\n\
    With balance=on the cluster may move a partition again after an hour; see `quorate cluster set`.")]
pub struct ReassignArgs {
    /// Name of the topic
    #[arg(add = topics(), required_unless_present = "plan", conflicts_with = "plan")]
    pub topic: Option<String>,
    /// Move only this partition [default: all of the topic]
    #[arg(short = 'p', long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..), conflicts_with = "plan")]
    pub partition: Option<i32>,
    /// Brokers of the replicas, the preferred leader first; for a whole topic they take turns as leaders
    #[arg(long, value_name = "N,N,…", value_delimiter = ',', conflicts_with_all = ["plan", "cancel"])]
    pub to: Vec<u32>,
    /// File with the targets, in the JSON of kafka-reassign-partitions
    #[arg(long, value_name = "FILE")]
    pub plan: Option<PathBuf>,
    /// Go back to the replicas from before the move
    #[arg(long)]
    pub cancel: bool,
    /// Move even if a disk lacks room; the copy then waits when the disk is almost full
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub options: MoveOptions,
}

/// The flags of every command that begins moves.
#[derive(Debug, Clone, Copy, Args)]
pub struct MoveOptions {
    /// Show the progress until the data has moved
    #[arg(long, conflicts_with = "dry_run")]
    pub wait: bool,
    /// Show what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}
