//! The flags of `quorate bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_config::parse_duration as duration;

use crate::completion::topics;
use crate::parse::config_pair;
use crate::produce_args::{AcksArg, CompressionArg};

/// The longest run.
const LONGEST: Duration = Duration::from_secs(24 * 3_600);

/// `quorate bench`.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure write throughput, and the latency until a record is acknowledged
    #[command(after_help = "Examples:\n  \
        quorate bench produce --record-size 1000 --producers 2\n  \
        quorate bench produce --rate 1000 --duration 30s      latency at a steady rate\n  \
        quorate bench produce --one-per-request               each record a request of its own")]
    Produce(ProduceBench),
    /// Measure read throughput, from the beginning of a topic to its end
    #[command(after_help = "Examples:\n  \
        quorate bench consume --records 1000000    fills a temporary topic first\n  \
        quorate bench consume --topic demo --consumers 3")]
    Consume(ConsumeBench),
    /// Measure the latency from a producer to a consumer
    #[command(after_help = "Example:\n  quorate bench end-to-end --rate 5000 --duration 20s")]
    EndToEnd(EndToEndBench),
    /// Measure transactions a second, and the latency until one is committed
    #[command(
        after_help = "Each transaction writes to several partitions and commits an offset.\n\n\
        Examples:\n  \
        quorate bench transactions\n  \
        quorate bench transactions --rate 1000 --read    also the time until readers have the records"
    )]
    Transactions(TransactionsBench),
    /// Measure how long clients wait when leaders change, and check that no acknowledged record is lost
    #[command(after_help = "Examples:\n  \
        quorate bench failover --duration 30s      only watches; kills nothing\n  \
        quorate bench failover --kill --kills 5    kills nodes of a running `quorate dev`")]
    Failover(FailoverBench),
}

/// The topic of a run.
#[derive(Debug, Args)]
#[command(next_help_heading = "Topic")]
pub struct TopicArgs {
    /// Use this existing topic [default: a new one, deleted at the end]
    #[arg(
        long,
        conflicts_with_all = ["partitions", "replication_factor", "config", "keep_topic"],
        add = topics()
    )]
    pub topic: Option<String>,

    /// Do not delete the new topic at the end
    #[arg(long)]
    pub keep_topic: bool,

    /// Partitions of the new topic
    #[arg(
        long,
        value_name = "N",
        default_value_t = 6,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    pub partitions: u32,

    /// Replicas of each partition [default: 3, or the number of brokers if there are fewer]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub replication_factor: Option<u32>,

    /// A setting of the new topic, by Kafka's name; repeatable
    #[arg(long = "config", value_parser = config_pair, value_name = "KEY=VALUE")]
    pub config: Vec<(String, String)>,
}

/// The length of a run.
#[derive(Debug, Args)]
pub struct LengthArgs {
    /// Measure for this long [default: 10s; with --records at most 10m]
    #[arg(long, value_parser = run_duration, value_name = "TIME")]
    pub duration: Option<Duration>,

    /// Stop after N measured records
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    pub records: Option<u64>,

    /// Send records for this long before the measurement starts
    #[arg(long, value_parser = warm_up, default_value = "1s", value_name = "TIME")]
    pub warm_up: Duration,
}

/// How records are written.
#[derive(Debug, Args)]
#[command(next_help_heading = "Writing")]
pub struct WriteArgs {
    /// Size of a record's value, which is random; records have no key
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

    /// Count a record as written when all in-sync replicas have it (all), when the leader has it
    /// (1), or as soon as it is sent (0)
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

    /// Size of a full batch; one of 256 KiB is sent as soon as fewer than five are unacknowledged
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..=16 << 20), value_name = "BYTES")]
    pub batch_size: u32,

    /// Send a smaller batch after it has waited this long for more records
    #[arg(long, value_parser = warm_up, default_value = "5ms", value_name = "TIME")]
    pub linger: Duration,

    /// Unacknowledged records of a producer, after which it waits [default: 16 MiB of records, at
    /// most 100000; 1000 with --one-per-request]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000), value_name = "N")]
    pub max_in_flight: Option<u32>,
}

