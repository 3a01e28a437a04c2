//! `quorate consume` without a group or queue: reads partitions directly.

pub(crate) mod args;
mod decoder;
mod format;
mod group;
mod last;
mod queue;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use quorate_client::{
    Client, ClientError, Consumer, ConsumerOptions, RegistryClient, TopicPartition,
    TopicPartitionOffset,
};
use quorate_proto::v1::list_offsets_request::{Earliest, Latest, Position};
use quorate_types::{ErrorCode, Offset, PartitionId};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::client::{client, client_failure};
use crate::commands::consume::args::ConsumeArgs;
use crate::commands::consume::decoder::Decoder;
use crate::commands::consume::format::Format;
use crate::commands::reading::{
    find_offset, refuse_duplicates, skip_corrupt_records, skip_deleted_records, start_hint,
};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;
use crate::parse::{PATTERN_HINT, Start, topic_pattern};

/// The maximum number of partitions whose offsets are looked up concurrently.
const MAX_CONCURRENT_LOOKUPS: usize = 64;
/// The delay before a partition without a leader is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The time without output after which a notice explains that the command is waiting for new records.
const SILENCE_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// The start position in a partition, and the end offset at which `--exit-at-end` stops.
struct ReadRange {
    start: TopicPartitionOffset,
    end: Offset,
}

/// Validates the arguments, and returns the format in which records are printed.
fn record_format(output: OutputFormat, args: &ConsumeArgs) -> Result<Format, Failure> {
    let what = "cannot start reading";
    refuse_duplicates(what, "topic", &args.topics)?;
    refuse_duplicates(what, "partition", &args.partition)?;

    let template = match (&args.format, output) {
        (Some(format), _) => format,
        (None, OutputFormat::Json) => return Ok(Format::Json),
        (None, OutputFormat::Text) => "{value}",
    };
    let format = Format::parse(template, &args.null_marker)
        .map_err(|reason| Failure::usage("the value of --format is invalid", reason))?;
    if format.has_delivery_count() && args.queue.is_none() {
        let reason = "only the records of a queue have a {delivery_count}";
        let failure = Failure::usage("the value of --format is invalid", reason);
        return Err(failure.hint("add --queue NAME, or remove the field"));
    }
    if let Some(warning) = format.warning(template) {
        output::notice(warning);
    }
    Ok(format)
}

/// Lists the topics that match any of the patterns. Fails if there is none.
async fn matching_topics(client: &Client, patterns: &[String]) -> Result<Vec<String>, Failure> {
    let patterns = patterns.iter().map(|text| topic_pattern(text));
    let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
    let response = client.list_topics().await;
    let topics = response.map_err(|error| client_failure("cannot list topics", &error))?;

    let mut names: Vec<String> = topics.into_iter().map(|topic| topic.name).collect();
    names.retain(|name| patterns.iter().any(|pattern| pattern.is_match(name)));
    if names.is_empty() {
        return Err(Failure::new("cannot start reading", "no topic matches").hint(PATTERN_HINT));
    }
    Ok(names)
}

/// Lists the partitions to read.
async fn partitions_to_read(
    client: &Client,
    args: &ConsumeArgs,
) -> Result<Vec<TopicPartition>, Failure> {
    let mut partitions = Vec::new();
    for topic in &args.topics {
        let what = format!("cannot read {topic}");
        let response = client.topic(topic).await;
        let info = response.map_err(|error| client_failure(&what, &error))?;
        let count = u32::try_from(info.partitions.len()).unwrap_or(u32::MAX);

        let ids: Vec<u32> = match &args.partition[..] {
            [] => (0..count).collect(),
            ids => ids.to_vec(),
        };
        for partition in ids.into_iter().map(PartitionId::new) {
            if partition.get() >= count {
                return Err(Failure::new(what, partition.missing_message(topic, count)));
            }
            partitions.push(TopicPartition::new(topic.clone(), partition));
        }
    }
    Ok(partitions)
}

