//! Checks for the cases in which a follower must adjust its log even though the leader has accepted it (R15, OPS-10).

use std::ops::Range;

use quorate_log::{Dir, PartitionLog};
use quorate_types::Offset;

use crate::divergence::source_clean_end;

/// Whether the log must be reset because it has records that the leader could not compare with its own (R15).
///
/// That is the case if the leader's log starts exactly at this log's end. Any records here that are not known to be
/// committed may then belong to another history, so they must be deleted before the follower acknowledges or appends
/// anything.
pub(crate) fn has_uncompared_records<D: Dir>(log: &PartitionLog<D>, leader_start: Offset) -> bool {
    log.log_end() == leader_start && log.high_watermark() < leader_start
}

/// Whether this log is empty and starts in the middle of the range that the leader has pushed. Damage or an unclean
/// election can leave a log start that is not the base offset of a batch. The log must then be reset to the start of
/// the range.
pub(crate) fn starts_inside_batch<D: Dir>(log: &PartitionLog<D>, range: Range<Offset>) -> bool {
    let end = log.log_end();
    range.start < end && end < range.end && log.last_record_epoch().is_none()
}

/// The new value of the log's `source_clean_end`, if it has to change before the log follows this leader (OPS-10). That
/// is the offset up to which all the leaders that this log has copied from had compacted their logs.
pub(crate) fn source_clean_end_to_record<D: Dir>(
    log: &PartitionLog<D>,
    leader_clean_end: Offset,
) -> Option<Offset> {
    let old_clean_end = log.compacted().source_clean_end;
    let records_end = log.last_record_epoch().map(|_| log.log_end());
    let new_clean_end = source_clean_end(old_clean_end, records_end, leader_clean_end);

    // The source clean end matters only while it is above this log's end.
    let has_effect = new_clean_end.max(old_clean_end) > log.log_end();
    (new_clean_end != old_clean_end && has_effect).then_some(new_clean_end)
}
