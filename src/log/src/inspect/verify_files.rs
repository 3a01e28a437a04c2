//! Checks the small files of a partition: its checkpoint, indexes and snapshots. Also reports unexpected files.

use quorate_record::{LeaderEpochCache, ProducerStates};
use quorate_types::Offset;

use crate::compaction::clean::CLEAN_FILE;
use crate::compaction::merge::MERGED_FILE;
use crate::error::{LogError, at};
use crate::fs::{Dir, DirFile, OpenMode, SECTOR, TEMP, read_file};
use crate::inspect::finding::{Findings, Severity};
use crate::partition::checkpoint::{
    CHECKPOINT_FILE, POSITIONS_LEN, Positions, frame_defect, unframe,
};
use crate::partition::gaps::GAPS_FILE;
use crate::recovery::damage::DAMAGED_FILE;
use crate::recovery::set_aside::SET_ASIDE;
use crate::segment::file::{NEW, SegmentFile};
use crate::segment::index::{IndexEntry, StoredIndex};

/// The state of a log according to its checkpoint and `gaps` files.
pub(crate) struct CheckpointFiles {
    /// Whether offsets may be missing ([`crate::partition::gaps`]).
    pub(crate) has_gaps: bool,
    /// The last intact checkpoint record, and its position in the file.
    pub(crate) positions: Option<(Positions, u64)>,
}

impl CheckpointFiles {
    pub(crate) fn recovery_point(&self) -> Offset {
        self.positions
            .map_or(Offset::ZERO, |(positions, _)| positions.recovery_point)
    }

    /// The log must reach at least this offset, because the records below it had been flushed or committed.
    pub(crate) fn expected_end(&self) -> Offset {
        self.positions.map_or(Offset::ZERO, |(positions, _)| {
            positions.recovery_point.max(positions.high_watermark)
        })
    }
}

/// Reads the checkpoint file and reports its defects.
pub(crate) fn read_checkpoint_files<D: Dir>(
    dir: &D,
    folder: &str,
    findings: &mut Findings,
) -> Result<CheckpointFiles, LogError> {
    let entries = dir.list(folder).map_err(at(folder))?;
    let has_batches = SegmentFile::Log.offsets(&entries).any(|base| {
        length_of(dir, &SegmentFile::Log.path(folder, base)).is_ok_and(|length| length > 0)
    });

    let positions_path = format!("{folder}/{CHECKPOINT_FILE}");
    let positions = match read_or_report(dir, &positions_path, findings) {
        Some(file) => check_positions(&positions_path, &file, findings),
        None => {
            if has_batches {
                let message = "is missing: the next start reads the whole log and does not know \
                            which records were flushed or committed";
                findings.add(Severity::Corruption, &positions_path, None, None, message);
            }
            None
        }
    };

    Ok(CheckpointFiles {
        has_gaps: entries.iter().any(|entry| entry.name == GAPS_FILE),
        positions,
    })
}

/// The maximum size of a file that is read. Valid files are much smaller: a snapshot of 100,000 producers has 10 MiB.
const FILE_MAX: u64 = 256 << 20;

fn length_of<D: Dir>(dir: &D, path: &str) -> std::io::Result<u64> {
    dir.open(path, OpenMode::Read)?.len()
}

/// Reads a file; `None` if it does not exist. A file that cannot be read is a finding.
pub(crate) fn read_or_report<D: Dir>(
    dir: &D,
    path: &str,
    findings: &mut Findings,
) -> Option<Vec<u8>> {
    let file = match length_of(dir, path) {
        Ok(length) if length > FILE_MAX => Err(std::io::Error::other(format!(
            "{length} bytes, but no valid file has more than {FILE_MAX}"
        ))),
        _ => read_file(dir, path),
    };
    file.unwrap_or_else(|error| {
        let message = format!("cannot be read: {error}");
        findings.add(Severity::Corruption, path, 0, None, message);
        None
    })
}

