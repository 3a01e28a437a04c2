//! What a follower checks in its log before it follows a leader (R15, OPS-10).

use std::ops::Range;

use quorate_log::{Dir, LogError, PartitionLog};
use quorate_types::Offset;

use crate::divergence::source_clean_end;

/// If the leader's log starts exactly at this log's end, the leader accepted a history that it
/// could not compare. Records here that are not known to be committed may belong to another
/// history. Delete them before acknowledging or appending anything (R15).
pub(crate) fn drop_uncompared_records<D: Dir>(
    log: &mut PartitionLog<D>,
    log_start: Offset,
) -> Result<(), LogError> {
    if has_uncompared_records(log, log_start) {
        return log.truncate_fully_and_start_at(log_start);
    }
    Ok(())
}

pub(crate) fn has_uncompared_records<D: Dir>(log: &PartitionLog<D>, log_start: Offset) -> bool {
    log.log_end() == log_start && log.high_watermark() < log_start
}

/// Whether this log has no records and would begin inside a batch: damage or an unclean election has left it a start that
/// is not the base offset of a batch. Then it begins anew with that batch.
pub(crate) fn begins_inside<D: Dir>(log: &PartitionLog<D>, pushed: Range<Offset>) -> bool {
    let end = log.log_end();
    pushed.start < end && end < pushed.end && log.last_record_epoch().is_none()
}

/// The clean end of its sources that a log has to note before it follows a leader with this one, if any (OPS-10).
pub(crate) fn source_to_note<D: Dir>(log: &PartitionLog<D>, leaders: Offset) -> Option<Offset> {
    let (noted, end) = (log.compacted().source_clean_end, log.log_end());
    let reached = log.last_record_epoch().map(|_| end);
    let new = source_clean_end(noted, reached, leaders);
    (new != noted && new.max(noted) > end).then_some(new)
}
