//! Reads a segment batch by batch, and skips over corrupt data to the next intact batch. Only one batch is in memory at
//! a time. Recovery reads batches with the same function (`read_batch`).

use bytes::Bytes;
use quorate_record::{Batch, BatchError, BatchHeader, HEADER_LEN};
use quorate_types::{LeaderEpoch, Offset};

use crate::compaction::merge::Merge;
use crate::error::{LogError, at};
use crate::fs::{Dir, DirFile, OpenMode};
use crate::segment::file::SegmentFile;

/// The size limit of a batch in bytes. The maximum of `max.message.bytes` is 64 MiB.
const BATCH_MAX: usize = 65 << 20;

/// Bytes to read at a time while searching for the next batch.
const BLOCK: usize = 64 << 10;
/// The search for an intact batch gives up after checking this many bytes at positions that look like a batch header.
/// Each such position uses up at least [`CANDIDATE_MIN`] bytes of this limit.
const CANDIDATES_MAX: u64 = 256 << 20;
const CANDIDATE_MIN: u64 = 16 << 10;

/// A part of a segment.
#[derive(Debug)]
pub enum SegmentPart {
    /// A batch with a valid length, magic byte, CRC and record count.
    Batch {
        /// The start position, in bytes.
        position: u64,
        /// The parsed batch.
        batch: Batch,
    },
    /// Bytes that are not a valid batch.
    Damage {
        /// The start position, in bytes.
        position: u64,
        /// The position of the next intact batch, or the end of the file.
        until: u64,
        /// Why there is no valid batch at this position.
        error: BatchError,
        /// The batch header, if at least that is valid.
        header: Option<BatchHeader>,
    },
}

/// Iterates over the parts of one segment.
pub struct SegmentWalk<F> {
    file: F,
    path: String,
    base: Offset,
    length: u64,
    position: u64,
    /// The end offset so far. After damage, the search accepts only a batch that starts above it and whose leader epoch
    /// is at least `epoch`, because the value of a record may itself look like a batch.
    next: Offset,
    epoch: LeaderEpoch,
}

/// The base offsets of a partition's segments, in ascending order. Omits those that an interrupted merge has already
/// replaced.
///
/// # Errors
/// A disk error.
pub fn segments<D: Dir>(dir: &D, folder: &str) -> Result<Vec<Offset>, LogError> {
    let entries = dir.list(folder).map_err(at(folder))?;
    let merge = Merge::find(dir, folder, &entries)?;
    let is_replaced = |base: &Offset| merge.is_some_and(|merge| merge.replaces(*base));
    let bases = SegmentFile::Log.offsets(&entries);
    Ok(bases.filter(|base| !is_replaced(base)).collect())
}

impl<F: DirFile> SegmentWalk<F> {
    /// Opens the segment `base` in `folder`.
    ///
    /// # Errors
    /// A disk error.
    pub fn open<D: Dir<File = F>>(dir: &D, folder: &str, base: Offset) -> Result<Self, LogError> {
        let path = SegmentFile::Log.path(folder, base);
        let file = dir.open(&path, OpenMode::Read).map_err(at(&path))?;
        let length = file.len().map_err(at(&path))?;
        Ok(Self {
            file,
            path,
            base,
            length,
            position: 0,
            next: base,
            epoch: LeaderEpoch::ZERO,
        })
    }

    /// The size of the file in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// The file's path, relative to the tree.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The next part; `None` at the end.
    ///
    /// # Errors
    /// A disk error.
    pub fn next_part(&mut self) -> Result<Option<SegmentPart>, LogError> {
        if self.position >= self.length {
            return Ok(None);
        }

        let position = self.position;
        match self.batch_at(position)? {
            Ok(batch) => {
                self.position += batch.size() as u64;
                // The CRC does not cover the base offset, so a corrupt one may be far too high.
                let expected_end = self.next.plus(u64::from(batch.header().offset_count()));
                self.next = expected_end.min(batch.end_offset());
                Ok(Some(SegmentPart::Batch { position, batch }))
            }
            Err(error) => {
                let header = self.header_at(position)?;
                let until = self.resume_after(position, header.as_ref())?;
                self.position = until;
                Ok(Some(SegmentPart::Damage {
                    position,
                    until,
                    error,
                    header,
                }))
            }
        }
    }

