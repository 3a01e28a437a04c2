//! Evicts a follower's older records from the page cache, to leave it to the leaders that consumers read from (S71).
//!
//! Whenever the index of the active segment has just been saved, an [`EvictionMark`] can record the segment's size. The
//! bytes below that mark are evicted later, once they are below the recovery point and are no longer among the newest.

use std::sync::Arc;

use crate::fs::Dir;
use crate::partition::log::PartitionLog;
use crate::partition::save::{EvictionMark, EvictionTicket, FileWork};

/// This many of the newest bytes always stay in the page cache. An append to an evicted page would wait for the disk
/// (S1).
const KEPT_BYTES: u64 = 4 << 20;

impl<D: Dir> PartitionLog<D> {
    /// Takes the work that evicts those records of the active segment which recovery would not read (S71). Call it
    /// right after [`Self::take_file_work`]. It returns work at most once for each save.
    pub fn take_eviction(&mut self) -> Option<FileWork<D>> {
        let segment = (self.generation, self.active.base);
        let size = self.active.size();
        let is_saved = self.unsaved_bytes == 0 && size > 0;
        let new_mark = is_saved.then_some(EvictionMark {
            segment,
            size,
            end: self.log_end,
        });

        // A mark from before a roll or a truncation no longer describes the active segment.
        self.eviction = self
            .eviction
            .filter(|mark| mark.segment == segment)
            .or(new_mark);

        let recovery_point = self.checkpointed.recovery_point;
        let is_due =
            |mark: &mut EvictionMark| size >= mark.size + KEPT_BYTES && recovery_point >= mark.end;
        let bytes = self.eviction.take_if(is_due)?.size;
        self.eviction = new_mark;

        Some(FileWork::Evict(EvictionTicket {
            file: Arc::clone(&self.active.file),
            bytes,
            gate: Arc::clone(&self.save_gate),
            generation: self.generation,
        }))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_record::{BatchBuilder, Compression};
    use quorate_types::{LeaderEpoch, Offset, Timestamp};
    use tempfile::TempDir;

    use super::*;
    use crate::test_log::{AFTER_KILL, flush, open};
    use crate::{LogOptions, OsDir};

    fn large_log(root: &TempDir) -> PartitionLog<OsDir> {
        let (mut log, _) = open(root, AFTER_KILL);
        log.set_options(LogOptions::default());
        log
    }

    /// Appends one record of a little more than [`KEPT_BYTES`]. Returns the size of the active segment.
    fn append_large(log: &mut PartitionLog<OsDir>) -> u64 {
        let mut builder = BatchBuilder::new(Compression::None);
        let time = Timestamp::default();
        builder.push(time, None, Some(&vec![0; KEPT_BYTES as usize]), &[]);
        let batch = builder.build().stamped(log.log_end(), LeaderEpoch::new(1));
        log.append(&batch, time).unwrap();
        log.active.size()
    }

    fn save(log: &mut PartitionLog<OsDir>) {
        log.save_ticket().run().unwrap();
    }

    fn checkpoint(log: &mut PartitionLog<OsDir>) {
        flush(log);
        log.checkpoint().unwrap();
    }

    fn evicted(log: &mut PartitionLog<OsDir>) -> Option<u64> {
        match log.take_eviction()? {
            FileWork::Evict(ticket) => Some(ticket.bytes),
            _ => panic!("other work"),
        }
    }

    #[test]
    fn the_page_cache_keeps_the_newest_records_and_those_that_a_start_would_read() {
        let root = TempDir::new().unwrap();
        let mut log = large_log(&root);
        let first = append_large(&mut log);
        save(&mut log);
        assert_eq!(evicted(&mut log), None);
        append_large(&mut log);
        flush(&mut log);
        assert_eq!(evicted(&mut log), None, "it is above the recovery point");
        checkpoint(&mut log);
        assert_eq!(evicted(&mut log), Some(first));
        assert_eq!(evicted(&mut log), None);
        let third = append_large(&mut log);
        checkpoint(&mut log);
        assert_eq!(evicted(&mut log), None, "the others are not saved");
        save(&mut log);
        assert_eq!(evicted(&mut log), None, "the third is the newest");
        append_large(&mut log);
        assert_eq!(evicted(&mut log), Some(third));
    }

    #[test]
    fn a_save_before_a_truncation_says_nothing_about_the_records_after_it() {
        let root = TempDir::new().unwrap();
        let mut log = large_log(&root);
        append_large(&mut log);
        append_large(&mut log);
        save(&mut log);
        assert_eq!(evicted(&mut log), None);
        log.truncate_to(Offset::new(1)).unwrap();
        for _ in 0..3 {
            append_large(&mut log);
        }
        checkpoint(&mut log);
        assert_eq!(evicted(&mut log), None);
    }
}