/// `quorate bench produce`.
#[derive(Debug, Args)]
pub struct ProduceBench {
    #[command(flatten)]
    pub length: LengthArgs,

    /// Records per second of all producers together. Latencies then run from the time at which a
    /// record is due, so that a stall counts for every record that it delays [default: as fast as
    /// records are acknowledged, with latencies from the send]
    #[arg(long, value_parser = rate, value_name = "N")]
    pub rate: Option<f64>,

    /// Send each record as a request of its own, pipelined on one ProduceStream, to partitions that
    /// the connected node leads; without batches and idempotence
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
    /// Read at most N records; a new topic is filled with as many [default: all; 1000000 in a new
    /// topic]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    pub records: Option<u64>,

    /// Read for at most this long
    #[arg(long, value_parser = run_duration, default_value = "10m", value_name = "TIME")]
    pub duration: Duration,

    /// Read for this long before the measurement starts
    #[arg(long, value_parser = warm_up, default_value = "0s", value_name = "TIME")]
    pub warm_up: Duration,

    /// Size of a record's value in a new topic
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    pub record_size: u32,

    /// Compress the batches of a new topic with lz4, zstd, snappy or gzip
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
    /// Number of consumers, each with its own connections; they share the partitions
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    pub consumers: u16,

    /// Largest response to a fetch
    #[arg(long, default_value_t = 1 << 20, value_parser = clap::value_parser!(u32).range(1..=64 << 20), value_name = "BYTES")]
    pub fetch_size: u32,
}

/// `quorate bench end-to-end`.
#[derive(Debug, Args)]
pub struct EndToEndBench {
    #[command(flatten)]
    pub length: LengthArgs,

    /// Records per second of all producers together; latencies run from the time at which a record
    /// is due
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

    /// Transactions per second [default: as many as possible]
    #[arg(long, value_parser = rate, value_name = "N")]
    pub rate: Option<f64>,

    /// Transactions that may be open at the same time
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub producers: u16,

    /// Records in each transaction, each for another partition
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub writes: u32,

    /// Size of a record's value
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub record_size: u32,

    /// Also measure the time from the answer to a commit until a committed reader has its records
    #[arg(long)]
    pub read: bool,

    #[command(flatten)]
    pub topic: TopicArgs,
}

/// `quorate bench failover`.
#[derive(Debug, Args)]
pub struct FailoverBench {
    /// Measure for at most this long [default: 30s; with --kill 1m for each kill]
    #[arg(long, value_parser = run_duration, value_name = "TIME")]
    pub duration: Option<Duration>,

    /// Write for this long before the measurement starts
    #[arg(long, value_parser = warm_up, default_value = "1s", value_name = "TIME")]
    pub warm_up: Duration,

    /// Records per second over all partitions, written with acks=all
    #[arg(long, value_parser = rate, default_value = "2000", value_name = "N")]
    pub rate: f64,

    /// Kill nodes of a running `quorate dev` in turn with SIGKILL. Each is started again, and the
    /// next is killed when all replicas are in sync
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

    /// Kill the active controller's node too, when its turn comes
    #[arg(long, requires = "kill")]
    pub controller: bool,

    /// Kill nodes of the `quorate dev` with this data directory [default: the one that --bootstrap
    /// names]
    #[arg(long, requires = "kill", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub topic: TopicArgs,
}

/// Parses a rate in records per second.
fn rate(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(rate) if (0.001..=1e8).contains(&rate) => Ok(rate),
        _ => Err("must be records per second, from 0.001 to 100000000".to_owned()),
    }
}

/// Parses a duration above 0 and up to [`LONGEST`].
fn run_duration(text: &str) -> Result<Duration, String> {
    match warm_up(text)? {
        Duration::ZERO => Err("must be more than 0s".to_owned()),
        duration => Ok(duration),
    }
}

/// Parses a duration up to [`LONGEST`], which may be 0.
fn warm_up(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        long if long > LONGEST => Err("must be at most 24h".to_owned()),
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
        assert_eq!(run_duration("24h"), Ok(LONGEST));
        assert!(run_duration("25h").is_err());
        assert!(run_duration("0s").is_err());
        assert_eq!(warm_up("0s"), Ok(Duration::ZERO));
    }
}
