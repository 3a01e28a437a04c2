//! `quorate group reset-offsets`: changes the committed offsets of a group without members.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_client::{Client, OffsetToCommit};
use quorate_group::{OffsetTarget, ResolvedTarget};
use quorate_proto::v1;
use quorate_proto::v1::list_offsets_request::{Earliest, Latest, Position};
use quorate_types::{ErrorCode, Offset, PartitionId, Timestamp};
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::commands::group::args::{ResetArgs, ResetTo};
use crate::commands::reading::{find_offset, refuse_duplicates};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column};

/// The maximum number of partitions whose offsets are looked up concurrently.
const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// The committed offset of one partition, before and after.
struct OffsetChange {
    topic: String,
    partition: PartitionId,
    before: Option<Offset>,
    after: Offset,
}

type CommittedOffsets = BTreeMap<(String, PartitionId), v1::CommittedOffset>;

/// Returns the committed offset. A committed `Earliest` or `Latest` position resolves to that end of the log.
fn committed_in(log: &Range<Offset>, committed: &v1::CommittedOffset) -> Option<Offset> {
    // The `position` getter returns a default if the field is not set, so check the field first.
    match committed.position.map(|_| committed.position()) {
        Some(v1::Position::Earliest) => Some(log.start),
        Some(v1::Position::Latest) => Some(log.end),
        None => Offset::from_signed(committed.offset).ok(),
    }
}

/// The target that the flags name for a partition with this committed offset.
fn target(to: &ResetTo, committed: Option<Offset>) -> OffsetTarget {
    if let Some(offset) = to.to_offset {
        OffsetTarget::Offset(offset)
    } else if let Some(shift) = to.shift_by {
        OffsetTarget::Shift(shift)
    } else if let Some(time) = to.to_timestamp {
        OffsetTarget::Time(time)
    } else if let Some(age) = to.by_duration {
        OffsetTarget::Time(Timestamp::now().earlier_by(age))
    } else if to.to_current
        && let Some(offset) = committed
    {
        OffsetTarget::Offset(offset)
    } else if to.to_earliest {
        OffsetTarget::Earliest
    } else {
        OffsetTarget::Latest
    }
}

pub(crate) async fn run(global: &Global, args: ResetArgs) -> Outcome {
    refuse_duplicates(&error_headline(&args), "partition", &args.partition)?;
    refuse_duplicates(&error_headline(&args), "topic", &args.topic)?;
    if !args.partition.is_empty() && args.topic.len() != 1 {
        let reason = "--partition requires exactly one --topic";
        return Err(Failure::usage(error_headline(&args), reason));
    }
    let client = client(global)?;

    // Look up the topics first, so that a missing topic is reported before any problem with the group.
    let mut partitions = Vec::new();
    for topic in &args.topic {
        partitions.extend(partitions_to_reset(&client, &args, topic).await?);
    }
    let before = committed_offsets(&client, &args).await?;
    if args.all_topics {
        let topics: BTreeSet<&String> = before.keys().map(|(topic, _)| topic).collect();
        if topics.is_empty() {
            return Err(Failure::new(
                error_headline(&args),
                "the group has no committed offsets",
            ));
        }
        for topic in topics {
            partitions.extend(partitions_to_reset(&client, &args, topic).await?);
        }
    }

    let lookups = stream::iter(partitions)
        .map(async |(topic, partition)| {
            let committed = before.get(&(topic.clone(), partition));
            let (before, after) = new_offset(&client, &args, &topic, partition, committed).await?;
            Ok(OffsetChange {
                topic,
                partition,
                before,
                after,
            })
        })
        .buffered(MAX_CONCURRENT_LOOKUPS);
    let changes: Vec<OffsetChange> = lookups.try_collect().await?;

    if !args.dry_run {
        let offset = |change: &OffsetChange| {
            OffsetToCommit::new(change.topic.clone(), change.partition, change.after)
        };
        let offsets: Vec<OffsetToCommit> = changes.iter().map(offset).collect();
        client
            .alter_offsets(&args.group, &offsets)
            .await
            .map_err(|error| client_failure(error_headline(&args), &error))?;
    }
    print_changes(global, &args, &changes)
}

/// Lists the partitions of a topic to reset.
async fn partitions_to_reset(
    client: &Client,
    args: &ResetArgs,
    topic: &str,
) -> Result<Vec<(String, PartitionId)>, Failure> {
    let response = client.topic(topic).await;
    let info = response.map_err(|error| client_failure(error_headline(args), &error))?;
    let count = u32::try_from(info.partitions.len()).unwrap_or(u32::MAX);

    let numbers: Vec<u32> = match &args.partition[..] {
        [] => (0..count).collect(),
        numbers => numbers.to_vec(),
    };
    if let Some(number) = numbers.iter().find(|number| **number >= count) {
        let reason = PartitionId::new(*number).missing_message(topic, count);
        return Err(Failure::new(error_headline(args), reason));
    }

    let partitions = numbers.into_iter().map(PartitionId::new);
    Ok(partitions
        .map(|partition| (topic.to_owned(), partition))
        .collect())
}

