//! Helpers for the commands that read partitions: looking up offsets, and continuing or failing after an error.

use std::collections::BTreeSet;
use std::fmt::Display;

use quorate_client::{Client, ClientError, TopicPartition};
use quorate_proto::v1::list_offsets_request::Position;
use quorate_types::{ErrorCode, Offset, PartitionId, Timestamp};

use crate::client::client_failure;
use crate::failure::{Failure, Outcome};
use crate::output;

/// Rejects a topic or partition that is specified twice, because it would be read twice. `noun` is "topic" or
/// "partition".
pub(crate) fn refuse_duplicates<T: Ord + Display>(what: &str, noun: &str, values: &[T]) -> Outcome {
    let mut unique = BTreeSet::new();
    match values.iter().find(|value| !unique.insert(*value)) {
        Some(value) => Err(Failure::usage(
            what,
            format!("{noun} {value} is specified twice"),
        )),
        None => Ok(()),
    }
}

/// Asks the partition's leader for the offset at `position`. Returns `None` if `position` is a time and no record is
/// that recent.
pub(crate) async fn find_offset(
    client: &Client,
    topic: &str,
    partition: PartitionId,
    position: Position,
) -> Result<Option<Offset>, ClientError> {
    let offset = client.list_offset(topic, partition, position).await?;
    Ok(offset.and_then(|offset| Offset::from_signed(offset).ok()))
}

/// Returns the hint for an offset outside the log. It also covers times, because a bare year is parsed as an offset.
pub(crate) fn start_hint() -> String {
    format!(
        "choose an offset within the log, or use --from beginning; to start at a time instead, {}",
        Timestamp::FORMATS
    )
}

/// Prints a notice that the log does not contain the offset `from`, and that reading continues at `next`.
pub(crate) fn report_move(partition: &TopicPartition, from: Offset, next: Offset) {
    let reason = match next.since(from) {
        0 => format!("the log does not contain offset {from}"),
        count => {
            let records = output::counted(count, "record was", "records were");
            format!("{records} deleted before being read")
        }
    };
    output::notice(format!(
        "{partition}: {reason}; reading continues at offset {next}"
    ));
}

/// If the error says that a partition's next records were deleted, prints a notice and returns where to continue.
pub(crate) fn skip_deleted_records(error: &ClientError) -> Option<(TopicPartition, Offset)> {
    let ClientError::Refused(info) = error else {
        return None;
    };

    let field = |key: &str| info.metadata.get(key);
    let number = PartitionId::new(field("partition")?.parse().ok()?);
    let partition = TopicPartition::new(field("topic")?, number);
    let from = Offset::new(field("offset")?.parse().ok()?);
    let next = info.log()?.start;

    (next > from).then(|| {
        report_move(&partition, from, next);
        (partition, next)
    })
}

/// With `--skip-corrupt`, reports records that cannot be decoded, and returns their partition and the next
/// offset. Any other error ends the command.
pub(crate) fn skip_corrupt_records(
    error: ClientError,
    skip: bool,
) -> Result<(TopicPartition, Offset), Failure> {
    let ClientError::Corrupt {
        topic,
        partition,
        next,
        ..
    } = &error
    else {
        let failure = client_failure("reading stopped", &error);
        return Err(match error.code() {
            Some(ErrorCode::OffsetOutOfRange) => failure.hint(start_hint()),
            Some(ErrorCode::InconsistentTopicId) => {
                failure.hint("read the new topic from its first record with --from beginning")
            }
            _ => failure,
        });
    };

    if !skip {
        return Err(Failure::new("reading stopped", &error).hint(format!(
            "continue after these records with `quorate consume {topic} --partition {partition} \
             --from {next}`, or skip all undecodable records with --skip-corrupt"
        )));
    }

    output::notice(format!("skipped: {error}"));
    Ok((TopicPartition::new(topic.clone(), *partition), *next))
}
