//! The flags of `quorate bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_types::InvalidValue;
use quorate_types::parse_duration as duration;

use crate::commands::produce::args::{AcksArg, CompressionArg};
use crate::completion::topics;
use crate::parse::config_pair;

/// The maximum duration of a run.
const MAX_DURATION: Duration = Duration::from_secs(24 * 3_600);

/// `quorate bench`.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure write throughput and acknowledgment latency
    #[command(after_help = "Examples:\n  \
        quorate bench produce --record-size 1000 --producers 2\n  \
        quorate bench produce --rate 1000 --duration 30s    # measure latency at a steady rate\n  \
        quorate bench produce --one-per-request             # send one request per record")]
    Produce(ProduceBench),
    /// Measure read throughput by reading a topic from beginning to end
    #[command(after_help = "Examples:\n  \
        quorate bench consume --records 1000000    # fill a temporary topic, then read it\n  \
        quorate bench consume --topic demo --consumers 3")]
    Consume(ConsumeBench),
    /// Measure the latency from producer to consumer
    #[command(after_help = "Example:\n  quorate bench end-to-end --rate 5000 --duration 20s")]
    EndToEnd(EndToEndBench),
    /// Measure transactions per second and commit latency
    #[command(
        after_help = "Each transaction writes to several partitions and commits an offset.\n\n\
            Examples:\n  \
            quorate bench transactions\n  \
            quorate bench transactions --rate 1000 --read    # also measure the latency to consumers"
    )]
    Transactions(TransactionsBench),
    /// Measure how fast the workers of a queue accept records, and verify that none is missing
    #[command(
        after_help = "A temporary topic is filled before the measurement starts. The latency is the \
            time from sending an accept to its answer.\n\n\
            Examples:\n  \
            quorate bench queue --partitions 30\n  \
            quorate bench queue --partitions 30 --rate 15000    # measure latency at a steady rate\n  \
            quorate bench queue --partitions 1 --workers 100 --at-a-time 1\n  \
            quorate bench queue --keys 1000                     # keep the order of each key"
    )]
    Queue(QueueBench),
    /// Measure how long a failover delays writes, and verify that no acknowledged record is lost
    #[command(after_help = "Examples:\n  \
        quorate bench failover --duration 30s      # observe failovers without causing any\n  \
        quorate bench failover --kill --kills 5    # kill nodes of a running `quorate dev` cluster")]
    Failover(FailoverBench),
}

/// The topic of a run.
#[derive(Debug, Args)]
#[command(next_help_heading = "Topic")]
pub struct TopicArgs {
    /// Use this existing topic [default: create a temporary topic and delete it afterward]
    #[arg(
        long,
        conflicts_with_all = ["partitions", "replication_factor", "config", "keep_topic"],
        add = topics()
    )]
    pub topic: Option<String>,

    /// Keep the temporary topic after the run
    #[arg(long)]
    pub keep_topic: bool,

    /// Number of partitions of the temporary topic
    #[arg(
        long,
        value_name = "N",
        default_value_t = 6,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    pub partitions: u32,

    /// Number of replicas per partition [default: 3, or the number of nodes if there are fewer]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub replication_factor: Option<u32>,

    /// A setting for the temporary topic, using Kafka's setting name; can be repeated
    #[arg(long = "config", value_parser = config_pair, value_name = "KEY=VALUE")]
    pub config: Vec<(String, String)>,
}

/// The length of a run.
#[derive(Debug, Args)]
pub struct LengthArgs {
    /// How long to measure [default: 10s, or at most 10m with --records]
    #[arg(long, value_parser = run_duration, value_name = "TIME")]
    pub duration: Option<Duration>,

    /// Stop after measuring N records
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    pub records: Option<u64>,

    /// How long to write before the measurement starts
    #[arg(long, value_parser = duration_or_zero, default_value = "1s", value_name = "TIME")]
    pub warm_up: Duration,
}

/// How records are written.
#[derive(Debug, Args)]
#[command(next_help_heading = "Writing")]
pub struct WriteArgs {
    /// Size of each record's value; values are random, and records have no key
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    pub record_size: u32,

    /// Number of producers, each with its own connections
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    pub producers: u16,

