//! Resolves the target of an offset reset or a record deletion to an offset in each partition.
//!
//! A form names the target as the start or end of the log, a time, an offset, or a shift from the group's committed
//! offset. The preview and the action both use [`offset_changes`] to resolve it.

use std::collections::BTreeMap;
use std::ops::Range;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_gateway::Caller;
use quorate_group::OffsetTarget;
use quorate_metadata::{CommittedPosition, MetadataImage, Topic};
use quorate_types::{GroupId, Offset, PartitionId, Timestamp};

use crate::address::PageUrl;
use crate::form::FormError;

/// The maximum number of concurrent offset lookups by timestamp.
const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// Parses the form fields `to` and `value`.
///
/// # Errors
/// Fails if either field is invalid.
pub(crate) fn parse_target(form: &PageUrl) -> Result<OffsetTarget, FormError> {
    let value = form.get("value").unwrap_or_default().trim();
    let number = value.replace(',', "");
    let invalid = |reason| FormError::at("value", reason);

    match form.get("to") {
        Some("earliest") => Ok(OffsetTarget::Earliest),
        Some("latest") => Ok(OffsetTarget::Latest),
        Some("time") => Timestamp::parse(value, Timestamp::now()).map(OffsetTarget::Time).ok_or(invalid(
            "enter a time in UTC, such as 2026-01-31 12:00, or an age, such as 3h or 7d",
        )),
        Some("offset") => {
            let offset = number.parse().map(Offset::new).map(OffsetTarget::Offset);
            offset.map_err(|_| invalid("enter an offset as a whole number, 0 or greater"))
        }
        Some("shift") => number.parse().map(OffsetTarget::Shift).map_err(|_| {
            invalid("enter the number of records to skip, or a negative number such as -100 to move back")
        }),
        _ => Err(FormError::at("to", "choose one of the options")),
    }
}

/// Formats the target for the form field `value`. An age becomes an absolute time, so that the action uses the
/// same target as its preview.
pub(crate) fn format_target(target: OffsetTarget) -> String {
    match target {
        OffsetTarget::Earliest | OffsetTarget::Latest => String::new(),
        OffsetTarget::Time(time) => time.to_rfc3339(),
        OffsetTarget::Offset(offset) => offset.to_string(),
        OffsetTarget::Shift(shift) => shift.to_string(),
    }
}

/// A partition's offset before and after a reset or a deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OffsetChange {
    pub(crate) partition: PartitionId,
    /// The group's committed offset, or the log start offset if there is no group or it has not committed one.
    pub(crate) from: Offset,
    pub(crate) to: Offset,
}

/// Returns the offsets that a group has committed in a topic.
pub(crate) fn committed_offsets(
    image: &MetadataImage,
    group: &GroupId,
    topic: &Topic,
) -> BTreeMap<PartitionId, CommittedPosition> {
    image
        .offsets(group)
        .into_iter()
        .filter(|(partition, _)| partition.topic_id == topic.id)
        .map(|(partition, committed)| (partition.partition, committed.offset))
        .collect()
}

/// Returns the partition that the form field `partition` names, or all partitions if the field is empty.
///
/// # Errors
/// Fails if there is no such partition.
pub(crate) fn selected_partitions(form: &PageUrl, topic: &Topic) -> Result<Range<u32>, FormError> {
    let Some(text) = form.get("partition") else {
        return Ok(0..topic.partitions);
    };

    let number = text.trim().parse::<u32>().ok();
    let number = number.filter(|number| *number < topic.partitions);
    number.map(|number| number..number + 1).ok_or_else(|| {
        let last = topic.partitions - 1;
        FormError::at("partition", format!("enter a partition from 0 to {last}"))
    })
}

/// Resolves `target` in each partition. A shift skips the partitions that have no committed offset.
///
/// # Errors
/// Fails if a leader does not respond.
pub(crate) async fn offset_changes(
    caller: &Caller,
    topic: &Topic,
    target: OffsetTarget,
    partitions: Range<u32>,
    committed: &BTreeMap<PartitionId, CommittedPosition>,
) -> Result<Vec<OffsetChange>, FormError> {
    let is_affected = |partition: &PartitionId| {
        !matches!(target, OffsetTarget::Shift(_)) || committed.contains_key(partition)
    };
    let ids = partitions.map(PartitionId::new).filter(is_affected);
    let partitions: Vec<PartitionId> = ids.collect();
    let logs = caller.logs().log_ranges(topic, &partitions).await;

    let changes = partitions
        .into_iter()
        .zip(logs)
        .map(|(partition, log)| async move {
            let no_response = || {
                FormError::from(&*format!(
                    "the leader of partition {partition} is not responding"
                ))
            };
            let log = log.ok_or_else(no_response)?;

            let committed = committed
                .get(&partition)
                .map(|position| position.next_in(&log));
            let offset_at = |time| async move {
                let metadata = caller
                    .topics()
                    .find_cached_partition(topic.clone(), partition)?;
                caller.logs().offset_at(&metadata, time).await
            };
            let from = committed.unwrap_or(log.start);
            let resolved = target.resolve(log, committed, offset_at).await?;
            let to = resolved.map_or(from, |resolved| resolved.offset);
            Ok(OffsetChange {
                partition,
                from,
                to,
            })
        });
    stream::iter(changes)
        .buffered(MAX_CONCURRENT_LOOKUPS)
        .try_collect()
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_read_again_from_its_own_value() {
        let read = |query: &str| parse_target(&PageUrl::parse(query));
        for query in [
            "?to=earliest",
            "?to=offset&value=1,000",
            "?to=shift&value=-5",
            "?to=time&value=3h",
        ] {
            let target = read(query).unwrap();
            let form = PageUrl::parse(query).with("value", Some(&format_target(target)));
            assert_eq!(read(&form), Ok(target));
        }
        for (query, field) in [
            ("", "to"),
            ("?to=offset&value=-1", "value"),
            ("?to=shift", "value"),
        ] {
            assert_eq!(read(query).unwrap_err().field, Some(field));
        }
    }
}
