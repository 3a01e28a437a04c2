//! The flags of `quorate topic`.

use clap::{Args, Subcommand};
use quorate_config::TopicSettings;

use crate::commands::partition::args::MoveOptions;
use crate::completion::topics;
use crate::parse::{config_pair, no_partitions_flag, no_topic_flag};

/// Returns the names of the settings that `--config` accepts, for the help text.
pub(crate) fn topic_settings() -> String {
    let names = TopicSettings::names();
    names.collect::<Vec<_>>().join(", ")
}

/// `quorate topic`.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Create one or more topics
    Create(CreateArgs),
    /// List all topics, or those that match a pattern
    #[command(
        after_help = "Examples:\n  quorate topic list --output json\n  quorate topic list 'orders.*'"
    )]
    List {
        /// Regular expression that must match the whole name
        pattern: Option<String>,
        /// List the deleted topics that can still be restored instead
        #[arg(long)]
        deleted: bool,
    },
    /// Show each partition's leader, replicas and size, and the topic's non-default settings
    #[command(after_help = "Example:\n  \
        quorate topic describe demo\n\n\
        OLDEST is the age of a partition's oldest record. EXPIRES IN is the time until retention \
        next deletes records.")]
    Describe {
        /// Name of the topic
        #[arg(add = topics())]
        name: String,
        /// Show all settings, including those with default values
        #[arg(short = 'a', long)]
        all: bool,
        #[command(flatten)]
        no_flag: NoTopicFlag,
    },
    /// Change a topic's settings or replication factor
    Alter(AlterArgs),
    /// Add partitions to a topic
    #[command(after_help = "Example:\n  \
        quorate topic add-partitions orders 12\n\n\
        Consumer groups that subscribe to the topic read the new partitions from the beginning. \
        Adding partitions changes which partition a key maps to.")]
    AddPartitions {
        /// Name of the topic
        #[arg(add = topics())]
        name: String,
        /// New total number of partitions
        #[arg(value_name = "TOTAL", value_parser = clap::value_parser!(u32).range(1..))]
        partitions: u32,
        #[command(flatten)]
        no_flag: NoTopicFlag,
    },
    /// Delete the oldest records of a topic
    DeleteRecords(DeleteRecordsArgs),
    /// Delete a topic and all its records
    #[command(after_help = "Example:\n  quorate topic delete orders")]
    Delete {
        /// Name of the topic
        #[arg(add = topics())]
        name: String,
        #[command(flatten)]
        no_flag: NoTopicFlag,
        /// Skip the confirmation prompt, which appears only in a terminal
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Restore a deleted topic from the object store
    #[command(after_help = "Examples:\n  \
        quorate topic restore orders\n  \
        quorate topic restore orders --as old-orders\n\n\
        A topic with remote.storage.enable=true can be restored for the duration of the cluster \
        setting store-grace. Its uploaded records keep their offsets; later records and the \
        offsets of consumer groups are lost. `quorate topic list --deleted` shows the candidates.")]
    Restore {
        /// Name of the deleted topic; if several had this name, the one that was deleted last
        name: String,
        /// Give the restored topic this name instead
        #[arg(long = "as", value_name = "NEW")]
        new_name: Option<String>,
        #[command(flatten)]
        no_flag: NoTopicFlag,
    },
}

/// `quorate topic create`.
#[derive(Debug, Args)]
#[command(after_help = format!(
    "Examples:\n  \
     quorate topic create orders --partitions 6 --config min.insync.replicas=2\n  \
     quorate topic create payments refunds --if-not-exists\n\n\
     Durations and sizes are in milliseconds and bytes, unless they have a unit, as in \
     retention.ms=1h or retention.bytes=10GiB. The settings are: {}.",
    topic_settings()
))]
pub struct CreateArgs {
    /// Names of the topics; may contain a-z, A-Z, 0-9, '.', '_' and '-'
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,

    /// Succeed if a topic exists already, and leave its partitions and settings unchanged
    #[arg(long)]
    pub if_not_exists: bool,

    #[command(flatten)]
    pub no_flag: NoTopicFlag,

