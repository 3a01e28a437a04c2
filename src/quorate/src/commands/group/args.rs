//! The flags of `quorate group`.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_config::GROUP_SETTINGS;
use quorate_types::{Offset, Timestamp, parse_duration};

use crate::completion::{groups, topics};
use crate::parse::{config_pair, offset, time};

/// `quorate group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List all consumer groups and queues
    #[command(after_help = "Example:\n  quorate group list --output json")]
    List,
    /// Show a group's members with their protocols and partitions, its committed offsets and lag,
    /// and its settings if any is set. For a queue, show its workers and the state of its records
    #[command(after_help = "Example:\n  quorate group describe billing\n\n\
        The records of a queue:\n  \
        WAITING           wait for a worker\n  \
        IN PROGRESS       are with a worker\n  \
        DELAYED           wait for the end of a backoff, or for their delivery time\n  \
        HELD BACK         wait for an earlier record with the same key\n  \
        LETTERS PENDING   were given up, but their dead letters are not written yet\n  \
        GIVEN UP          were rejected or reached the delivery limit, in total since the last reset")]
    Describe {
        /// Name of the group
        #[arg(add = groups())]
        group: String,
    },
    /// Change the settings of a group, which does not have to exist yet
    Alter(AlterGroupArgs),
    /// Show all settings of a group, or list the groups that have settings
    #[command(after_help = "Examples:\n  quorate group settings billing\n  quorate group settings")]
    Settings {
        /// Name of the group, which does not have to exist
        #[arg(add = groups())]
        group: Option<String>,
    },
    /// Change the committed offsets of a group that has no members; use --dry-run to preview the
    /// change
    ResetOffsets(ResetArgs),
    /// Delete groups that have no members, including their committed offsets
    #[command(after_help = "Example:\n  quorate group delete billing")]
    Delete {
        /// Names of the groups
        #[arg(required = true, add = groups())]
        groups: Vec<String>,
        /// Skip the confirmation prompt, which appears only in a terminal
        #[arg(short = 'y', long)]
        yes: bool,
    },
}

/// Returns the names of the settings that `--config` accepts, for the help text.
fn group_settings() -> String {
    let names: Vec<_> = GROUP_SETTINGS.iter().map(|setting| setting.name).collect();
    names.join(", ")
}

/// `quorate group alter`.
#[derive(Debug, Args)]
#[command(after_help = format!(
    "Examples:\n  \
     quorate group alter billing --config consumer.session.timeout.ms=10000\n  \
     quorate group alter billing --unset consumer.session.timeout.ms\n\n\
     Durations are in milliseconds, unless they have a unit, as in 30s. The settings are: {}.",
    group_settings()
))]
pub struct AlterGroupArgs {
    /// Name of the group
    #[arg(add = groups())]
    pub group: String,

    /// Change a setting, using Kafka's setting name; can be repeated
    #[arg(long = "config", value_parser = config_pair, value_name = "KEY=VALUE")]
    pub config: Vec<(String, String)>,

    /// Reset a setting to its default; can be repeated
    #[arg(long, value_name = "KEY")]
    pub unset: Vec<String>,
}

/// `quorate group reset-offsets`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate group reset-offsets billing --topic orders --to-earliest --dry-run\n  \
    quorate group reset-offsets billing --topic orders --to-timestamp 2026-01-31T12:00:00Z\n  \
    quorate group reset-offsets billing --topic orders --partition 2 --shift-by -100\n  \
    quorate group reset-offsets billing --all-topics --by-duration 2h\n\n\
    An offset outside a partition's log is adjusted to the start or the end of the log. If the \
    group does not exist, it is created. A queue forgets the state of its records in the \
    partitions that are reset, and delivers all records from the new offset, including those that \
    were already accepted.")]
pub struct ResetArgs {
    /// Name of the group
    #[arg(add = groups())]
    pub group: String,

    /// Reset the offsets of this topic; can be repeated
    #[arg(long, required_unless_present = "all_topics", add = topics())]
    pub topic: Vec<String>,

    /// Reset the offsets of every topic for which the group has committed offsets
    #[arg(long, conflicts_with_all = ["topic", "partition"])]
    pub all_topics: bool,

    /// Reset only this partition of the topic; can be repeated
    #[arg(short = 'p', long, value_name = "N")]
    pub partition: Vec<u32>,

    /// Show what would change without changing anything
    #[arg(long)]
    pub dry_run: bool,

    /// Accepted for compatibility with Kafka's tool; has no effect
    #[arg(long, hide = true, conflicts_with = "dry_run")]
    pub execute: bool,

    #[command(flatten)]
    pub to: ResetTo,
}

/// The new offsets.
#[derive(Debug, Args)]
#[command(next_help_heading = "New offset (choose one)")]
#[group(required = true, multiple = false)]
pub struct ResetTo {
    /// Reset to this offset
    #[arg(long, value_parser = offset, allow_negative_numbers = true, value_name = "N")]
    pub to_offset: Option<Offset>,

    /// Reset to the oldest retained record
    #[arg(long)]
    pub to_earliest: bool,

    /// Reset to the end of the log, after the last record
    #[arg(long)]
    pub to_latest: bool,

    /// Reset to the first record at or after this time, or to the end if there is none. Accepts
    /// 2026-01-31T12:00:00Z, 2026-01-31 (00:00 UTC), milliseconds since 1970, or an age such as 3h
    #[arg(long, value_parser = time, value_name = "TIME")]
    pub to_timestamp: Option<Timestamp>,

    /// Reset to the first record within this period before now, such as 30m, 2h or 7d, or to the
    /// end if there is none
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    pub by_duration: Option<Duration>,

    /// Keep the committed offset, adjusting it if it is outside the log; reset to the end if no
    /// offset is committed
    #[arg(long)]
    pub to_current: bool,

    /// Move the committed offset forward by N records, or backward if N is negative
    #[arg(long, allow_negative_numbers = true, value_name = "N")]
    pub shift_by: Option<i64>,
}
