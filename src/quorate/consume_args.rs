//! The flags of `quorate consume`.

use clap::{Args, ValueEnum};
use quorate_record::Filter;
use quorate_types::Isolation;

use crate::completion::{groups, topics};
use crate::parse::{Start, start};

/// `quorate consume`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate consume demo --from beginning --exit-at-end\n  \
    quorate consume demo --from 2026-01-31T12:00:00Z --max 100\n  \
    quorate consume demo --format '{partition}/{offset} {key}: {value}'\n  \
    quorate consume demo --last 10 --where 'status = paid and total > 400'\n  \
    quorate consume demo --group readers\n\n\
    Which records to print (--where):\n  \
    status = paid        a field of the JSON value; a path: lines[0].sku\n  \
    key, value, header.NAME, partition, offset, time\n                       \
    these parts of the record\n  \
    = != < > <= >= ~     ~ matches a regular expression; combine with and, or, not, ( )\n  \
    any other text       is searched for in key, value and headers\n\n\
    Where to start (--from):\n  \
    beginning     the first record that still exists (or: earliest)\n  \
    end           only records that are written from now on (or: latest)\n  \
    42            this offset, in every partition\n  \
    a time        2026-01-31T12:00:00Z, 2026-01-31 (00:00 UTC) or @1795614975844\n                \
    (milliseconds since 1970): the first record at or after it\n\n\
    What to print (--format):\n  \
    json          one JSON object per line\n  \
    raw           the bytes of the values and nothing else\n  \
    a template    text with {topic} {partition} {offset} {key} {value} {headers}\n                \
    {timestamp} (RFC 3339) {timestamp_ms} and \\t \\n \\\\ {{ }};\n                \
    a new line follows each record\n\n\
    Consumer groups (--group):\n  \
    The members of a group share the partitions. Each continues at the group's committed offsets and \
    commits what it has printed. --from counts only for partitions without a committed offset, and \
    --exit-at-end stops at the end that a partition had when this member got it.")]
pub struct ConsumeArgs {
    /// Topics to read
    #[arg(required = true, add = topics())]
    pub topics: Vec<String>,

    /// Where to start: beginning, end, an offset or a time
    #[arg(long, value_parser = start, default_value = "end", value_name = "START")]
    pub from: Start,

    /// Exit at the end of the topics, as it was when the command started
    #[arg(long)]
    pub exit_at_end: bool,

    /// Print only records that match, as in 'status = paid and total > 400' or any text
    #[arg(long = "where", value_parser = Filter::parse, default_value = "", hide_default_value = true,
        conflicts_with = "group", value_name = "FILTER")]
    pub filter: Filter,

    /// Print the newest N records of all partitions, oldest first, and exit
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000),
        conflicts_with_all = ["from", "exit_at_end", "max", "group"])]
    pub last: Option<u32>,

    /// Exit after N records
    #[arg(short = 'n', long, value_name = "N")]
    pub max: Option<u64>,

    /// Read only this partition; repeatable
    #[arg(short = 'p', long, value_name = "N")]
    pub partition: Vec<u32>,

    /// Read as a member of this consumer group, and commit offsets
    #[arg(short = 'g', long, value_name = "NAME", add = groups())]
    pub group: Option<String>,

    /// What to print: json, raw or a template [default: {value}, or json with --output json]
    #[arg(short = 'f', long, value_name = "FORMAT")]
    pub format: Option<String>,

    /// Print TEXT for a null key or value in a template [default: nothing]
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    pub null_marker: String,

    /// Report records that cannot be decoded on stderr and skip them, instead of stopping
    #[arg(long)]
    pub skip_corrupt: bool,

    /// Which records of transactions to read: committed, or also uncommitted ones
    #[arg(long, value_enum, default_value_t = IsolationArg::Committed, value_name = "LEVEL", hide_possible_values = true)]
    pub isolation: IsolationArg,
}

/// Kafka's `isolation.level`, whose names are accepted too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum IsolationArg {
    /// Only records of committed transactions
    #[value(alias = "read_committed")]
    Committed,
    /// Also records of open and aborted transactions
    #[value(alias = "read_uncommitted")]
    Uncommitted,
}

impl From<IsolationArg> for Isolation {
    fn from(arg: IsolationArg) -> Self {
        match arg {
            IsolationArg::Committed => Self::Committed,
            IsolationArg::Uncommitted => Self::Uncommitted,
        }
    }
}