    /// Number of partitions
    #[arg(
        short = 'p',
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pub partitions: u32,

    /// Number of replicas per partition [default: 3, or the number of nodes if there are fewer]
    #[arg(short = 'r', long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub replication_factor: Option<u32>,

    /// A topic setting, using Kafka's setting name; can be repeated
    #[arg(short = 'c', long = "config", value_parser = config_pair, value_name = "KEY=VALUE")]
    pub config: Vec<(String, String)>,
}

/// `quorate topic alter`.
#[derive(Debug, Args)]
#[command(after_help = format!(
    "Examples:\n  \
     quorate topic alter orders --config min.insync.replicas=1 --unset segment.ms\n  \
     quorate topic alter orders --replication-factor 3 --wait\n\n\
     The topic remains available during the change. Durations and sizes are in milliseconds and \
     bytes, unless they have a unit, as in retention.ms=1h or retention.bytes=10GiB. The settings are: {}.",
    topic_settings()
))]
pub struct AlterArgs {
    /// Name of the topic
    #[arg(add = topics())]
    pub name: String,

    #[command(flatten)]
    pub no_flag: NoTopicFlag,

    /// Never set: the parser refuses every value.
    #[arg(long, hide = true, value_parser = no_partitions_flag)]
    pub partitions: Option<u32>,

    /// Change the number of replicas per partition; the cluster chooses the nodes
    #[arg(short = 'r', long, value_name = "N", conflicts_with_all = ["config", "unset"])]
    pub replication_factor: Option<u32>,

    #[command(flatten)]
    pub options: MoveOptions,

    /// Change a setting, using Kafka's setting name; can be repeated
    #[arg(short = 'c', long = "config", value_parser = config_pair, value_name = "KEY=VALUE")]
    pub config: Vec<(String, String)>,

    /// Remove an override, so that the topic inherits the cluster's default; can be repeated
    #[arg(long, value_name = "KEY")]
    pub unset: Vec<String>,

    /// Skip the confirmation prompt for a change that deletes records, which appears only in a
    /// terminal
    #[arg(short = 'y', long)]
    pub yes: bool,
}

/// `quorate topic delete-records`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate topic delete-records orders --partition 3 --before 1000\n  \
    quorate topic delete-records orders --all\n  \
    quorate topic delete-records orders --partition 3 --unreadable 5000\n\n\
    Consumers then start at the first remaining offset. Deleted records do not reappear after a \
    leader change.")]
#[group(id = "which", required = true, multiple = false, args = ["before", "all", "unreadable"])]
pub struct DeleteRecordsArgs {
    /// Name of the topic
    #[arg(add = topics())]
    pub name: String,

    #[command(flatten)]
    pub no_flag: NoTopicFlag,

    /// Delete records only in this partition; can be repeated [default: all partitions]
    #[arg(short = 'p', long, value_name = "N", value_parser = clap::value_parser!(u32).range(..=i64::from(i32::MAX)))]
    pub partition: Vec<u32>,

    /// Delete the partition's records before this offset
    #[arg(long, value_name = "OFFSET", requires = "partition", value_parser = clap::value_parser!(u64).range(..=i64::MAX as u64))]
    pub before: Option<u64>,

    /// Give up only the records of the missing or damaged objects at this offset of the object store, so that consumers skip them
    #[arg(long, value_name = "OFFSET", requires = "partition", value_parser = clap::value_parser!(u64).range(..=i64::MAX as u64))]
    pub unreadable: Option<u64>,

    /// Delete all records that are currently committed
    #[arg(long)]
    pub all: bool,

    /// Skip the confirmation prompt, which appears only in a terminal
    #[arg(short = 'y', long)]
    pub yes: bool,
}

/// Catches `--topic NAME`, as Kafka's tools have it, to say that the name needs no flag.
#[derive(Debug, Args)]
pub struct NoTopicFlag {
    /// Never set: the parser refuses every value.
    #[arg(long, hide = true, value_parser = no_topic_flag)]
    pub topic: Option<String>,
}
