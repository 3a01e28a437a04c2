//! Finds out why the source has no records at a mirror's log end (LK-8). These are the only reasons for which a link skips
//! offsets that it has not fetched.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use quorate_config::REMOTE_STORAGE;
use quorate_record::MirrorRange;
use quorate_types::{LeaderEpoch, Offset, TopicPartition};

use crate::source::{
    Connection, FetchRequest, LogEdge, SourceError, SourcePartition, SourceResult,
};

pub(super) enum GapDecision {
    /// The source's log starts at the end of this range.
    Deleted(MirrorRange),
    /// Compaction has removed the last batches of the source's log, which had at most this leader epoch.
    Compacted(MirrorRange, Option<LeaderEpoch>),
    /// The source's log ends below the mirror's.
    Truncated(String),
    Unknown(SourceError),
}

/// Decides on partitions that got `OFFSET_OUT_OF_RANGE` at their log ends.
pub(super) async fn explain_out_of_range(
    connection: &mut dyn Connection,
    partitions: Vec<(TopicPartition, SourcePartition, Offset)>,
) -> SourceResult<Vec<(TopicPartition, GapDecision)>> {
    if partitions.is_empty() {
        return Ok(Vec::new());
    }

    let sources: Vec<_> = partitions
        .iter()
        .map(|(_, source, _)| source.clone())
        .collect();
    let starts = connection.list_offsets(&sources, LogEdge::Start).await?;
    let ends = connection
        .list_offsets(&sources, LogEdge::HighWatermark)
        .await?;

    // ListOffsets names topics, so it may have described a topic that has just been created again.
    let topics: BTreeSet<_> = sources.into_iter().map(|source| source.topic).collect();
    let metadata = connection.metadata(Some(&Vec::from_iter(topics))).await?;

    let decide = |source: &SourcePartition, log_end: Offset, start, end| {
        metadata.topic(&source.topic, source.topic_id)?;
        let source_range: Range<Offset> = start?..end?;
        if source_range.end < log_end {
            return Ok(GapDecision::Truncated(format!(
                "the source's log ends at offset {}, but was already copied up to {log_end}",
                source_range.end
            )));
        }

        match MirrorRange::gap(log_end..source_range.start) {
            Some(range) if source_range.start <= source_range.end => {
                Ok(GapDecision::Deleted(range))
            }
            _ => Err(SourceError::transient(format!(
                "the source rejects offset {log_end}, although its log has the offsets from {} to {}",
                source_range.start, source_range.end
            ))),
        }
    };

    let edges = starts.into_iter().zip(ends);
    let decisions =
        partitions
            .into_iter()
            .zip(edges)
            .map(|((id, source, log_end), (start, end))| {
                let decision: SourceResult<_> = decide(&source, log_end, start, end);
                (id, decision.unwrap_or_else(GapDecision::Unknown))
            });
    Ok(decisions.collect())
}

/// Decides on a partition that has long returned nothing for `offsets`, which end at its last stable offset. Older versions of
/// Kafka can compact away the end of a log (KAFKA-17076).
pub(super) async fn explain_empty_tail(
    connection: &mut dyn Connection,
    source: SourcePartition,
    offsets: Range<Offset>,
) -> SourceResult<GapDecision> {
    let unknown = GapDecision::Unknown(SourceError::transient(format!(
        "the source returns no records at offset {}, although it has committed up to {}",
        offsets.start, offsets.end
    )));

    // A read from tiered storage also returns nothing while the store is slow.
    let topics = [source.topic.clone()];
    let settings = connection
        .topic_settings(&topics, &["cleanup.policy", REMOTE_STORAGE])
        .await?;
    let may_have_gap = settings.into_iter().flatten().any(|settings| {
        let policy = settings.get("cleanup.policy");
        policy.is_some_and(|policy| policy.contains("compact"))
            && settings
                .get(REMOTE_STORAGE)
                .is_none_or(|value| value != "true")
    });
    if !may_have_gap {
        return Ok(unknown);
    }

    // A broker that only fails to read one segment still returns the batches after it.
    for offset in [offsets.start, Offset::new(offsets.end.get() - 1)] {
        let request = FetchRequest {
            partitions: vec![(source.clone(), offset)],
            max_bytes: 1 << 20,
            max_wait: Duration::from_millis(100),
        };
        let response = connection.fetch(&request).await?;
        let is_empty = matches!(
            &response.partitions[..],
            [Ok(fetched)] if fetched.records.bytes.is_empty() && fetched.records.last_stable >= offsets.end
        );
        if response.is_throttled || !is_empty {
            return Ok(unknown);
        }
    }

    let mut epoch = source.leader_epoch;
    if let Some(current) = epoch.filter(|epoch| *epoch > LeaderEpoch::ZERO) {
        let request = [(source, LeaderEpoch::new(current.get() - 1))];
        let [Ok(Some(previous))] = connection.end_of_epochs(&request).await?[..] else {
            return Ok(unknown);
        };
        epoch = Some(epoch_of_gap(offsets.end, current, previous));
    }
    Ok(MirrorRange::gap(offsets).map_or(unknown, |range| GapDecision::Compacted(range, epoch)))
}

/// Chooses a source epoch that does not end below `gap_end`, so that the gap is not taken for a divergence (LK-9). `previous` is
/// the epoch before the current one, with its end. The current one will not do if it has no offsets yet, because the source may
/// then forget it.
fn epoch_of_gap(
    gap_end: Offset,
    current: LeaderEpoch,
    previous: (LeaderEpoch, Offset),
) -> LeaderEpoch {
    match previous {
        (epoch, end) if end >= gap_end => epoch,
        _ => current,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_belongs_to_the_current_epoch_only_if_it_reaches_into_it() {
        let current = LeaderEpoch::new(7);
        let previous = (LeaderEpoch::new(4), Offset::new(100));

        assert_eq!(
            epoch_of_gap(Offset::new(100), current, previous),
            previous.0
        );
        assert_eq!(epoch_of_gap(Offset::new(101), current, previous), current);
    }
}
