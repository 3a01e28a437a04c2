//! `quorate produce --expect-offset`: writes the whole input as one batch, if the partition ends at the expected offset.

use std::collections::BTreeSet;

use quorate_client::{AppendError, AppendOptions, Appended, Client, TopicInfo, TopicPartition};
use quorate_record::partition_for_key;
use quorate_types::{ByteSize, Offset, PartitionId};
use serde_json::json;

use crate::client::client_failure;
use crate::commands::produce::args::ProduceArgs;
use crate::commands::produce::encoder::Encoder;
use crate::commands::produce::input::{
    common_headers, record_name, set_delivery_time, too_large, write_failure,
};
use crate::commands::produce::json_record::{InputRecord, ToRecord};
use crate::commands::produce::record_input::{self, InputError, MAX_RECORD_BYTES};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, counted};
use crate::stop::Stop;

/// The smallest size of a record in a batch. Counting it bounds the number of empty lines that are kept in memory.
const MIN_RECORD_BYTES: usize = 7;

pub(super) async fn run(
    global: &Global,
    client: &Client,
    args: &ProduceArgs,
    encoder: Encoder<'_>,
    topic: &TopicInfo,
    expected: Offset,
    mut stop: Stop,
) -> Outcome {
    let what = format!("nothing was written to {}", args.topic);
    let input = tokio::select! {
        input = read_input(args, encoder, &what) => input?,
        () = stop.wait() => return Err(Failure::new(what, "interrupted")),
    };
    if input.is_empty() {
        return Err(Failure::new(what, "the input has no records"));
    }

    let Some(id) = common_partition(args, &input, topic.partition_count()) else {
        let reason = format!(
            "--expect-offset writes to one partition, but the topic has {}, and the records have \
             no keys that all belong to the same one",
            topic.partition_count()
        );
        return Err(Failure::new(what, reason).hint("choose the partition with --partition"));
    };
    let partition = TopicPartition::new(&args.topic, id);
    let records: Vec<_> = input
        .iter()
        .map(|input| input.to_record(Some(id)))
        .collect();
    let options = AppendOptions {
        timeout: args.timeout,
        compression: args.compression.into(),
    };

    let what = format!("nothing was written to {partition}");
    let unknown = format!("the records may or may not have been written to {partition}");
    let retry_hint = format!(
        "run the same command again, which cannot duplicate them; after a conflict, read the \
         partition from offset {expected} to see whose records are there"
    );
    let result = tokio::select! {
        result = client.append_with(&partition, expected, &records, options) => result,
        () = stop.wait() => return Err(Failure::new(unknown, "interrupted").hint(retry_hint)),
    };

    match result {
        Ok(appended) => report(global, &partition, appended),
        Err(error @ AppendError::Conflict { end, .. }) => {
            if global.output == OutputFormat::Json {
                print_json(&partition, 0, end)?;
            }
            Err(Failure::conflict(what, error).hint(conflict_hint(&partition, expected, end)))
        }
        Err(AppendError::NotWritten(error)) => Err(write_failure(args, what, &error)),
        Err(AppendError::OutcomeUnknown(error)) => {
            Err(client_failure(unknown, &error).hint(retry_hint))
        }
    }
}

async fn read_input(
    args: &ProduceArgs,
    mut encoder: Encoder<'_>,
    what: &str,
) -> Result<Vec<InputRecord>, Failure> {
    let mut blocks = record_input::read(args)?;
    let headers = common_headers(args);

    let mut records = Vec::new();
    let mut bytes = 0;
    while let Some(block) = blocks.recv().await {
        for line in block.map_err(|error| Failure::new(what, error))? {
            let mut record = encoder.record(line).await.map_err(|error| {
                let reason = match error {
                    InputError::TooLarge => too_large().to_string(),
                    InputError::Malformed(reason) => reason.to_string(),
                };
                let name = record_name(args, records.len() as u64 + 1);
                Failure::new(what, format!("{name}: {reason}"))
            })?;
            record.headers.extend_from_slice(&headers);
            set_delivery_time(args, &mut record.headers);

            bytes += size(&record);
            if bytes > MAX_RECORD_BYTES {
                let limit = ByteSize(MAX_RECORD_BYTES as u64);
                let reason = format!(
                    "the input is larger than {limit}, the maximum for a write with --expect-offset"
                );
                return Err(Failure::new(what, reason));
            }
            records.push(record);
        }
    }
    Ok(records)
}

/// A lower bound for the bytes that a record takes in a batch.
fn size(record: &InputRecord) -> usize {
    let headers = record
        .headers
        .iter()
        .map(|header| header.key.len() + header.value.as_ref().map_or(0, |value| value.len()));
    MIN_RECORD_BYTES
        + record.key.as_deref().map_or(0, <[u8]>::len)
        + record.value.as_deref().map_or(0, <[u8]>::len)
        + headers.sum::<usize>()
}

/// The one partition that `--partition`, the records or the topic determine, if there is one. Records with neither a
/// partition nor a key go with the others.
fn common_partition(
    args: &ProduceArgs,
    records: &[InputRecord],
    count: u32,
) -> Option<PartitionId> {
    if let Some(partition) = args.partition {
        return Some(PartitionId::new(partition));
    }

    let mut partitions = BTreeSet::new();
    for record in records {
        let by_key = || Some(partition_for_key(record.key.as_deref()?, count));
        partitions.extend(record.partition.or_else(by_key));
    }
    match partitions.len() {
        0 if count == 1 => Some(PartitionId::ZERO),
        1 => partitions.pop_first(),
        _ => None,
    }
}

fn conflict_hint(partition: &TopicPartition, expected: Offset, end: Offset) -> String {
    let TopicPartition { topic, partition } = partition;
    if end < expected {
        return format!("check the topic and the partition, or use --expect-offset {end}");
    }
    format!(
        "read the newer records with `quorate consume {topic} --partition {partition} --from \
         {expected} --exit-at-end`, and then retry with --expect-offset {end}"
    )
}

fn report(global: &Global, partition: &TopicPartition, appended: Appended) -> Outcome {
    let Appended { offset, next } = appended;
    let count = next.get() - offset.get();
    match global.output {
        OutputFormat::Json => print_json(partition, count, next),
        OutputFormat::Text => output::line(format!(
            "{} written to {partition} at offset {offset}; the next offset to expect is {next}",
            counted(count, "record was", "records were")
        )),
    }
}

fn print_json(partition: &TopicPartition, written: u64, end: Offset) -> Outcome {
    output::json(&json!({
        "topic": partition.topic,
        "partition": partition.partition.get(),
        "written": written,
        "end_offset": end.get(),
    }))
}
