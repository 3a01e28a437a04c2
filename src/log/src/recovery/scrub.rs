//! Checks closed segments in the background, so that corruption in data that is rarely read is found while other
//! replicas can still repair it (R13).

use std::sync::Arc;

use quorate_record::{Batch, BatchError};
use quorate_types::{Offset, PartitionId, Timestamp, TopicId, TopicPartition};

use crate::directory::identity::{decode_partition, encode_partition};
use crate::error::{LogError, ReadError, at};
use crate::fs::{Dir, DirFile, read_file, replace_file};
use crate::partition::checkpoint::{frame, unframe};
use crate::reader::LogReader;
use crate::segment::Segment;
use crate::segment::rewrite::BLOCK;

pub(crate) const SCRUBBED: &str = "scrubbed";

/// The size of the file's content: a time, the state of the round, and a partition.
pub(crate) const SCRUBBED_LEN: usize = 8 + 1 + 20;

/// The states of a round, which checks each closed segment once, as they are stored in the file.
const BEGUN: u8 = 0;
const CHECKED: u8 = 1;
const ENDED: u8 = 2;

/// The progress of the background check of a node's logs. A round checks each closed segment once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ScrubProgress {
    /// When the round began, by the wall clock.
    pub began: Timestamp,
    /// The last partition that was checked; `None` at the beginning and at the end of a round.
    pub checked: Option<TopicPartition>,
    /// Whether every partition has been checked.
    pub has_ended: bool,
}

impl ScrubProgress {
    /// Reads the progress. If the file is missing or corrupt, a new round starts.
    pub(crate) fn read<D: Dir>(dir: &D) -> Self {
        let file = read_file(dir, SCRUBBED).ok().flatten();
        let body = file.as_deref().and_then(unframe);
        body.and_then(Self::decode).unwrap_or(Self {
            has_ended: true,
            ..Self::default()
        })
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let (began, rest) = body.split_first_chunk::<8>()?;
        let (state, partition) = rest.split_first()?;
        Some(Self {
            began: Timestamp::from_millis(i64::from_be_bytes(*began)),
            checked: if *state == CHECKED {
                decode_partition(partition)
            } else {
                None
            },
            has_ended: *state == ENDED,
        })
    }

    pub(crate) fn write<D: Dir>(self, dir: &D) -> Result<(), LogError> {
        let mut body = self.began.millis().to_be_bytes().to_vec();
        body.push(match (self.has_ended, self.checked) {
            (true, _) => ENDED,
            (false, Some(_)) => CHECKED,
            (false, None) => BEGUN,
        });
        let none = TopicPartition::new(TopicId::from_bytes([0; 16]), PartitionId::ZERO);
        encode_partition(&self.checked.unwrap_or(none), &mut body);
        replace_file(dir, ".", SCRUBBED, &frame(&body)).map_err(at(SCRUBBED))
    }
}

impl<D: Dir> LogReader<D> {
    /// Checks the first closed segment whose base offset is above `last` against its batches' CRCs and against its
    /// index. Returns its base offset, or `None` if there is no such segment.
    ///
    /// `should_continue` is called with the number of bytes after each read, and may block to throttle the check or return
    /// `false` to stop it.
    ///
    /// # Errors
    /// [`ReadError`] with the file and the position.
    pub fn check_segment_after(
        &self,
        last: Option<Offset>,
        mut should_continue: impl FnMut(usize) -> bool,
    ) -> Result<Option<Offset>, ReadError> {
        let (segment, end) = {
            let segments = self.shared.segments.read();
            let next = segments.partition_point(|segment| Some(segment.base) <= last);
            // A segment is closed only if another one follows it.
            let (Some(segment), Some(following)) = (segments.get(next), segments.get(next + 1))
            else {
                return Ok(None);
            };
            (Arc::clone(segment), following.base)
        };

        // Evict the segment first, because the page cache would hide corruption on the disk.
        segment.file.forget_cached(segment.size());
        // Stop if the segment is deleted or replaced. The check is slow, and would otherwise keep the file open.
        let is_in_log = || self.contains_segments(std::slice::from_ref(&segment));
        let result = self.check_segment(&segment, end, &mut |bytes| {
            should_continue(bytes) && is_in_log()
        });
        segment.file.forget_cached(segment.size());

        match result {
            // The file was removed or replaced in the meantime.
            Err(_) if !is_in_log() => Ok(Some(segment.base)),
            result => result.map(|()| Some(segment.base)),
        }
    }

    fn check_segment(
        &self,
        segment: &Segment<D>,
        end: Offset,
        should_continue: &mut impl FnMut(usize) -> bool,
    ) -> Result<(), ReadError> {
        let first = segment.base.max(self.shared.first_batch());
        let mut next = first;
        let mut header_checksum = 0;
        let corrupt = |position, offset, source| ReadError::Corrupt {
            path: segment.path.clone(),
            position,
            offset,
            source,
        };

        while next < end {
            let Some(slice) = self.read_segment(segment, next, end, BLOCK)? else {
                break;
            };
            if !should_continue(slice.bytes.len()) {
                return Ok(());
            }
            let batches = Batch::split(slice.bytes).map_err(|error| corrupt(0, next, error))?;
            for batch in &batches {
                header_checksum = batch.header().extend_header_checksum(header_checksum);
            }
            next = slice.to;
        }

        let is_short = next < end && !self.shared.has_gaps();
        let has_wrong_checksum =
            first == segment.base && header_checksum != segment.index.read().header_checksum();
        if is_short || has_wrong_checksum {
            let source = if is_short {
                BatchError::OutOfPlace {
                    expected: end,
                    got: next,
                }
            } else {
                BatchError::HeaderChecksum
            };
            return Err(corrupt(segment.size(), first, source));
        }
        Ok(())
    }
}
