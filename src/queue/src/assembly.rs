//! Assembles the records that are locked for a worker into batches for its response (Q4).

use std::ops::Range;

use bytes::Bytes;
use quorate_replication::ReadView;
use quorate_types::{Offset, TopicName, TopicPartition};

use crate::batch_writer::BatchWriter;
use crate::chunks::{Chunk, Source};

/// The approximate size of a record in a batch without its content.
const RECORD_OVERHEAD: usize = 16;

/// Records of one partition that are locked for a session.
#[derive(Debug, Clone)]
pub struct Grant {
    /// Their log.
    pub source: Source,
    /// The offsets in ascending order, each with the number of this delivery, counted from 1.
    pub records: Vec<(Offset, u16)>,
}

/// The records of one partition that are now locked for a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The partition.
    pub partition: TopicPartition,
    /// The name of its topic.
    pub topic: TopicName,
    /// Uncompressed batches with exactly these records (Q4).
    pub batches: Bytes,
    /// The offsets in ascending order, each with the number of this delivery, counted from 1.
    pub records: Vec<(Offset, u16)>,
}

/// The part of a response that comes from one grant. Records that are gone, cannot be read or do not fit stay unsent.
pub struct Assembly {
    pub(crate) grant: Grant,
    /// The number of the grant's records that have been added or skipped.
    position: usize,
    batches: BatchWriter,
    pub(crate) sent: Vec<(Offset, u16)>,
    /// One chunk for each record that is no longer in the log.
    pub(crate) gaps: Vec<Chunk>,
    /// The ranges to set aside, each with the offset whose read has failed.
    pub(crate) unreadable: Vec<(Range<Offset>, Offset)>,
}

impl Assembly {
    /// Starts with no records.
    pub fn new(grant: Grant) -> Self {
        Self {
            grant,
            position: 0,
            batches: BatchWriter::default(),
            sent: Vec::new(),
            gaps: Vec::new(),
            unreadable: Vec::new(),
        }
    }

    /// The offset that must be read next, if there is one.
    pub fn next_offset(&self) -> Option<Offset> {
        Some(self.grant.records.get(self.position)?.0)
    }

    /// Adds the next records as far as `chunk` covers them. The assembly ends at the first size that `fits` refuses.
    pub fn add(&mut self, chunk: &Chunk, mut fits: impl FnMut(usize) -> bool) {
        while let Some(&(offset, count)) = self.grant.records.get(self.position)
            && chunk.range.contains(&offset)
        {
            self.position += 1;
            match chunk.stored_record(offset) {
                None => self.gaps.push(chunk.gap_at(offset)),
                Some(stored) if fits(stored.record.content_len() + RECORD_OVERHEAD) => {
                    self.batches.push(stored);
                    self.sent.push((offset, count));
                }
                Some(_) => self.position = self.grant.records.len(),
            }
        }
    }

    /// Sets the next record aside, because its read has failed. So are those whose reads would probably fail too, and
    /// would delay the next fetches. `view` is the state of the log.
    pub fn skip_unreadable(&mut self, view: Option<ReadView>) {
        let records = &self.grant.records;
        let (Some(offset), Some((last, _))) = (self.next_offset(), records.last()) else {
            return;
        };
        let range = match view {
            Some(view) if view.is_remote(offset) => Offset::ZERO..view.local_start,
            _ => offset..last.next(),
        };
        self.position = records.partition_point(|(offset, _)| *offset < range.end);
        self.unreadable.push((range, offset));
    }

    /// The records that were added, unless there are none.
    pub fn finish(self, topic: TopicName) -> Option<Delivery> {
        (!self.sent.is_empty()).then(|| Delivery {
            partition: self.grant.source.partition,
            topic,
            batches: self.batches.finish(),
            records: self.sent,
        })
    }
}