/// Checks the records of the checkpoint file, and returns the last intact one. Records are appended, so a crash can
/// tear only the last one.
fn check_positions(path: &str, file: &[u8], findings: &mut Findings) -> Option<(Positions, u64)> {
    let chunks = file.chunks(POSITIONS_LEN);
    let records: Vec<Option<Positions>> = chunks.map(Positions::decode).collect();
    let last_intact = records.iter().rposition(Option::is_some);

    for (index, _) in records
        .iter()
        .enumerate()
        .filter(|(_, record)| record.is_none())
    {
        let position = (index * POSITIONS_LEN) as u64;
        let (severity, message) = match last_intact {
            None if index == 0 && file.len() >= POSITIONS_LEN => (
                Severity::Corruption,
                "no record is intact: the next start reads the whole log and does not know which \
                 records were flushed or committed",
            ),
            Some(last) if index < last => (
                Severity::Corruption,
                "a record has a wrong CRC or version; later records are intact and are used",
            ),
            _ => (
                Severity::TornTail,
                "the last record is incomplete: the next start uses the one before it and \
                 rewrites the file",
            ),
        };
        findings.add(severity, path, position, None, message);
    }

    let last = last_intact?;
    let positions = records[last]?;
    let position = (last * POSITIONS_LEN) as u64;
    let Positions {
        high_watermark,
        recovery_point,
        log_start,
    } = positions;

    if log_start > high_watermark || high_watermark > recovery_point {
        let message = format!(
            "log start {log_start}, high watermark {high_watermark} and recovery point \
             {recovery_point} are not in this order"
        );
        findings.add(
            Severity::Corruption,
            path,
            position,
            high_watermark,
            message,
        );
    }
    Some((positions, position))
}

/// The smallest unit that the kernel writes back, in bytes.
const PAGE: usize = 4096;

/// Classifies an invalid file that is written without a sync and can be rebuilt (S21). Returns the severity, and `defect`
/// with its likely cause.
///
/// A power loss leaves such a file without its last pages, or with zeros in place of whole sectors. Nothing is lost then.
/// It cannot cause any other change, such as a flipped bit.
fn classify_unsynced(file: &[u8], defect: String) -> (Severity, String) {
    let is_zeroed = |sector: &[u8]| sector.iter().all(|byte| *byte == 0);
    if file.len().is_multiple_of(PAGE) || file.chunks(SECTOR).any(is_zeroed) {
        let defect = format!("{defect}, which is normal after a power loss");
        (Severity::Note, defect)
    } else {
        (Severity::Corruption, defect)
    }
}

/// What the stored index says about a segment, for the bytes that it covers.
pub(crate) struct SegmentIndex {
    path: String,
    stored: StoredIndex,
    epochs: LeaderEpochCache,
    is_current: bool,
    is_missing: bool,
}

impl SegmentIndex {
    /// Whether the index covers the whole segment as it is now.
    pub(crate) fn is_current(&self) -> bool {
        self.is_current
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.is_missing
    }

    /// The running checksum that the headers of all batches before `position` must have; `None` if the index has none.
    pub(crate) fn checksum_at(&self, position: u64) -> Option<u32> {
        let entries = self.entries();
        match entries.binary_search_by_key(&position, IndexEntry::position) {
            Ok(index) => Some(entries[index].header_checksum_before),
            Err(_) if position == self.stored.size => Some(self.stored.index.header_checksum()),
            Err(_) => None,
        }
    }

    /// Whether the index covers the batch at a position.
    pub(crate) fn covers(&self, position: u64) -> bool {
        position < self.stored.size
    }

    pub(crate) fn entries(&self) -> &[IndexEntry] {
        self.stored.index.entries()
    }

    /// The leader epochs of the covered batches.
    pub(crate) fn epochs(&self) -> &LeaderEpochCache {
        &self.epochs
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }
}

