//! Checks the small files of a partition: positions, indexes and snapshots. Also reports other files.

use quorate_record::{LeaderEpochCache, ProducerStates};
use quorate_types::Offset;

use crate::checkpoint::{POSITIONS_LEN, Positions, frame_fault, unframe};
use crate::clean::CLEAN_FILE;
use crate::damage::DAMAGED_FILE;
use crate::dir::{Dir, DirFile, OpenMode, read_file};
use crate::error::{LogError, at};
use crate::finding::{Findings, Severity};
use crate::gaps::GAPS_FILE;
use crate::index::{IndexEntry, StoredIndex};
use crate::merge::MERGED_FILE;
use crate::partition_log::POSITIONS_FILE;
use crate::segment_file::{NEW, SegmentFile};
use crate::set_aside::SET_ASIDE;

/// What the small files beside the segments say of the log.
pub(crate) struct CheckpointFiles {
    /// Offsets may be missing ([`crate::gaps`]).
    pub(crate) has_gaps: bool,
    /// The last intact positions, and where they are in the file.
    pub(crate) positions: Option<(Positions, u64)>,
}

impl CheckpointFiles {
    pub(crate) fn recovery_point(&self) -> Offset {
        self.positions
            .map_or(Offset::ZERO, |(positions, _)| positions.recovery_point)
    }

    /// The log must reach at least this offset.
    pub(crate) fn expected(&self) -> Offset {
        self.positions.map_or(Offset::ZERO, |(positions, _)| {
            positions.recovery_point.max(positions.high_watermark)
        })
    }
}

/// Reads the positions file and reports faults in it.
pub(crate) fn read_checkpoint_files<D: Dir>(
    dir: &D,
    folder: &str,
    findings: &mut Findings,
) -> Result<CheckpointFiles, LogError> {
    let names = dir.list(folder).map_err(at(folder))?;
    let has_batches = SegmentFile::Log.offsets(&names).any(|base| {
        length_of(dir, &SegmentFile::Log.path(folder, base)).is_ok_and(|length| length > 0)
    });
    let positions_path = format!("{folder}/{POSITIONS_FILE}");
    let positions = match read_or_report(dir, &positions_path, findings) {
        Some(file) => check_positions(&positions_path, &file, findings),
        None => {
            if has_batches {
                let what = "is missing: the next start reads the whole log and does not know \
                            which records were flushed or committed";
                findings.add(Severity::Corruption, &positions_path, None, None, what);
            }
            None
        }
    };
    Ok(CheckpointFiles {
        has_gaps: names.iter().any(|entry| entry.name == GAPS_FILE),
        positions,
    })
}

/// No valid file is larger: a snapshot of 100,000 producers has 10 MiB.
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
        let what = format!("cannot be read: {error}");
        findings.add(Severity::Corruption, path, 0, None, what);
        None
    })
}

