//! Skips the batches before the start of a read, without mistaking a damaged header for a gap (S34).

use std::ops::Range;

use bytes::Bytes;
use quorate_record::{Batch, BatchError, BatchHeader, HEADER_LEN};
use quorate_types::Offset;

use crate::error::ReadError;
use crate::fs::Dir;
use crate::reader::{LogReader, find_batch, read_block};
use crate::segment::Segment;

impl<D: Dir> LogReader<D> {
    /// Finds the first batch that ends above `from`, between two `positions` of a segment. Reads only headers, unless
    /// `from` seems to be in a gap.
    pub(super) fn find_first(
        &self,
        segment: &Segment<D>,
        positions: Range<u64>,
        from: Offset,
    ) -> Result<Option<(u64, BatchHeader)>, ReadError> {
        let Range { start, end } = positions;
        let has_gaps = self.shared.has_gaps();
        let mut last_skipped_size = None;
        let first = find_batch(segment, start, end, has_gaps, |header| {
            let is_skipped = header.end_offset() <= from;
            if is_skipped {
                last_skipped_size = Some(header.size);
            }
            !is_skipped
        })?;

        let gap_position = match &first {
            Some((_, header)) if header.base_offset <= from => return Ok(first),
            Some((position, _)) => *position,
            None => end,
        };
        if has_gaps && let Some(size) = last_skipped_size {
            let position = gap_position - size as u64;
            let bytes = Bytes::from(read_block(segment, position, size)?);
            self.check_batch_before_gap(&bytes)
                .map_err(|source| ReadError::Corrupt {
                    path: segment.path.clone(),
                    position,
                    offset: from,
                    source,
                })?;
        }
        Ok(first)
    }

    /// Verifies a skipped batch after which offsets are missing, because a damaged header can hide their records (S34).
    ///
    /// Damage to deleted records may never be repaired, so it is ignored unless the batch's length covers another batch.
    pub(super) fn check_batch_before_gap(&self, bytes: &Bytes) -> Result<(), BatchError> {
        let Err(error) = Batch::parse(bytes.clone()) else {
            return Ok(());
        };

        let is_deleted = BatchHeader::read(bytes)?.base_offset < self.shared.first_batch();
        let starts_last_batch = |position: usize| {
            let rest = &bytes[position..];
            BatchHeader::read(rest).is_ok_and(|header| header.size == rest.len())
        };
        if !is_deleted || (HEADER_LEN..bytes.len()).any(starts_last_batch) {
            return Err(error);
        }
        Ok(())
    }
}