    fn header_at(&self, position: u64) -> Result<Option<BatchHeader>, LogError> {
        let mut header_bytes = [0; HEADER_LEN];
        let result = self.file.read_at(&mut header_bytes, position);
        let count = result.map_err(at(&self.path))?;
        Ok(BatchHeader::read(&header_bytes[..count]).ok())
    }

    fn batch_at(&self, position: u64) -> Result<Result<Batch, BatchError>, LogError> {
        read_batch(&self.file, &self.path, position, self.length)
    }

    /// Whether an intact batch follows the invalid one at `position`. `offset` is the base offset that the invalid
    /// batch should have had, and `epoch` is the leader epoch of the batch before it.
    pub(crate) fn has_batch_after(
        self,
        position: u64,
        offset: Offset,
        epoch: LeaderEpoch,
    ) -> Result<bool, LogError> {
        let walk = Self {
            next: offset,
            epoch,
            ..self
        };
        Ok(walk.resume_after(position, None)? < walk.length)
    }

    /// The position of the next intact batch after damage. Checks first where the damaged batch
    /// claims to end, then every position.
    fn resume_after(&self, damage: u64, header: Option<&BatchHeader>) -> Result<u64, LogError> {
        if let Some(header) = header {
            let next = damage + header.size as u64;
            if next < self.length && self.starts_batch(next)? {
                return Ok(next);
            }
        }

        let mut checked_bytes = 0;
        let mut start = damage + 1;
        while start + HEADER_LEN as u64 <= self.length {
            let read_len = BLOCK.min((self.length - start) as usize);
            let mut block = vec![0; read_len];
            let result = self.file.read_at(&mut block, start);
            let count = result.map_err(at(&self.path))?;
            let Some(last) = count.checked_sub(HEADER_LEN) else {
                break;
            };

            for inner in 0..=last {
                let Ok(header) = BatchHeader::read(&block[inner..inner + HEADER_LEN]) else {
                    continue;
                };

                let position = start + inner as u64;
                if header.base_offset <= self.next
                    || header.leader_epoch < self.epoch
                    || header.size as u64 > (self.length - position).min(BATCH_MAX as u64)
                {
                    continue;
                }

                checked_bytes += CANDIDATE_MIN.max(header.size as u64);
                if checked_bytes > CANDIDATES_MAX {
                    return Ok(self.length);
                }
                if self.starts_batch(position)? {
                    return Ok(position);
                }
            }
            start += last as u64 + 1;
        }
        Ok(self.length)
    }

    /// Whether an intact batch starts at `position` that could belong to this segment.
    fn starts_batch(&self, position: u64) -> Result<bool, LogError> {
        let batch = self.batch_at(position)?;
        Ok(batch.is_ok_and(|batch| batch.base_offset() >= self.base))
    }
}

/// Reads the batch at `position`; the inner error says why there is no valid one. `length` is the
/// size of the file.
pub(crate) fn read_batch<F: DirFile>(
    file: &F,
    path: &str,
    position: u64,
    length: u64,
) -> Result<Result<Batch, BatchError>, LogError> {
    let remaining = length - position;
    let mut header_bytes = [0; HEADER_LEN];
    let have = header_bytes
        .len()
        .min(usize::try_from(remaining).unwrap_or(usize::MAX));
    file.read_at(&mut header_bytes[..have], position)
        .map_err(at(path))?;
    let size = match BatchHeader::size_of(&header_bytes[..have]) {
        Ok(size) => size,
        Err(error) => return Ok(Err(error)),
    };

    if size > BATCH_MAX {
        // Do not allocate memory for a corrupt length.
        let length = i32::try_from(size).unwrap_or(i32::MAX);
        return Ok(Err(BatchError::Length(length)));
    }
    if size as u64 > remaining {
        return Ok(Err(BatchError::Truncated {
            have: remaining as usize,
            need: size,
        }));
    }

    let mut bytes = vec![0; size];
    file.read_at(&mut bytes, position).map_err(at(path))?;
    Ok(Batch::parse(Bytes::from(bytes)))
}