/// Checks the records of the positions file. The last intact one counts. Records are appended, so a
/// crash can tear only the last one.
fn check_positions(path: &str, file: &[u8], findings: &mut Findings) -> Option<(Positions, u64)> {
    let chunks = file.chunks(POSITIONS_LEN);
    let records: Vec<Option<Positions>> = chunks.map(Positions::decode).collect();
    let last_intact = records.iter().rposition(Option::is_some);
    for (number, _) in records.iter().enumerate().filter(|(_, r)| r.is_none()) {
        let position = (number * POSITIONS_LEN) as u64;
        let (severity, what) = match last_intact {
            None if number == 0 && file.len() >= POSITIONS_LEN => (
                Severity::Corruption,
                "no record is intact: the next start reads the whole log and does not know which \
                 records were flushed or committed",
            ),
            Some(last) if number < last => (
                Severity::Corruption,
                "a record has a wrong CRC or version; later records are intact and are used",
            ),
            _ => (
                Severity::TornTail,
                "the last record is incomplete: the next start uses the one before it and \
                 rewrites the file",
            ),
        };
        findings.add(severity, path, position, None, what);
    }
    let last = last_intact?;
    let (positions, position) = (records[last]?, (last * POSITIONS_LEN) as u64);
    let Positions {
        high_watermark,
        recovery_point,
        log_start,
    } = positions;
    if log_start > high_watermark || high_watermark > recovery_point {
        let what = format!(
            "log start {log_start}, high watermark {high_watermark} and recovery point \
             {recovery_point} are not in this order"
        );
        findings.add(Severity::Corruption, path, position, high_watermark, what);
    }
    Some((positions, position))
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

    /// The checksum that the heads of all batches up to `position` must have; `None` if the index has none for it.
    pub(crate) fn checksum_at(&self, position: u64) -> Option<u32> {
        let entries = self.entries();
        let at = entries.binary_search_by_key(&position, IndexEntry::position);
        let at_end = (position == self.stored.size).then(|| self.stored.index.heads());
        at.ok()
            .map(|number| entries[number].heads_before)
            .or(at_end)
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
    (next, length): (Option<Offset>, u64),
    findings: &mut Findings,
) -> SegmentIndex {
    let path = SegmentFile::Index.path(folder, base);
    let then = "The next start reads the segment instead";
    let decoded = match read_or_report(dir, &path, findings) {
        Some(file) => {
            let stored = StoredIndex::decode(&file);
            if stored.is_none() {
                let fault = frame_fault(&file).unwrap_or((4, "is not an index".to_owned()));
                let what = format!("{}. {then}", fault.1);
                findings.add(Severity::Corruption, &path, fault.0, base, what);
            }
            stored
        }
        None => {
            if next.is_some() {
                let what = "is missing: the next start reads the segment and writes it again";
                findings.add(Severity::Note, &path, None, None, what);
            }
            None
        }
    };
    let agrees = |stored: &StoredIndex| {
        let covered = (stored.size, stored.end);
        stored.size <= length && next.is_none_or(|end| covered == (length, end))
    };
    if let Some(wrong) = decoded.as_ref().filter(|index| !agrees(index)) {
        let (size, end) = (wrong.size, wrong.end);
        let what = format!(
            "was written for {size} bytes up to offset {end}, but the segment has {length} bytes. {then}"
        );
        // A process that is killed right after it has closed a segment leaves an index of the beginning.
        let severity = if size < length && next.is_none_or(|next_base| end < next_base) {
            Severity::Note
        } else {
            Severity::Corruption
        };
        findings.add(severity, &path, 4, base, what);
    }
    let is_missing = decoded.is_none();
    let valid = decoded.filter(agrees);
    let is_current = valid.as_ref().is_some_and(|index| index.size == length);
    let stored = valid.unwrap_or_else(|| StoredIndex::empty(base));
    SegmentIndex {
        path,
        epochs: LeaderEpochCache::from_entries(stored.epochs.clone()).unwrap_or_default(),
        stored,
        is_current,
        is_missing,
    }
}

/// Checks the producer snapshots.
pub(crate) fn check_snapshots<D: Dir>(
    dir: &D,
    folder: &str,
    findings: &mut Findings,
) -> Result<(), LogError> {
    let names = dir.list(folder).map_err(at(folder))?;
    for base in SegmentFile::Snapshot.offsets(&names) {
        let path = SegmentFile::Snapshot.path(folder, base);
        let Some(file) = read_or_report(dir, &path, findings) else {
            continue;
        };
        let fault = frame_fault(&file).or_else(|| {
            let read = unframe(&file).and_then(ProducerStates::decode);
            read.is_none()
                .then(|| (4, "is not a list of producers".to_owned()))
        });
        if let Some((position, why)) = fault {
            let what = format!(
                "{why}. The next start uses an older snapshot, or restores the producers from the \
                 batches"
            );
            findings.add(Severity::Corruption, &path, position, base, what);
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
                let what = "belongs to no segment: it is not used";
                findings.add(Severity::Note, &path, None, base, what);
            }
            continue;
        }
        if [POSITIONS_FILE, GAPS_FILE, CLEAN_FILE].contains(&&name[..]) {
            continue;
        }
        if name == DAMAGED_FILE {
            let what = "marks the replica as damaged: the next start checks every batch and \
                        reports it";
            findings.add(Severity::Corruption, &path, None, None, what);
            continue;
        }
        let what = if name == MERGED_FILE {
            "says that the node stopped while it merged segments: the next start completes that"
        } else if name.ends_with(".tmp") || name.ends_with(NEW) {
            "was being written when the node stopped: it is not used"
        } else if name.ends_with(SET_ASIDE) {
            "is data that recovery cut from the damaged log and kept for inspection"
        } else {
            "does not belong to a log: it is not used"
        };
        findings.add(Severity::Note, &path, None, None, what);
    }
    Ok(())
}
