//! What a queue needs to know about the records in the log (Q4).

use std::ops::Range;

use quorate_metadata::{KeyHash, MAX_OPEN_RECORDS};
use quorate_types::{Offset, Timestamp};

/// The maximum number of held-back records of a queue in one partition (Q11).
const MAX_HELD_RECORDS: usize = 1_000_000;

/// A record that can be delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueRecord {
    /// Its offset.
    pub(crate) offset: Offset,
    /// The hash of its key, if it has one.
    pub(crate) key: Option<KeyHash>,
    /// The cluster time before which it must not be delivered (Q9).
    pub(crate) deliver_at: Option<Timestamp>,
}

/// The result of reading a part of the log below the high watermark.
#[derive(Debug, Clone)]
pub(crate) struct QueueRead<'a> {
    /// The offsets that the read covers. One without a record is a gap, a marker, aborted, or below the log start.
    pub(crate) range: Range<Offset>,
    /// All records in that range, in ascending order.
    pub(crate) records: &'a [QueueRecord],
}

impl QueueRead<'_> {
    pub(super) fn records_from(&self, offset: Offset) -> &[QueueRecord] {
        let skipped = self
            .records
            .partition_point(|record| record.offset < offset);
        &self.records[skipped..]
    }

    pub(super) fn has_record(&self, offset: Offset) -> bool {
        let first = self.records_from(offset).first();
        first.is_some_and(|record| record.offset == offset)
    }
}

/// How many unfinished records a queue may have in one partition before it stops reading new ones (Q11).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogLimits {
    /// The open records. At most [`MAX_OPEN_RECORDS`].
    pub max_open: usize,
    /// The records that are held back behind an open one with the same key.
    pub max_held: usize,
}

impl Default for BacklogLimits {
    fn default() -> Self {
        Self {
            max_open: MAX_OPEN_RECORDS,
            max_held: MAX_HELD_RECORDS,
        }
    }
}
