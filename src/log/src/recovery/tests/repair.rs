//! A damaged segment gets its records back from another replica.

use std::fs;
use std::ops::Range;
use std::sync::Once;

use proptest::prelude::*;
use quorate_types::Offset;
use tempfile::TempDir;

use crate::error::RepairError;
use crate::test_log::{
    AFTER_KILL, AFTER_POWER_LOSS, PATH, delete_before, filled, flip, flush, lose_snapshots, open,
    read_all, segment, segment_bases,
};
use crate::{Copied, OffsetMap, OsDir, PartitionLog, Repair, Repaired};

/// Copies from another replica, in small portions.
fn copy_from(other: &PartitionLog<OsDir>) -> impl Fn(Range<Offset>) -> Result<Copied, RepairError> {
    let (reader, compacted) = (other.reader(), other.compacted());
    move |range| {
        let result = reader.read(range.start, range.end, 200);
        let slice = result.map_err(|error| RepairError::NoSource {
            offset: range.start,
            reason: error.to_string(),
        })?;
        Ok(Copied { slice, compacted })
    }
}

fn repair(
    log: &mut PartitionLog<OsDir>,
    base: u64,
    other: &PartitionLog<OsDir>,
) -> Result<Repaired, RepairError> {
    match log.repair_segment(Offset::new(base)).unwrap() {
        Repair::Ready(ticket) => ticket.run(copy_from(other)),
        _ => panic!("the segment can be repaired"),
    }
}

/// What the simplest reader says: the first error, if there is one.
fn is_readable(log: &PartitionLog<OsDir>) -> bool {
    let mut at = log.log_start();
    while at < log.log_end() {
        match log.reader().read(at, log.log_end(), 250) {
            Ok(read) => at = read.to,
            Err(error) => {
                assert_eq!(error.damage().unwrap().segment, Some(Offset::ZERO));
                return false;
            }
        }
    }
    true
}

proptest! {
    #[test]
    fn any_changed_byte_is_repaired(at in any::<prop::sample::Index>(), bits in 1_u8..) {
        let (root, other_root) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let (mut log, other) = (filled(&root, 12), filled(&other_root, 12));
        let intact = fs::read(segment(&root, 0)).unwrap();
        flip(&root, at.index(intact.len()), bits);
        let repaired = repair(&mut log, 0, &other).unwrap();
        prop_assert!(!repaired.copied.is_empty());
        prop_assert_eq!(fs::read(segment(&root, 0)).unwrap(), intact);
        prop_assert!(is_readable(&log));
        prop_assert_eq!(read_all(&log), read_all(&other));
        drop(log);
        let (log, report) = open(&root, AFTER_POWER_LOSS);
        prop_assert_eq!(report.damaged, None);
        prop_assert_eq!(read_all(&log), read_all(&other));
    }
}

#[test]
fn a_damaged_active_segment_is_closed_first() {
    let (root, other_root) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (mut log, other) = (filled(&root, 1), filled(&other_root, 1));
    flip(&root, 90, 4);
    let repaired = repair(&mut log, 0, &other).unwrap();
    assert_eq!(repaired.copied, [Offset::ZERO..Offset::new(3)]);
    assert_eq!(segment_bases(&root), [0, 3]);
    assert_eq!(read_all(&log), read_all(&other));
}

#[test]
fn records_that_are_not_committed_wait_and_deleted_ones_need_no_repair() {
    let root = TempDir::new().unwrap();
    let mut log = filled(&root, 12);
    assert!(matches!(
        log.repair_segment(Offset::new(7)),
        Ok(Repair::Gone)
    ));
    drop(log);
    let (mut log, _) = open(&root, AFTER_KILL);
    log.set_high_watermark(Offset::new(1));
    assert!(matches!(
        log.repair_segment(Offset::ZERO),
        Ok(Repair::Later)
    ));
}

#[test]
fn a_replica_that_lacks_the_records_changes_nothing() {
    let (root, other_root) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (mut log, other) = (filled(&root, 12), filled(&other_root, 1));
    flip(&root, 200, 4);
    let damaged = fs::read(segment(&root, 0)).unwrap();
    let error = repair(&mut log, 0, &other).unwrap_err();
    assert!(
        matches!(error, RepairError::MissingRecords(offset) if offset.get() == 3),
        "{error}"
    );
    assert_eq!(fs::read(segment(&root, 0)).unwrap(), damaged);
    let entries = fs::read_dir(segment(&root, 0).parent().unwrap()).unwrap();
    let mut names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(!names.any(|name| name.ends_with(".new")));
}

/// Removes the log as a broker does, and creates another at its path that has begun to replace its first segment.
fn replace_with_successor(root: &TempDir, log: &PartitionLog<OsDir>) {
    log.ticket_canceller()();
    fs::rename(root.path().join(PATH), root.path().join("deleted")).unwrap();
    filled(root, 12);
    fs::write(segment(root, 0).with_extension("log.new"), "successor").unwrap();
}

#[track_caller]
fn assert_successor_is_untouched(root: &TempDir) {
    let content = fs::read(segment(root, 0).with_extension("log.new"));
    assert_eq!(content.ok(), Some(b"successor".to_vec()));
}

