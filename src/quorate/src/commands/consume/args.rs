//! The flags of `quorate consume`.

use clap::{Args, ValueEnum};
use quorate_record::Filter;
use quorate_types::Isolation;

use crate::completion::{consumer_groups, queues, topics};
use crate::parse::{Start, filter, start};

/// `quorate consume`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate consume demo --from beginning --exit-at-end\n  \
    quorate consume demo --from 2026-01-31T12:00:00Z --max 100\n  \
    quorate consume demo --format '{partition}/{offset} {key}: {value}'\n  \
    quorate consume demo --last 10 --where 'status = paid and total > 400'\n  \
    quorate consume --regex 'orders.*' --from 1h\n  \
    quorate consume demo --group readers\n  \
    quorate consume demo --queue workers\n\n\
    Filters (--where):\n  \
    status = paid        compare a field of the JSON value; paths such as lines[0].sku work too\n  \
    key, value, header.NAME, partition, offset, time\n                       \
    use these names to compare other parts of the record\n  \
    = != < > <= >= ~     comparison operators; ~ matches a regular expression\n  \
    and, or, not, ( )    combine comparisons\n  \
    any other text       search for the text in the key, value and headers\n\n\
    Start positions (--from):\n  \
    beginning     the oldest retained record (alias: earliest)\n  \
    end           only records written from now on (alias: latest)\n  \
    42            this offset in every partition\n  \
    a time        the first record at or after 2026-01-31T12:00:00Z, 2026-01-31 (00:00 UTC)\n                \
    or @1795614975844 (milliseconds since 1970), or within an age such as 3h\n\n\
    Output formats (--format):\n  \
    json          one JSON object per line\n  \
    raw           the raw bytes of each value, without separators\n  \
    a template    text with the fields {topic} {partition} {offset} {key} {value} {headers}\n                \
    {timestamp} (RFC 3339) {timestamp_ms} and the escapes \\t \\n \\\\ {{ }};\n                \
    {key:hex} {value:hex} {key:base64} and {value:base64} encode the stored bytes;\n                \
    a newline is added after each record\n\n\
    Schemas:\n\
    Templates and --where see a key or value as JSON if it was written with a schema in the \
    registry. The formats json and raw keep its bytes, and json adds the fields key_json, \
    key_schema_id, value_json and value_schema_id, and for Protobuf key_message and \
    value_message.\n\n\
    Consumer groups (--group):\n\
    The members of a group divide the partitions among themselves. Each member resumes from the \
    group's committed offsets and commits the records that it has printed. --from applies only \
    to partitions without a committed offset. --exit-at-end stops at the end offset that each \
    partition had when it was assigned to this member.\n\n\
    Queues (--queue):\n\
    The workers of a queue divide the records among themselves, even within one partition. A \
    record is accepted once it has been printed; otherwise it is delivered again. --from can be \
    beginning or end, and applies only to partitions in which the queue has not started; without \
    it, the group setting share.auto.offset.reset applies. --exit-at-end stops when no record \
    waits for a worker, even if some are delayed or in progress elsewhere. The number of a \
    record's delivery is the template field {delivery_count}, and delivery_count in JSON.")]
pub struct ConsumeArgs {
    /// Topics to read
    #[arg(required = true, add = topics())]
    pub topics: Vec<String>,

    /// Treat the topics as regular expressions, and read the topics whose whole names match when
    /// the command starts
    #[arg(short = 'r', long)]
    pub regex: bool,

    /// Where to start: beginning, end, an offset or a time [default: end]
    #[arg(long, value_parser = start, value_name = "START")]
    pub from: Option<Start>,

    /// Exit after reading the records that existed when the command started
    #[arg(long)]
    pub exit_at_end: bool,

    /// Print only records that match a filter, such as 'status = paid and total > 400', or that
    /// contain the given text
    #[arg(long = "where", value_parser = filter, conflicts_with = "group", value_name = "FILTER")]
    pub filter: Option<Filter>,

    /// Print the newest N records across all partitions, oldest first, and exit
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000),
        conflicts_with_all = ["from", "exit_at_end", "max", "group"])]
    pub last: Option<u32>,

    /// Exit after N records
    #[arg(short = 'n', long, value_name = "N")]
    pub max: Option<u64>,

    /// Read only this partition; can be repeated
    #[arg(short = 'p', long, value_name = "N")]
    pub partition: Vec<u32>,

    /// Read as a member of this consumer group, and commit offsets
    #[arg(short = 'g', long, value_name = "NAME", add = consumer_groups())]
    pub group: Option<String>,

    /// Read as a worker of this queue, and accept each record after printing it
    #[arg(long, value_name = "NAME", add = queues(),
        conflicts_with_all = ["group", "filter", "last", "partition", "skip_corrupt"])]
    pub queue: Option<String>,

    /// Output format: json, raw or a template [default: {value}, or json with --output json]
    #[arg(short = 'f', long, value_name = "FORMAT")]
    pub format: Option<String>,

    /// Do not decode keys and values that name a schema in the registry
    #[arg(long)]
    pub raw: bool,

    /// Text that a template prints for a null key or value [default: empty]
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    pub null_marker: String,

    /// Skip records that cannot be decoded and report them on stderr, instead of exiting
    #[arg(long)]
    pub skip_corrupt: bool,

    /// Isolation level: `committed` hides the records of open and aborted transactions, and
    /// `uncommitted` includes them
    #[arg(long, value_enum, default_value_t = IsolationArg::Committed, value_name = "LEVEL", hide_possible_values = true)]
    pub isolation: IsolationArg,
}

impl ConsumeArgs {
    /// Where to start, unless the command reads a queue, which has its own default.
    pub(super) fn start(&self) -> Start {
        self.from.unwrap_or(Start::End)
    }
}

/// Kafka's `isolation.level`, whose names are accepted too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum IsolationArg {
    /// Hide the records of open and aborted transactions
    #[value(alias = "read_committed")]
    Committed,
    /// Include the records of open and aborted transactions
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
