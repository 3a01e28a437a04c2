//! The transaction state of a log: the last stable offset, and the aborted transactions (TX-6, TX-10).

use std::ops::Range;
use std::slice;
use std::sync::atomic::Ordering;

use quorate_record::{AbortedTransaction, Batch};
use quorate_types::{Offset, Timestamp};

use crate::compaction::settled_end::SettledEnd;
use crate::error::LogError;
use crate::fs::Dir;
use crate::partition::log::{Gaps, PartitionLog};
use crate::reader::LogReader;

impl<D: Dir> PartitionLog<D> {
    /// Appends a transaction marker like [`Self::append`], but may use the disk space that records leave free (TX-5,
    /// R19).
    ///
    /// # Errors
    /// As for [`Self::append`], except [`LogError::DiskFull`].
    pub fn append_marker(&mut self, marker: &Batch, now: Timestamp) -> Result<(), LogError> {
        self.check_usable()?;
        self.check_batches(slice::from_ref(marker), Gaps::Forbidden)?;
        self.write_without_space_check(slice::from_ref(marker), now)
    }

    /// The first offset of the earliest open transaction, or the log end. A transaction whose records have all been
    /// deleted is ignored, because a leader whose log began after them never writes a marker for it.
    fn first_open_transaction(&self) -> Offset {
        let mut open = self.producers.open_transactions();
        let earliest = open.find(|transaction| transaction.end > self.start.offset);
        earliest.map_or(self.log_end, |transaction| transaction.first_offset)
    }

    /// The last stable offset (LSO): every transaction with records below it has a marker. It is at most the high watermark.
    pub fn last_stable(&self) -> Offset {
        let earliest = self.producers.open_transactions().next();
        let first = earliest.map_or(self.log_end, |transaction| transaction.first_offset);
        first.max(self.start.offset).min(self.high_watermark)
    }

    fn is_durably_committed(&self, end: Offset) -> bool {
        end <= self.high_watermark.min(self.flushed_end)
    }

    /// The offset below which every transaction has a marker that survives any truncation or power loss.
    ///
    /// Below the tombstone `horizon`, a marker need not be committed or flushed here. The in-sync replicas have already
    /// compacted that far, and the high watermark may be unable to advance until this replica has compacted that far
    /// too.
    pub(crate) fn settled_end(&self, horizon: Offset) -> Offset {
        if self.is_durably_committed(self.producers.markers_end()) {
            self.first_open_transaction()
        } else {
            self.settled
                .end
                .max(self.first_open_transaction().min(horizon))
        }
    }

    /// The offset below which the records, and the outcomes of their transactions, are committed and flushed. Every later
    /// leader has them, unless its election is unclean (TS-7).
    pub fn final_end(&self) -> Offset {
        let committed_end = self.high_watermark.min(self.flushed_end);
        self.settled_end(Offset::ZERO).min(committed_end)
    }

    /// Records how far the markers are committed, so that compaction can proceed while newer markers are not. Call it
    /// whenever the high watermark or the flushed end may have advanced.
    pub fn note_committed_markers(&mut self) {
        // A sample pairs the end of the markers with the offset that compaction may reach once those markers are
        // committed.
        let current_sample = (self.producers.markers_end(), self.first_open_transaction());
        let samples = [Some(current_sample), self.settled.sample]
            .into_iter()
            .flatten();
        let committed_sample = samples
            .filter(|(markers_end, _)| self.is_durably_committed(*markers_end))
            .max();
        if let Some((_, end)) = committed_sample {
            self.settled = SettledEnd { end, sample: None };
        }
        self.settled.sample.get_or_insert(current_sample);
    }
}

impl<D: Dir> LogReader<D> {
    /// The aborted transactions that overlap a range of offsets below the last stable offset, in the order of their markers.
    pub fn aborted(&self, range: Range<Offset>) -> Vec<AbortedTransaction> {
        let segments = self.shared.segments.read();
        let next_index = segments.partition_point(|segment| segment.base <= range.start);
        let mut aborted = Vec::new();
        for segment in &segments[next_index.saturating_sub(1)..] {
            aborted.extend(segment.index.read().aborted_in(range.clone()));
        }
        aborted
    }

    /// A counter that increases whenever a segment is replaced or deleted. Batches and the result of [`Self::aborted`]
    /// are consistent only if it did not change between the two reads.
    pub fn rewrites(&self) -> u64 {
        self.shared.rewrites.load(Ordering::Acquire)
    }
}
