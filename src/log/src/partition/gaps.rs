//! Support for logs with gaps: offsets that no batch covers, because their records were removed (S34).
//!
//! A batch's CRC does not cover its base offset. In a log without gaps, every reader still detects a corrupt base
//! offset, because the batches are no longer contiguous. Gaps are therefore legal only in a log that has the file
//! [`GAPS_FILE`], which is created before the first gap. In such a log, only the checksums in the indexes reveal a
//! corrupt offset that is still in ascending order.
//!
//! The last segment never ends with a gap. A new segment is started at the log end instead, so that the end offset
//! survives a restart.

use std::ops::Range;
use std::sync::Arc;

use quorate_record::Batch;
use quorate_types::{Offset, Timestamp};

use crate::error::{LogError, at};
use crate::fs::{Dir, OpenMode};
use crate::partition::log::{Gaps, PartitionLog};
use crate::segment::file::remove_derived;

/// An empty file in the partition's directory. It is never removed.
pub(crate) const GAPS_FILE: &str = "gaps";

pub(crate) fn create_gaps_file<D: Dir>(dir: &D, folder: &str) -> Result<(), LogError> {
    let path = format!("{folder}/{GAPS_FILE}");
    dir.open(&path, OpenMode::Append)
        .map(drop)
        .map_err(at(&path))
}

impl<D: Dir> PartitionLog<D> {
    /// Appends a range of another replica's log. The log then ends where the range ends, even if its last offsets have
    /// no records.
    ///
    /// # Errors
    /// As for [`Self::append_all`]. The range must begin at the log end.
    pub fn append_range(
        &mut self,
        range: Range<Offset>,
        batches: &[Batch],
        now: Timestamp,
    ) -> Result<(), LogError> {
        self.check_usable()?;
        if range.start != self.log_end {
            return Err(LogError::NotAtEnd {
                expected: self.log_end,
                got: range.start,
            });
        }

        let leaves_gaps = self.check_batches(batches, Gaps::Allowed)?;
        if leaves_gaps {
            self.allow_gaps().map_err(|error| self.fail(error))?;
        }
        self.write_batches(batches, now)?;

        if range.end > self.log_end {
            self.skip_to(range.end).map_err(|error| self.fail(error))?;
        }
        Ok(())
    }

    fn allow_gaps(&mut self) -> Result<(), LogError> {
        if !self.shared.has_gaps() {
            create_gaps_file(&*self.dir, &self.path)?;
            self.dirty_folder = true;
            self.shared.allow_gaps();
        }
        Ok(())
    }

    /// Advances the log end to `end`, skipping offsets that have no records.
    pub(crate) fn skip_to(&mut self, end: Offset) -> Result<(), LogError> {
        assert!(
            end >= self.log_end,
            "{}: skipping offsets would lower the log end",
            self.path
        );

        self.allow_gaps()?;
        // The stored index may say that the segment ends at its last batch, which would contradict the next segment.
        // So may that of a save that was handed out earlier and has not run yet.
        let closed = Arc::clone(&self.active);
        *closed.ends_with_gap.lock() = true;
        remove_derived(&*self.dir, &self.path, closed.base)?;
        self.log_end = end;
        self.roll()?;

        // After a power loss, only the index tells a gap above the recovery point from lost batches (S20). It must
        // therefore be durable before any later offset counts as flushed.
        let index_file = self.index_ticket(&closed, end).write_index()?;
        self.mark_dirty(&Arc::new(index_file));
        Ok(())
    }
}