/// Asks the partition's leader for the start and end offsets.
async fn find_range(
    client: &Client,
    args: &ConsumeArgs,
    partition: &TopicPartition,
) -> Result<ReadRange, ClientError> {
    let offset = |position| find_offset(client, &partition.topic, partition.partition, position);
    let end = offset(Position::Latest(Latest {}))
        .await?
        .unwrap_or_default();
    let first = match args.start() {
        Start::Beginning => offset(Position::Earliest(Earliest {}))
            .await?
            .unwrap_or_default(),
        Start::End => end,
        Start::At(start) => start,
        Start::Time(time) => offset(Position::TimestampMs(time.millis()))
            .await?
            .unwrap_or(end),
    };

    let start = TopicPartitionOffset {
        topic: partition.topic.clone(),
        partition: partition.partition,
        offset: first,
    };
    Ok(ReadRange { start, end })
}

/// Returns whether a partition that fails with this error may become readable later.
fn is_temporary(error: &ClientError) -> bool {
    error.is_retriable() && error.code() != Some(ErrorCode::UnknownTopicOrPartition)
}

/// Retries [`find_range`] until it succeeds, while the other partitions are already being read. With `--exit-at-end`,
/// it gives up after one attempt.
async fn find_range_with_retries(
    client: &Client,
    args: &ConsumeArgs,
    partition: TopicPartition,
    lookups: &Semaphore,
) -> Result<ReadRange, Failure> {
    loop {
        let permit = lookups.acquire().await;
        match find_range(client, args, &partition).await {
            Ok(range) => return Ok(range),
            Err(error) if is_temporary(&error) && !args.exit_at_end => {}
            Err(error) => {
                let what = format!("cannot read {}-{}", partition.topic, partition.partition);
                return Err(client_failure(what, &error));
            }
        }
        drop(permit);
        sleep(RETRY_DELAY).await;
    }
}

pub(crate) async fn run(global: &Global, mut args: ConsumeArgs) -> Outcome {
    let format = record_format(global.output, &args)?;
    let has_position = args.group.is_some() || args.queue.is_some();
    if args.exit_at_end && args.start() == Start::End && !has_position {
        output::notice(
            "nothing will be printed, because reading starts at the end by default; add --from \
             beginning",
        );
    }

    let client = client(global)?.with_isolation(args.isolation.into());
    if args.regex {
        args.topics = matching_topics(&client, &args.topics).await?;
    }
    let needs_schemas = !args.raw && (format != Format::Raw || args.filter.is_some());
    let registry = needs_schemas.then(|| RegistryClient::for_cluster(&client));
    let decoder = &mut Decoder::new(registry, args.filter.clone());

    if let Some(group) = &args.group {
        return group::run(&client, &args, group, &format, decoder).await;
    }
    if let Some(queue) = &args.queue {
        return queue::run(&client, &args, queue, &format, decoder).await;
    }
    if let Some(count) = args.last {
        let partitions = partitions_to_read(&client, &args).await?;
        return last::print(&client, &args, &format, decoder, partitions, count as usize).await;
    }

    let has_printed = Cell::new(false);
    tokio::select! {
        outcome = read(&client, &args, &format, decoder, &has_printed) => outcome,
        // Without --from, existing records are not printed, which surprises new users.
        never = explain_silence(&args, &has_printed) => match never {},
        // Without this, `consume … | head` would end only when the next record arrives.
        () = output::stdout_closed() => Err(Failure::ClosedPipe),
    }
}

/// Prints a notice if stdout is a terminal and the command has only been waiting for new records. Never returns.
async fn explain_silence(args: &ConsumeArgs, has_printed: &Cell<bool>) -> Infallible {
    if args.start() == Start::End && !args.exit_at_end && io::stdout().is_terminal() {
        sleep(SILENCE_NOTICE_DELAY).await;
        if !has_printed.get() {
            output::notice(
                "waiting for new records; use --from beginning to print existing records, or \
                 --last 10 for the newest ones",
            );
        }
    }
    std::future::pending().await
}

