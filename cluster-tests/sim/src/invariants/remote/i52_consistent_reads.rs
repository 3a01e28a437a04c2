//! I52: a read or a lookup by time gets the answer that one log without local deletions would give. A committed reader
//! learns exactly which of its batches are aborted (I13).
//!
//! Not verified: lookups during which the log start rises, and lookups of the highest timestamp while a new leader's high
//! watermark is below the remote end.

use std::cmp::Reverse;
use std::ops::Range;

use quorate_record::{AbortedBatches, Batch};
use quorate_replication::OffsetPosition;
use quorate_types::Offset;

use crate::remote::committed_log::{BatchOutcome, CommittedLog};
use crate::remote::task::Lookup;

pub(crate) const NAME: &str = "I52 reads see one log";

/// Checks that a fetch which has advanced over `range` has returned its batches.
pub(crate) fn check_batches(
    committed: &CommittedLog,
    range: Range<Offset>,
    batches: &[Batch],
) -> Result<(), String> {
    compare_batches(committed, range, batches).map_err(|reason| format!("{NAME}: {reason}"))
}

/// Checks the aborted transactions that a fetch has returned with its batches.
pub(crate) fn check_outcomes(
    committed: &CommittedLog,
    batches: &[Batch],
    aborted: &AbortedBatches,
) -> Result<(), String> {
    compare_outcomes(committed, batches, aborted)
        .map_err(|reason| format!("I13 a committed reader: {reason}"))
}

/// Checks that `batches` are the committed ones in `range`, apart from those that may be deleted.
pub(super) fn compare_batches(
    committed: &CommittedLog,
    range: Range<Offset>,
    batches: &[Batch],
) -> Result<(), String> {
    let start = range.start.max(committed.complete_from());
    let mut expected = committed
        .overlapping(start..range.end)
        .map(|expected| &expected.batch);
    for batch in batches.iter().filter(|batch| batch.end_offset() > start) {
        let expected = expected.next();
        if expected.map(Batch::bytes) != Some(batch.bytes()) {
            let expected = expected.map(Batch::header);
            return Err(format!(
                "it has {:?} instead of {expected:?}",
                batch.header()
            ));
        }
    }

    match expected.next() {
        Some(missing) => Err(format!("the batch at {} is missing", missing.base_offset())),
        None => Ok(()),
    }
}

pub(super) fn compare_outcomes(
    committed: &CommittedLog,
    batches: &[Batch],
    aborted: &AbortedBatches,
) -> Result<(), String> {
    for batch in batches {
        if batch.header().is_control || batch.end_offset() <= committed.complete_from() {
            continue;
        }

        let outcome = if aborted.contains(batch.header()) {
            BatchOutcome::Aborted
        } else {
            BatchOutcome::Committed
        };
        let expected = committed
            .ending_at(batch.end_offset())
            .map(|expected| expected.outcome);
        if expected != Some(outcome) {
            return Err(format!(
                "the batch at {} is {outcome:?} instead of {expected:?}",
                batch.base_offset()
            ));
        }
    }
    Ok(())
}

pub(crate) fn check_lookup(committed: &CommittedLog, lookup: &Lookup) -> Result<(), String> {
    let range = &lookup.range;
    let is_max = lookup.position == OffsetPosition::MaxTimestamp;
    if range.start < committed.complete_from()
        || range.end > committed.end
        || (is_max && range.end < lookup.log.end())
    {
        return Ok(());
    }

    let batches = committed.overlapping(range.clone());
    let records = batches.flat_map(|committed| {
        committed
            .batch
            .records()
            .expect("a log holds valid records")
    });
    let mut records = records
        .filter(|record| range.contains(&record.offset))
        .map(|record| (record.offset, record.timestamp));
    let expected = match lookup.position {
        OffsetPosition::Timestamp(time) => records.find(|(_, timestamp)| *timestamp >= time),
        _ => records.min_by_key(|(_, timestamp)| Reverse(*timestamp)),
    };

    if lookup.result != expected {
        let Lookup {
            position, result, ..
        } = lookup;
        return Err(format!(
            "{NAME}: {position:?} in {range:?} is {result:?} instead of {expected:?}"
        ));
    }
    Ok(())
}