/// Checks the index file of the segment `base`, which has `length` bytes and ends at `next` if another segment
/// follows. The index of the last segment may cover only its beginning.
pub(crate) fn check_segment_index<D: Dir>(
    dir: &D,
    folder: &str,
    base: Offset,
    next: Option<Offset>,
    length: u64,
    findings: &mut Findings,
) -> SegmentIndex {
    let path = SegmentFile::Index.path(folder, base);
    let consequence = "The next start reads the segment instead";
    let decoded = match read_or_report(dir, &path, findings) {
        Some(file) => {
            let stored_index = StoredIndex::decode(&file);
            if stored_index.is_none() {
                let (position, why) =
                    frame_defect(&file).unwrap_or((4, "is not an index".to_owned()));
                let (severity, why) = classify_unsynced(&file, why);
                let message = format!("{why}. {consequence}");
                findings.add(severity, &path, position, base, message);
            }
            stored_index
        }
        None => {
            if next.is_some() {
                let message = "is missing: the next start reads the segment and writes it again";
                findings.add(Severity::Note, &path, None, None, message);
            }
            None
        }
    };

    let agrees = |stored_index: &StoredIndex| {
        let covered = (stored_index.size, stored_index.end);
        stored_index.size <= length && next.is_none_or(|end| covered == (length, end))
    };
    if let Some(stored_index) = decoded.as_ref().filter(|index| !agrees(index)) {
        let StoredIndex { size, end, .. } = *stored_index;
        let message = format!(
            "was written for {size} bytes up to offset {end}, but the segment has {length} bytes. {consequence}"
        );
        // A crash right after a segment was closed leaves an index that covers only its beginning.
        let severity = if size < length && next.is_none_or(|next_base| end < next_base) {
            Severity::Note
        } else {
            Severity::Corruption
        };
        findings.add(severity, &path, 4, base, message);
    }

    let is_missing = decoded.is_none();
    let valid = decoded.filter(agrees);
    let is_current = valid.as_ref().is_some_and(|index| index.size == length);
    let stored_index = valid.unwrap_or_else(|| StoredIndex::empty(base));
    SegmentIndex {
        path,
        epochs: LeaderEpochCache::from_entries(stored_index.epochs.clone()).unwrap_or_default(),
        stored: stored_index,
        is_current,
        is_missing,
    }
}

/// Checks the producer snapshots of a log whose segments begin at `bases`.
pub(crate) fn check_snapshots<D: Dir>(
    dir: &D,
    folder: &str,
    bases: &[Offset],
    findings: &mut Findings,
) -> Result<(), LogError> {
    let entries = dir.list(folder).map_err(at(folder))?;
    for base in SegmentFile::Snapshot.offsets(&entries) {
        let path = SegmentFile::Snapshot.path(folder, base);
        let Some(file) = read_or_report(dir, &path, findings) else {
            continue;
        };
        let defect = frame_defect(&file).or_else(|| {
            let states = unframe(&file).and_then(ProducerStates::decode);
            states
                .is_none()
                .then(|| (4, "is not a list of producers".to_owned()))
        });
        let Some((position, why)) = defect else {
            continue;
        };

        if base > Offset::ZERO && bases.first() == Some(&base) {
            // This snapshot was synced, because no segment has the batches from which it could be rebuilt (TS-18).
            let message = format!(
                "{why}. The replica may forget the producers whose batches are all deleted"
            );
            findings.add(Severity::Corruption, &path, position, base, message);
        } else {
            let (severity, why) = classify_unsynced(&file, why);
            let message = format!(
                "{why}. The node uses another snapshot, or restores the producers from the batches"
            );
            findings.add(severity, &path, position, base, message);
        }
    }
    Ok(())
}

/// Reports files that a log does not create.
pub(crate) fn report_other_files<D: Dir>(
    dir: &D,
    folder: &str,
    bases: &[Offset],
    findings: &mut Findings,
) -> Result<(), LogError> {
    for entry in dir.list(folder).map_err(at(folder))? {
        let name = &entry.name;
        let path = format!("{folder}/{name}");
        if let Some((kind, base)) = SegmentFile::parse(name) {
            if SegmentFile::DERIVED.contains(&kind) && !bases.contains(&base) {
                let message = "belongs to no segment: the next start removes it";
                findings.add(Severity::Note, &path, None, base, message);
            }
            continue;
        }

        if [CHECKPOINT_FILE, GAPS_FILE, CLEAN_FILE].contains(&&name[..]) {
            continue;
        }
        if name == DAMAGED_FILE {
            let message = "marks the replica as damaged: the next start checks every batch and \
                        reports it";
            findings.add(Severity::Corruption, &path, None, None, message);
            continue;
        }
        let message = if name == MERGED_FILE {
            "says that the node stopped while it merged segments: the next start completes that"
        } else if name.ends_with(TEMP) || name.ends_with(NEW) {
            "was not written completely: the next start removes it"
        } else if name.ends_with(SET_ASIDE) {
            "is data that recovery cut from the damaged log and kept for inspection"
        } else {
            "does not belong to a log: it is not used"
        };
        findings.add(Severity::Note, &path, None, None, message);
    }
    Ok(())
}
