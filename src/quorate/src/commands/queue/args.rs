//! The flags of `quorate queue`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use quorate_types::parse_duration;

use crate::completion::{groups, topics};

/// `quorate queue`.
#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// Create a queue with retries and a dead-letter topic
    Create(CreateQueueArgs),
    /// List all queues
    #[command(after_help = "Example:\n  quorate queue list")]
    List,
    /// Show a queue's workers and the state of its records, like `quorate group describe`
    #[command(after_help = "Example:\n  quorate queue describe mailers")]
    Describe {
        /// Name of the queue
        #[arg(add = groups())]
        queue: String,
    },
    /// Deliver the records of a queue's dead letters again, to this queue only
    #[command(after_help = "Example:\n  quorate queue retry mailers\n\n\
        No letter is retried twice, so the command can be repeated after any failure. The letters \
        stay in the dead-letter topic.")]
    Retry {
        /// Name of the queue
        #[arg(add = groups())]
        queue: String,
    },
}

/// Where a new queue starts.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum QueueStartArg {
    /// At the first record that still exists
    #[value(alias = "earliest")]
    Beginning,
    /// After the last record
    #[value(alias = "latest")]
    End,
}

/// `quorate queue create`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate queue create mailers --topic jobs\n  \
    quorate queue create billing --topic orders --attempts 10 --backoff 30s --max-backoff 1h --key-order\n\n\
    If the queue exists, it keeps its positions, and the settings for which you give no flag. Use `quorate group` to \
    change other settings, and to reset or delete a queue.")]
pub struct CreateQueueArgs {
    /// Name of the queue
    pub queue: String,

    /// Topic to work on; can be repeated
    #[arg(long, required = true, add = topics())]
    pub topic: Vec<String>,

    /// Where the queue starts [default: the group setting share.auto.offset.reset, or else end]
    #[arg(long, value_name = "WHERE")]
    pub from: Option<QueueStartArg>,

    /// Number of failed deliveries after which a record is given up [default: 5]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000), value_name = "N")]
    pub attempts: Option<u32>,

    /// Wait after a record's first failed delivery, which doubles with each further one [default: 2s]
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    pub backoff: Option<Duration>,

    /// Longest wait between two deliveries [default: 1m, or --backoff if that is longer]
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    pub max_backoff: Option<Duration>,

    /// Topic for the records that are given up, which is created if it does not exist [default:
    /// QUEUE-dead-letters]
    #[arg(long, value_name = "TOPIC", add = topics())]
    pub dead_letter_topic: Option<String>,

    /// Deliver a record only after all earlier records with its key are finished
    #[arg(long)]
    pub key_order: bool,
}
