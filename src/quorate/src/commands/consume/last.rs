//! `quorate consume --last N`: prints the newest records across all partitions, by reading backward from their ends.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};

use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_client::{Client, ConsumerOptions, Record, TopicPartition, TopicPartitionOffset};
use quorate_proto::v1::list_offsets_request::{Earliest, Latest, Position};
use quorate_types::{Offset, Timestamp};

use crate::client::client_failure;
use crate::commands::consume::args::ConsumeArgs;
use crate::commands::consume::decoder::{Decoded, Decoder};
use crate::commands::consume::format::{Format, PrintedRecord};
use crate::commands::reading::{find_offset, skip_corrupt_records};
use crate::failure::{Failure, Outcome};

/// The maximum number of partitions whose offsets are looked up concurrently.
const MAX_CONCURRENT_LOOKUPS: usize = 64;
/// Each round reads a window of offsets per partition. If too few records match, the window grows by this factor.
const WINDOW_GROWTH: u64 = 4;

/// The offsets of a partition that have not been read yet: `start..end`.
#[derive(Debug, Clone, Copy)]
struct UnreadRange {
    start: Offset,
    end: Offset,
    /// The timestamp of the first record read in the last round. The unread records precede that record.
    oldest_read: Option<Timestamp>,
}

/// A matching record that may be among the newest ones.
struct Candidate {
    sort_key: (Timestamp, TopicPartition, Offset),
    record: Record,
    decoded: Decoded,
}

/// Looks up the partition's start and end offsets.
async fn range(
    client: &Client,
    partition: TopicPartition,
) -> Result<(TopicPartition, UnreadRange), Failure> {
    let find = async |position| {
        let response = find_offset(client, &partition.topic, partition.partition, position).await;
        let offset =
            response.map_err(|error| client_failure(format!("cannot read {partition}"), &error));
        offset.map(Option::unwrap_or_default)
    };
    let range = UnreadRange {
        start: find(Position::Earliest(Earliest {})).await?,
        end: find(Position::Latest(Latest {})).await?,
        oldest_read: None,
    };
    Ok((partition, range))
}

/// Reads the last `window` unread offsets of each partition, and adds the matching records to `candidates`.
async fn read_back(
    client: &Client,
    args: &ConsumeArgs,
    decoder: &mut Decoder,
    window: u64,
    unread: &mut BTreeMap<TopicPartition, UnreadRange>,
    candidates: &mut Vec<Candidate>,
) -> Outcome {
    let options = ConsumerOptions {
        skip_corrupt: args.skip_corrupt,
        ..ConsumerOptions::default()
    };

    let mut ends = BTreeMap::new();
    let mut positions = Vec::new();
    for (partition, range) in unread
        .iter_mut()
        .filter(|(_, range)| range.start < range.end)
    {
        let begin = range
            .start
            .max(Offset::new(range.end.get().saturating_sub(window)));
        ends.insert(partition.clone(), range.end);
        positions.push(TopicPartitionOffset {
            topic: partition.topic.clone(),
            partition: partition.partition,
            offset: begin,
        });
        range.end = begin;
        range.oldest_read = None;
    }

    let mut consumer = client.consumer(positions, options);
    while !ends.is_empty() {
        let Some(result) = consumer.poll().await else {
            return Ok(());
        };
        let mut batch = match result {
            Ok(batch) => batch,
            Err(error) => {
                let (partition, next) = skip_corrupt_records(error, args.skip_corrupt)?;
                ends.retain(|other, end| *other != partition || next < *end);
                continue;
            }
        };

        let partition = TopicPartition::new(batch.topic.clone(), batch.partition);
        let Some(end) = ends.get(&partition).copied() else {
            continue;
        };
        for record in std::mem::take(&mut batch.records) {
            if let Some(range) = unread.get_mut(&partition) {
                range.oldest_read.get_or_insert(record.timestamp);
            }
            if record.offset < end
                && let Some(decoded) = decoder
                    .select(&partition.topic, partition.partition, &record)
                    .await?
            {
                candidates.push(Candidate {
                    sort_key: (record.timestamp, partition.clone(), record.offset),
                    record,
                    decoded,
                });
            }
        }

        if batch.next >= end {
            ends.remove(&partition);
            consumer.unassign(&partition);
        }
    }
    Ok(())
}

/// Prints the newest `count` matching records of the partitions, oldest first.
pub(crate) async fn print(
    client: &Client,
    args: &ConsumeArgs,
    format: &Format,
    decoder: &mut Decoder,
    partitions: Vec<TopicPartition>,
    count: usize,
) -> Outcome {
    let lookups = stream::iter(partitions).map(|partition| range(client, partition));
    let ranges = lookups
        .buffer_unordered(MAX_CONCURRENT_LOOKUPS)
        .try_collect()
        .await;
    let mut unread: BTreeMap<TopicPartition, UnreadRange> = ranges?;

    let mut candidates: Vec<Candidate> = Vec::new();
    let mut window = count as u64;
    loop {
        read_back(client, args, decoder, window, &mut unread, &mut candidates).await?;
        candidates.sort_by(|a, b| a.sort_key.cmp(&b.sort_key));
        candidates.drain(..candidates.len().saturating_sub(count));

        // Once there are enough candidates, a partition's unread records matter only if they may be newer than the
        // oldest candidate.
        let oldest_candidate = if candidates.len() == count {
            candidates.first().map(|candidate| candidate.sort_key.0)
        } else {
            None
        };
        unread.retain(|_, range| {
            range.start < range.end
                && (range.oldest_read.is_none() || range.oldest_read >= oldest_candidate)
        });
        if unread.is_empty() {
            break;
        }
        window = window.saturating_mul(WINDOW_GROWTH);
    }

    let mut out = BufWriter::new(io::stdout());
    for candidate in &candidates {
        let (_, partition, _) = &candidate.sort_key;
        let printed = PrintedRecord {
            topic: &partition.topic,
            partition: partition.partition.get(),
            record: &candidate.record,
            decoded: &candidate.decoded,
            delivery_count: None,
        };
        format.write(&mut out, &printed).map_err(Failure::stdout)?;
    }
    out.flush().map_err(Failure::stdout)
}