    /// When a record counts as written: once all in-sync replicas have it (all), once the leader
    /// has it (1), or as soon as it is sent (0)
    #[arg(
        long,
        value_enum,
        default_value_t = AcksArg::All,
        allow_negative_numbers = true,
        value_name = "all|1|0",
        hide_possible_values = true
    )]
    pub acks: AcksArg,

    /// Compress batches with lz4, zstd, snappy or gzip
    #[arg(
        short = 'z',
        long,
        value_enum,
        default_value_t = CompressionArg::None,
        value_name = "CODEC",
        hide_possible_values = true
    )]
    pub compression: CompressionArg,

    /// Maximum batch size. A batch that has reached 256 KiB is sent as soon as fewer than five
    /// batches are in flight
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..=16 << 20), value_name = "BYTES")]
    pub batch_size: u32,

    /// How long to wait for more records before sending a batch that is not full
    #[arg(long, value_parser = duration_or_zero, default_value = "5ms", value_name = "TIME")]
    pub linger: Duration,

    /// Maximum number of unacknowledged records per producer [default: as many as fit in 16 MiB, up
    /// to 100000; 1000 with --one-per-request]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000), value_name = "N")]
    pub max_in_flight: Option<u32>,
}

/// `quorate bench produce`.
#[derive(Debug, Args)]
pub struct ProduceBench {
    #[command(flatten)]
    pub length: LengthArgs,

    /// Target rate in records per second, across all producers. Latency is then measured from each
    /// record's scheduled send time, so a stall counts against every record that it delays
    /// [default: unlimited, with latency measured from the actual send time]
    #[arg(long, value_parser = rate, value_name = "N")]
    pub rate: Option<f64>,

    /// Send each record in its own request, without batching or idempotence. Requests are pipelined
    /// on one ProduceStream and go to partitions that the connected node leads
    #[arg(long, conflicts_with_all = ["batch_size", "linger"])]
    pub one_per_request: bool,

    #[command(flatten)]
    pub write: WriteArgs,
    #[command(flatten)]
    pub topic: TopicArgs,
}

/// `quorate bench consume`.
#[derive(Debug, Args)]
pub struct ConsumeBench {
    /// Maximum number of records to read; a temporary topic is first filled with this many
    /// [default: all records, or 1000000 for a temporary topic]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    pub records: Option<u64>,

    /// Maximum time to read
    #[arg(long, value_parser = run_duration, default_value = "10m", value_name = "TIME")]
    pub duration: Duration,

    /// How long to read before the measurement starts
    #[arg(long, value_parser = duration_or_zero, default_value = "0s", value_name = "TIME")]
    pub warm_up: Duration,

    /// Size of each record's value in the temporary topic
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    pub record_size: u32,

    /// Compress the batches in the temporary topic with lz4, zstd, snappy or gzip
    #[arg(
        short = 'z',
        long,
        value_enum,
        default_value_t = CompressionArg::None,
        value_name = "CODEC",
        hide_possible_values = true
    )]
    pub compression: CompressionArg,

    #[command(flatten)]
    pub read: ReadArgs,
    #[command(flatten)]
    pub topic: TopicArgs,
}

/// How records are read.
#[derive(Debug, Args)]
#[command(next_help_heading = "Reading")]
pub struct ReadArgs {
    /// Number of consumers, each with its own connections; the partitions are divided among them
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    pub consumers: u16,

    /// Maximum size of a fetch response
    #[arg(long, default_value_t = 1 << 20, value_parser = clap::value_parser!(u32).range(1..=64 << 20), value_name = "BYTES")]
    pub fetch_size: u32,
}

/// `quorate bench end-to-end`.
#[derive(Debug, Args)]
pub struct EndToEndBench {
    #[command(flatten)]
    pub length: LengthArgs,

    /// Target rate in records per second, across all producers. Latency is measured from each
    /// record's scheduled send time
    #[arg(long, value_parser = rate, default_value = "1000", value_name = "N")]
    pub rate: f64,

    #[command(flatten)]
    pub write: WriteArgs,
    #[command(flatten)]
    pub read: ReadArgs,
    #[command(flatten)]
    pub topic: TopicArgs,
}

/// `quorate bench transactions`. Its records are transactions.
#[derive(Debug, Args)]
pub struct TransactionsBench {
    #[command(flatten)]
    pub length: LengthArgs,

    /// Target rate in transactions per second [default: unlimited]
    #[arg(long, value_parser = rate, value_name = "N")]
    pub rate: Option<f64>,