async fn read(
    client: &Client,
    args: &ConsumeArgs,
    format: &Format,
    decoder: &mut Decoder,
    has_printed: &Cell<bool>,
) -> Outcome {
    let lookups = Semaphore::new(MAX_CONCURRENT_LOOKUPS);
    let partitions = partitions_to_read(client, args).await?.into_iter();
    let searches =
        partitions.map(|partition| find_range_with_retries(client, args, partition, &lookups));
    let mut ranges: FuturesUnordered<_> = searches.collect();

    let mut out = BufWriter::with_capacity(1 << 16, io::stdout());
    let mut remaining = args.max.unwrap_or(u64::MAX);
    let options = ConsumerOptions {
        skip_corrupt: args.skip_corrupt,
        ..ConsumerOptions::default()
    };
    let mut consumer = client.consumer(Vec::new(), options);
    // The partitions that are being read, with the offsets where `--exit-at-end` stops.
    let mut ends = BTreeMap::new();
    let mut outcome = Ok(());
    while remaining > 0 && !(ranges.is_empty() && ends.is_empty()) {
        let result = tokio::select! {
            Some(range) = ranges.next() => {
                match range.and_then(|range| range_to_read(args, range)) {
                    Ok(Some(ReadRange { start, end })) => {
                        ends.insert(start.topic_partition(), end);
                        consumer.assign([start]);
                    }
                    Ok(None) => {}
                    // Read the other partitions first, and report this failure at the end.
                    Err(failure) if args.exit_at_end => outcome = outcome.and(Err(failure)),
                    Err(failure) => return Err(failure),
                }
                continue;
            }
            consumed = consumer.poll(), if !ends.is_empty() => consumed,
        };
        let Some(result) = result else {
            break;
        };
        let consumed = match result {
            Ok(consumed) => consumed,
            Err(error) => {
                let (key, next) = skip_records(&mut consumer, error, args)?;
                if args.exit_at_end && ends.get(&key).is_some_and(|end| next >= *end) {
                    ends.remove(&key);
                }
                continue;
            }
        };

        let key = TopicPartition::new(consumed.topic.clone(), consumed.partition);
        let end = ends.get(&key).copied();
        if args.exit_at_end && end.is_none() {
            continue;
        }

        let until = if args.exit_at_end { end } else { None };
        let count = format
            .write_all(&mut out, decoder, &consumed, until, &mut remaining)
            .await?;
        has_printed.set(has_printed.get() || count > 0);
        if until.is_some_and(|end| consumed.next >= end) {
            ends.remove(&key);
        }
        // Show the records before waiting for more.
        out.flush().map_err(Failure::stdout)?;
    }
    outcome
}

/// Skips records that were deleted or cannot be decoded. Returns their partition and the next offset to read.
fn skip_records(
    consumer: &mut Consumer,
    error: ClientError,
    args: &ConsumeArgs,
) -> Result<(TopicPartition, Offset), Failure> {
    let Some((partition, next)) = skip_deleted_records(&error) else {
        return skip_corrupt_records(error, args.skip_corrupt);
    };
    let result = consumer.seek(&partition, next);
    result.map_err(|error| Failure::new("cannot continue reading", error))?;
    Ok((partition, next))
}

/// Returns the range, or `None` if `--exit-at-end` is set and the range is empty.
fn range_to_read(args: &ConsumeArgs, range: ReadRange) -> Result<Option<ReadRange>, Failure> {
    let start = &range.start;
    let end = range.end;
    if !args.exit_at_end || start.offset < end {
        return Ok(Some(range));
    }
    if start.offset == end {
        return Ok(None);
    }

    let topic = &start.topic;
    let partition = start.partition;
    let reason = format!("OFFSET_OUT_OF_RANGE: {topic}-{partition} ends at offset {end}");
    let what = format!("cannot read {topic} from offset {}", start.offset);
    Err(Failure::new(what, reason).hint(start_hint()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    #[test]
    fn wrong_arguments_are_wrong_usage() {
        let format_of = |given: &[&str]| {
            let all = ["quorate", "consume"].iter().chain(given);
            let cli = Cli::try_parse_from(all).unwrap();
            let Command::Consume(args) = cli.command else {
                panic!("{:?}", cli.command);
            };
            record_format(cli.global.output, &args)
        };
        assert!(format_of(&["t", "--partition", "0", "--partition", "1"]).is_ok());
        for (given, says) in [
            (&["t", "--format", "{bogus}"][..], "--format"),
            (
                &["t", "--partition", "0", "--partition", "0"],
                "partition 0",
            ),
            (&["t", "--format", "{delivery_count}"], "--queue"),
            (&["t", "u", "t"], "topic t"),
        ] {
            let failure = format_of(given).unwrap_err();
            assert_eq!(failure.exit_code(), 2, "{failure}");
            assert!(failure.to_string().contains(says), "{failure}");
        }
    }
}
