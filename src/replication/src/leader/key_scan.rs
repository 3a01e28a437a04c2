//! Searches a leader's log for the key of a write that is conditional on its key (R26).
//!
//! The search reads from disk and decompresses, so it must never run on a replica loop. The leader only compares its
//! result with the log.

use quorate_log::{Dir, LogReader, PartitionLog, ReadError};
use quorate_record::{Batch, BatchError};
use quorate_types::{Bug, LeaderEpoch, Offset, is_injected};

use crate::events::{KeyScan, KeyScanOutcome, ProduceError};

/// The maximum size of the records that are searched for one write, after decompression.
const MAX_SCAN_BYTES: usize = 64 << 20;
/// The bytes per read, unless a single batch is larger.
const BLOCK_BYTES: usize = 1 << 20;

/// A search that can be continued as the log grows.
#[derive(Debug, Clone)]
pub struct KeyScanner {
    key: Vec<u8>,
    bytes_left: usize,
    scan: KeyScan,
}

/// The key that all records of a batch have.
fn common_key(batch: &Batch) -> Option<Vec<u8>> {
    let mut scan = batch.scan(Batch::MAX_DECOMPRESSED).ok()?;
    let key = scan.next_record().ok()??.key?.to_vec();
    while let Some(record) = scan.next_record().ok()? {
        if record.key != Some(&key[..]) {
            return None;
        }
    }
    Some(key)
}

impl KeyScanner {
    /// Prepares to search for the key of `batch` from offset `since` on, in the log of the leader of `leader_epoch`, which
    /// has this `generation`.
    ///
    /// # Errors
    /// [`ProduceError::InvalidRecord`] unless all records have the same key.
    pub fn new(
        batch: &Batch,
        since: Offset,
        leader_epoch: LeaderEpoch,
        generation: u64,
    ) -> Result<Self, ProduceError> {
        let Some(key) = common_key(batch) else {
            let why =
                "all records of a write that is conditional on its key must have the same key";
            return Err(ProduceError::InvalidRecord(why.to_owned()));
        };

        Ok(Self {
            key,
            bytes_left: MAX_SCAN_BYTES,
            scan: KeyScan {
                leader_epoch,
                generation,
                since,
                outcome: KeyScanOutcome::AbsentBelow(since),
            },
        })
    }

    /// The result so far.
    pub fn result(&self) -> KeyScan {
        self.scan
    }

    /// Whether [`Self::advance`] would read anything.
    pub fn is_behind(&self, log_end: Offset) -> bool {
        matches!(self.scan.outcome, KeyScanOutcome::AbsentBelow(next) if next < log_end)
    }

    /// Continues the search up to `log_end`. It may block on the disk.
    ///
    /// # Errors
    /// [`ProduceError::Storage`] if the log cannot be read.
    pub fn advance<D: Dir>(
        &mut self,
        reader: &LogReader<D>,
        log_end: Offset,
    ) -> Result<(), ProduceError> {
        while let KeyScanOutcome::AbsentBelow(next) = self.scan.outcome
            && next < log_end
        {
            self.scan.outcome = match reader.read(next, log_end, BLOCK_BYTES) {
                // The log has been truncated, which the leader will notice.
                Ok(slice) if slice.to <= next => break,
                // Compaction may have removed a tombstone. Any other record leaves a later one with its key. This is
                // checked after the read, because the log records a removal before it begins.
                Ok(_)
                    if next
                        < reader
                            .log_start()
                            .max(reader.compacted().tombstones_complete_from) =>
                {
                    KeyScanOutcome::TooOld
                }
                Ok(slice) => match Batch::split(slice.bytes).and_then(|list| self.search(&list)) {
                    Ok(Some(offset)) => KeyScanOutcome::FoundAt(offset),
                    Ok(None) => KeyScanOutcome::AbsentBelow(slice.to),
                    Err(_) => KeyScanOutcome::TooOld,
                },
                Err(ReadError::NotInLog(_)) => KeyScanOutcome::TooOld,
                Err(error) => return Err(ProduceError::Storage(error.to_string())),
            };
        }
        Ok(())
    }

    /// The offset of the first record with the key that the writer has not read.
    fn search(&mut self, batches: &[Batch]) -> Result<Option<Offset>, BatchError> {
        for batch in batches {
            let limit = self.bytes_left;
            let mut scan = batch.scan(limit)?;
            while !batch.header().is_control
                && let Some(record) = scan.next_record()?
            {
                if record.offset >= self.scan.since && record.key == Some(&self.key[..]) {
                    return Ok(Some(record.offset));
                }
            }

            let bytes_left = limit.checked_sub(scan.bytes_read().max(batch.size()));
            self.bytes_left = bytes_left.ok_or(BatchError::TooLarge { limit })?;
        }
        Ok(None)
    }
}

/// Decides on a write from its search. Returns the offset of a record that is in the way, which may be uncommitted.
pub(super) fn check_key_scan<D: Dir>(
    scan: &KeyScan,
    leader_epoch: LeaderEpoch,
    log: &PartitionLog<D>,
) -> Result<Option<Offset>, ProduceError> {
    if scan.leader_epoch != leader_epoch || scan.generation != log.generation() {
        return Err(ProduceError::StaleKeyScan);
    }

    let since = scan.since;
    let end = log.log_end();
    match scan.outcome {
        _ if since > end => Err(ProduceError::OffsetBeyondEnd { since, end }),
        KeyScanOutcome::FoundAt(offset) => Ok(Some(offset)),
        KeyScanOutcome::TooOld => Err(ProduceError::OffsetTooOld { since }),
        KeyScanOutcome::AbsentBelow(next) if next == end || is_injected(Bug::TrustStaleKeyScan) => {
            Ok(None)
        }
        KeyScanOutcome::AbsentBelow(_) => Err(ProduceError::StaleKeyScan),
    }
}