    /// Maximum number of concurrent transactions
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub producers: u16,

    /// Number of records per transaction, each written to a different partition
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub writes: u32,

    /// Size of each record's value
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub record_size: u32,

    /// Also measure the time from the commit response until a read-committed consumer receives the
    /// records
    #[arg(long)]
    pub read: bool,

    #[command(flatten)]
    pub topic: TopicArgs,
}

/// `quorate bench queue`. It always uses a temporary topic.
#[derive(Debug, Args)]
#[command(mut_arg("topic", |arg| arg.hide(true)))]
pub struct QueueBench {
    /// Maximum time to measure [default: 10s, or 10m with --records]
    #[arg(long, value_parser = run_duration, value_name = "TIME")]
    pub duration: Option<Duration>,

    /// Number of records to write first; the run ends when all are accepted [default: 1000000, or
    /// as many as --rate allows]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000), value_name = "N")]
    pub records: Option<u64>,

    /// How long to accept records before the measurement starts
    #[arg(long, value_parser = duration_or_zero, default_value = "0s", value_name = "TIME")]
    pub warm_up: Duration,

    /// Target rate in accepted records per second, across all workers [default: unlimited]
    #[arg(long, value_parser = rate, value_name = "N")]
    pub rate: Option<f64>,

    /// Number of workers
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub workers: u16,

    /// Maximum number of records that each worker has at a time
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub at_a_time: u32,

    /// Size of each record's value
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub record_size: u32,

    /// Give the records N different keys, and keep the order of each key (share.key.order)
    /// [default: no keys]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub keys: Option<u32>,

    #[command(flatten)]
    pub topic: TopicArgs,
}

/// `quorate bench failover`.
#[derive(Debug, Args)]
pub struct FailoverBench {
    /// Maximum time to measure [default: 30s, or 1m per kill with --kill]
    #[arg(long, value_parser = run_duration, value_name = "TIME")]
    pub duration: Option<Duration>,

    /// How long to write before the measurement starts
    #[arg(long, value_parser = duration_or_zero, default_value = "1s", value_name = "TIME")]
    pub warm_up: Duration,

    /// Target rate in records per second, across all partitions; records are written with acks=all
    #[arg(long, value_parser = rate, default_value = "2000", value_name = "N")]
    pub rate: f64,

    /// Kill the nodes of a running `quorate dev` cluster with SIGKILL, one at a time. Each node is
    /// restarted, and all replicas must be back in sync before the next kill
    #[arg(long)]
    pub kill: bool,

    /// Number of kills
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        requires = "kill",
        value_parser = clap::value_parser!(u32).range(1..=1_000)
    )]
    pub kills: u32,

    /// Include the active controller among the nodes to kill
    #[arg(long, requires = "kill")]
    pub controller: bool,

    /// Kill nodes of the `quorate dev` cluster that uses this data directory [default: the cluster
    /// at --bootstrap]
    #[arg(long, requires = "kill", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub topic: TopicArgs,
}

/// Parses a rate in records per second.
fn rate(text: &str) -> Result<f64, InvalidValue> {
    match text.parse() {
        Ok(rate) if (0.001..=1e8).contains(&rate) => Ok(rate),
        _ => Err("must be a rate between 0.001 and 100000000 per second".into()),
    }
}

/// Parses a duration above 0 and up to [`MAX_DURATION`].
fn run_duration(text: &str) -> Result<Duration, InvalidValue> {
    match duration_or_zero(text)? {
        Duration::ZERO => Err("must be more than 0s".into()),
        duration => Ok(duration),
    }
}

/// Parses a duration up to [`MAX_DURATION`], which may be 0.
fn duration_or_zero(text: &str) -> Result<Duration, InvalidValue> {
    match duration(text)? {
        duration if duration > MAX_DURATION => Err("must be at most 24h".into()),
        duration => Ok(duration),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_durations_have_bounds() {
        assert_eq!(rate("0.5"), Ok(0.5));
        for wrong in ["0", "-1", "NaN", "inf", "fast", "1e9"] {
            assert!(rate(wrong).is_err(), "{wrong:?}");
        }
        assert_eq!(run_duration("24h"), Ok(MAX_DURATION));
        assert!(run_duration("25h").is_err());
        assert!(run_duration("0s").is_err());
        assert_eq!(duration_or_zero("0s"), Ok(Duration::ZERO));
    }
}
