//! Checks a partition's directory without changing it. It checks every batch of every segment, and
//! whether indexes, checkpoints and snapshots agree with them. Each finding names the file, the
//! position and the offset. The check continues after damage.
//!
//! It cannot detect everything. If a log was not closed cleanly, no index covers its last batches, and their CRCs do
//! not cover their leader epochs, so a wrong epoch goes unnoticed unless it decreases. Nor does the check notice that
//! whole batches above the recovery point are missing at the end of a segment, or whole records at the end of the
//! checkpoint file.

use quorate_types::Offset;

use crate::error::LogError;
use crate::fs::Dir;
use crate::inspect::finding::{Findings, Severity};
use crate::inspect::verify_files::{
    CheckpointFiles, check_snapshots, read_checkpoint_files, report_other_files,
};
use crate::inspect::verify_segment::{CheckTotals, CheckedEnd, SegmentCheck};
use crate::partition::checkpoint::{CHECKPOINT_FILE, POSITIONS_LEN};
use crate::segment::file::SegmentFile;
use crate::segment::walk::segments;

/// Checks the partition in `folder`, or only the segment whose base offset is `only_segment`.
///
/// # Errors
/// [`LogError`] if the directory cannot be listed. A file that cannot be read is a finding.
pub fn verify_partition<D: Dir>(
    dir: &D,
    folder: &str,
    only_segment: Option<Offset>,
    findings: &mut Findings,
    totals: &mut CheckTotals,
) -> Result<(), LogError> {
    let bases = segments(dir, folder)?;
    let mut ignored_findings = Findings::new(std::path::Path::new(""));
    // If only one segment is checked, the other files are read, but their defects are not reported.
    let checkpoint_findings = if only_segment.is_some() {
        &mut ignored_findings
    } else {
        &mut *findings
    };
    let checkpoint_files = read_checkpoint_files(dir, folder, checkpoint_findings)?;

    let mut end: Option<CheckedEnd> = None;
    for (index, base) in bases.iter().copied().enumerate() {
        if only_segment.is_some_and(|wanted| wanted != base) {
            continue;
        }

        let next_base = bases.get(index + 1).copied();
        let mut check = SegmentCheck {
            dir,
            folder,
            base,
            next_base,
            checkpoint_files: &checkpoint_files,
            findings,
        };
        match check.run(end.take(), totals) {
            Ok(segment_end) => end = Some(segment_end),
            Err(error) => {
                let path = SegmentFile::Log.path(folder, base);
                findings.add(Severity::Corruption, &path, 0, base, error.to_string());
            }
        }
        totals.segments += 1;
    }

    let includes_last = only_segment.is_none() || only_segment == bases.last().copied();
    if includes_last && let Some(end) = end {
        check_end(folder, &bases, &checkpoint_files, end, findings);
    } else if bases.is_empty() && checkpoint_files.expected_end() > Offset::ZERO {
        findings.add(
            Severity::Corruption,
            folder,
            None,
            Offset::ZERO,
            format!(
                "there is no segment, but the log had reached {}: the next start marks the \
                 replica as damaged and copies it from the other replicas",
                checkpoint_files.expected_end()
            ),
        );
    }

    if only_segment.is_none() {
        check_snapshots(dir, folder, &bases, findings)?;
        report_other_files(dir, folder, &bases, findings)?;
        totals.partitions += 1;
    }
    Ok(())
}

/// Checks that the log reaches the last flushed or committed offset.
fn check_end(
    folder: &str,
    bases: &[Offset],
    checkpoint_files: &CheckpointFiles,
    mut end: CheckedEnd,
    findings: &mut Findings,
) {
    let last = bases.last().copied().unwrap_or_default();
    let file = SegmentFile::Log.path(folder, last);
    let is_damaged = end.intact_end.is_some();
    let length = end.length;
    // If no damage was found, the intact part of the log ends at the end of its last segment.
    end.note_cut(&file, length);
    let Some((file, position, log_end)) = end.intact_end else {
        return;
    };

    if let Some((positions, record_position)) = checkpoint_files.positions
        && end.closed
        && !is_damaged
        && positions.recovery_point < log_end
    {
        findings.add(
            Severity::TornTail,
            &format!("{folder}/{CHECKPOINT_FILE}"),
            record_position + POSITIONS_LEN as u64,
            positions.recovery_point,
            format!(
                "the log was closed at offset {log_end}, but the last record here has it flushed \
                 only up to {}: later records are missing",
                positions.recovery_point
            ),
        );
    }

    // If a segment is damaged, the log is short because of that damage, which has been reported already.
    if log_end < checkpoint_files.expected_end() && !is_damaged {
        findings.add(
            Severity::Corruption,
            &file,
            position,
            log_end,
            format!(
                "the log ends at offset {log_end}, but records up to {} had been flushed or committed: \
                 the next start marks the replica as damaged and copies it from the other replicas",
                checkpoint_files.expected_end()
            ),
        );
    }
    check_log_start(folder, bases, checkpoint_files, findings);
}

/// Checks that the first segment contains the log start.
fn check_log_start(
    folder: &str,
    bases: &[Offset],
    checkpoint_files: &CheckpointFiles,
    findings: &mut Findings,
) {
    if let (Some((positions, record_position)), Some(first)) =
        (checkpoint_files.positions, bases.first())
        && positions.log_start < *first
    {
        findings.add(
            Severity::Corruption,
            &format!("{folder}/{CHECKPOINT_FILE}"),
            record_position,
            positions.log_start,
            format!(
                "the log starts at offset {}, but the first segment only at {first}: the records \
                 in between are lost",
                positions.log_start
            ),
        );
    }
}