/// Returns the headline of this command's errors.
fn error_headline(args: &ResetArgs) -> String {
    format!("the offsets of group {} were not reset", args.group)
}

/// Reads the group's committed offsets. Fails if it has members.
async fn committed_offsets(client: &Client, args: &ResetArgs) -> Result<CommittedOffsets, Failure> {
    let description = match client.describe_group(&args.group).await {
        Ok(description) => description,
        // Committing offsets creates the group.
        Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => {
            return Ok(CommittedOffsets::new());
        }
        Err(error) => return Err(client_failure(error_headline(args), &error)),
    };

    let count = description.members.len() as u64;
    if count > 0 && description.group.is_some_and(|group| group.is_queue) {
        let workers = output::counted(count, "worker", "workers");
        let reason = format!("NON_EMPTY_GROUP: the queue still has {workers}");
        return Err(Failure::new(error_headline(args), reason).hint(format!(
            "stop the queue's workers first; `quorate group describe {}` lists them",
            args.group
        )));
    }
    if count > 0 {
        let members = output::counted(count, "member", "members");
        let failure = Failure::new(
            error_headline(args),
            format!("NON_EMPTY_GROUP: the group still has {members}"),
        );
        return Err(
            failure.hint("stop the group's members first, or wait until their sessions time out")
        );
    }

    // Unlike `describe_group`, this call is guaranteed to include every acknowledged commit.
    let response = client.committed_offsets(&args.group).await;
    let offsets = response.map_err(|error| client_failure(error_headline(args), &error))?;
    let entries = offsets.into_iter().filter_map(|offset| {
        let partition = PartitionId::from_signed(offset.partition).ok()?;
        Some(((offset.topic.clone(), partition), offset))
    });
    Ok(entries.collect())
}

/// Returns a partition's committed offset and its new offset, which is clamped to the log.
async fn new_offset(
    client: &Client,
    args: &ResetArgs,
    topic: &str,
    partition: PartitionId,
    committed: Option<&v1::CommittedOffset>,
) -> Result<(Option<Offset>, Offset), Failure> {
    let find = async |position| {
        find_offset(client, topic, partition, position)
            .await
            .map_err(|error| client_failure(format!("cannot read {topic}-{partition}"), &error))
    };

    let start = find(Position::Earliest(Earliest {}))
        .await?
        .unwrap_or_default();
    let end = find(Position::Latest(Latest {})).await?.unwrap_or_default();
    let before = committed.and_then(|committed| committed_in(&(start..end), committed));

    let name = format!("{topic}-{partition}");
    let offset_at = |time: Timestamp| find(Position::TimestampMs(time.millis()));
    let resolution = target(&args.to, before).resolve(start..end, before, offset_at);
    let Some(ResolvedTarget { requested, offset }) = resolution.await? else {
        let reason =
            format!("{name} has no committed offset, so --shift-by has no offset to start from");
        return Err(Failure::new(error_headline(args), reason)
            .hint("use --partition to select only partitions that have a committed offset"));
    };

    if i128::from(offset.get()) != requested {
        output::notice(format!(
            "{name}: offset {requested} is outside the log ({start} to {end}); using {offset} instead"
        ));
    }
    Ok((before, offset))
}

fn print_changes(global: &Global, args: &ResetArgs, changes: &[OffsetChange]) -> Outcome {
    match global.output {
        OutputFormat::Json => {
            let row = |change: &OffsetChange| {
                json!({
                    "topic": change.topic,
                    "partition": change.partition.get(),
                    "before": change.before.map(Offset::get),
                    "after": change.after.get(),
                })
            };
            let rows: Vec<Value> = changes.iter().map(row).collect();
            output::json(&rows)
        }
        OutputFormat::Text => {
            let columns: [Column<OffsetChange>; 4] = [
                Column::name("TOPIC", |change| change.topic.clone()),
                Column::number("PARTITION", |change| change.partition.to_string()),
                Column::number("BEFORE", |change| output::or_dash(change.before)),
                Column::number("AFTER", |change| change.after.to_string()),
            ];
            let verb = if args.dry_run {
                "would change"
            } else {
                "changed"
            };
            output::line(format!("committed offsets of group {} {verb}:", args.group))?;
            output::line(output::table(&columns, changes))
        }
    }
}