/// Starts a repair, and replaces the log while the repair waits for the other replica.
fn repair_during_removal(
    root: &TempDir,
    copy: impl Fn(Range<Offset>) -> Result<Copied, RepairError>,
) {
    let mut log = filled(root, 12);
    flip(root, 90, 4);
    let Repair::Ready(ticket) = log.repair_segment(Offset::ZERO).unwrap() else {
        panic!("the segment can be repaired");
    };

    let removal = Once::new();
    let repaired = ticket.run(|range| {
        removal.call_once(|| replace_with_successor(root, &log));
        copy(range)
    });
    assert!(repaired.unwrap().copied.is_empty());
}

#[test]
fn a_repair_that_fails_after_its_log_was_removed_leaves_the_next_log_alone() {
    let root = TempDir::new().unwrap();
    repair_during_removal(&root, |_| Err(RepairError::Stopped));
    assert_successor_is_untouched(&root);
}

#[test]
fn a_repair_that_finishes_after_its_log_was_removed_leaves_the_next_log_alone() {
    let (root, other_root) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    repair_during_removal(&root, copy_from(&filled(&other_root, 12)));
    assert_successor_is_untouched(&root);
}

#[test]
fn a_repair_writes_nothing_after_its_log_was_removed() {
    let (root, other_root) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    repair_during_removal(&root, copy_from(&filled(&other_root, 12)));

    let unfinished = segment(&root, 0).with_extension("log.new");
    let removed = root.path().join("deleted");
    let content = fs::read(removed.join(unfinished.file_name().unwrap()));
    assert_eq!(content.unwrap().len(), 0);
}

#[test]
fn a_compaction_that_stops_after_its_log_was_removed_leaves_the_next_log_alone() {
    let root = TempDir::new().unwrap();
    let mut log = filled(&root, 12);
    log.checkpoint().unwrap();
    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, true);

    let compacted = ticket.unwrap().run(OffsetMap::new(100), || {
        let is_rewriting = segment(&root, 0).with_extension("log.new").exists();
        if is_rewriting {
            replace_with_successor(&root, &log);
        }
        !is_rewriting
    });
    assert_eq!(compacted.unwrap(), None);
    assert_successor_is_untouched(&root);
}

/// All records of `filled` have the same key.
#[test]
fn a_log_takes_compacted_records_only_if_it_is_not_ahead_in_compaction() {
    let compact = |log: &mut PartitionLog<OsDir>| {
        log.checkpoint().unwrap();
        let ticket = log
            .compaction_ticket(log.log_end(), Offset::ZERO, true)
            .unwrap();
        ticket.run(OffsetMap::new(100), || true).unwrap().unwrap();
    };
    let (root, other_root) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (mut log, mut other) = (filled(&root, 12), filled(&other_root, 12));
    compact(&mut other);
    log.checkpoint().unwrap();
    flip(&root, 90, 4);
    let repaired = repair(&mut log, 0, &other).unwrap();
    assert_eq!(repaired.copied.len(), 1);
    assert!(is_readable(&log));
    assert_eq!(log.compacted().compared_end, other.compacted().compared_end);

    let fresh_root = TempDir::new().unwrap();
    let fresh = filled(&fresh_root, 12);
    compact(&mut log);
    flip(&root, 20, 4);
    let error = repair(&mut log, 0, &fresh).unwrap_err();
    assert!(
        matches!(error, RepairError::CompactedDifferently),
        "{error}"
    );
}

#[test]
fn a_segment_with_the_log_start_is_repaired_and_opens_again_without_its_index() {
    let (root, other_root) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (mut log, mut other) = (filled(&root, 12), filled(&other_root, 12));
    for log in [&mut log, &mut other] {
        delete_before(log, 7);
    }
    let size = fs::metadata(segment(&root, 0)).unwrap().len() as usize;
    flip(&root, size - 5, 1);
    assert!(!repair(&mut log, 0, &other).unwrap().copied.is_empty());
    assert_eq!(read_all(&log), read_all(&other));
    log.checkpoint().unwrap();
    flush(&mut log);
    drop(log);
    fs::remove_file(segment(&root, 0).with_extension("index")).unwrap();
    let (log, report) = open(&root, AFTER_POWER_LOSS);
    assert_eq!(report.damaged, None);
    assert_eq!(log.log_start(), other.log_start());
    assert_eq!(read_all(&log), read_all(&other));
}

#[test]
fn a_repair_keeps_the_producers_of_the_deleted_batches_that_it_drops() {
    let root = TempDir::new().unwrap();
    let other_root = TempDir::new().unwrap();
    let mut log = filled(&root, 4);
    let mut other = filled(&other_root, 4);
    for log in [&mut log, &mut other] {
        delete_before(log, 7);
    }
    lose_snapshots(&root);

    // Damage in a deleted batch makes the repair copy the segment from the log start on.
    flip(&root, 90, 4);
    let repaired = repair(&mut log, 0, &other).unwrap();
    assert_eq!(repaired.copied, [Offset::new(6)..Offset::new(12)]);

    drop(log);
    let (log, _) = open(&root, AFTER_KILL);
    assert_eq!(log.producers(), other.producers());
}
