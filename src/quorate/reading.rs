//! Steps of all commands that read partitions: finding offsets, and going on or ending after an error.

use std::collections::BTreeSet;
use std::fmt::Display;

use quorate_client::{Client, ClientError, TopicPartition};
use quorate_proto::v1::list_offsets_request::Position;
use quorate_types::{ErrorCode, Offset, PartitionId};

use crate::client::client_failure;
use crate::failure::{Failure, Outcome};
use crate::output;
use crate::parse::TIME_FORMATS;

/// Refuses a topic or partition that is named twice: it would be read twice. `noun` says which it is.
pub(crate) fn refuse_duplicates<T: Ord + Display>(what: &str, noun: &str, given: &[T]) -> Outcome {
    let mut seen = BTreeSet::new();
    match given.iter().find(|one| !seen.insert(*one)) {
        Some(one) => Err(Failure::usage(
            what,
            format!("{noun} {one} is specified twice"),
        )),
        None => Ok(()),
    }
}

/// Asks the partition's leader for the offset at `position`; none if no record is at or after its time.
pub(crate) async fn find_offset(
    client: &Client,
    topic: &str,
    partition: PartitionId,
    position: Position,
) -> Result<Option<Offset>, ClientError> {
    let found = client.list_offset(topic, partition, position).await?;
    Ok(found.and_then(|offset| Offset::from_signed(offset).ok()))
}

/// The hint for an offset outside of the log. A year, typed for a time, is an offset too.
pub(crate) fn start_hint() -> String {
    format!(
        "choose an offset within the log, or use --from beginning; to start at a time instead, \
         {TIME_FORMATS}"
    )
}

/// Says that the log does not have an offset, and where reading continues.
pub(crate) fn report_move(partition: &TopicPartition, from: Offset, next: Offset) {
    let why = match next.since(from) {
        0 => format!("the log does not contain offset {from}"),
        count => {
            let gone = output::counted(count, "record was", "records were");
            format!("{gone} deleted before being read")
        }
    };
    output::notice(format!(
        "{partition}: {why}; reading continues at offset {next}"
    ));
}

/// If the next records of a partition were deleted, reports it, and returns where to read on.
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
