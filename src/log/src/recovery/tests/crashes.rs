//! Recovery after a kill or a power loss: what counts as damage, where the log is cut, and what is
//! kept of the rest (R9).

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use quorate_record::{Batch, BatchBuilder, Compression};
use quorate_types::{LeaderEpoch, Offset, Timestamp};
use tempfile::TempDir;

use crate::partition::checkpoint::{CHECKPOINT_FILE, POSITIONS_LEN, Positions};
use crate::test_dir::TestDir;
use crate::test_log::{
    AFTER_KILL, AFTER_POWER_LOSS, PATH, append, batch, copy_log, delete_before, filled, flip,
    flush, log_file, lose_snapshots, open, options, read_all, segment, segment_bases,
};
use crate::{OffsetMap, PartitionLog, ReadError};

#[test]
fn a_torn_last_batch_is_cut_and_is_no_damage_after_a_kill() {
    let whole = batch(3, 1, 2, 9).size();
    for keep in 0..whole {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        append(&mut log, 1, 3, 0);
        flush(&mut log);
        log.checkpoint().unwrap();
        append(&mut log, 1, 2, 9);
        drop(log);
        let file = segment(&root, 0);
        let len = fs::metadata(&file).unwrap().len();
        let torn = len - whole as u64 + keep as u64;
        fs::OpenOptions::new()
            .write(true)
            .open(&file)
            .unwrap()
            .set_len(torn)
            .unwrap();
        let (log, report) = open(&root, AFTER_KILL);
        assert_eq!(log.log_end(), Offset::new(3), "{keep} bytes kept");
        assert_eq!(report.damaged, None);
        assert_eq!(report.truncated_bytes, keep as u64);
    }
}

#[test]
fn what_the_last_process_has_truncated_is_synced() {
    let root = TempDir::new().unwrap();
    drop(filled(&root, 9));
    for (cx, syncs) in [(AFTER_KILL, 1), (AFTER_POWER_LOSS, 0)] {
        let dir = Arc::new(TestDir::new(root.path()));
        let (mut log, _) = PartitionLog::recover(Arc::clone(&dir), PATH, options(), cx).unwrap();
        let mut dirty = log.dirty.iter();
        let is_last_dirty = dirty.any(|file| Arc::ptr_eq(file, &log.active.file));
        assert_eq!(usize::from(is_last_dirty), syncs);
        log.sync_recovered().unwrap();
        assert_eq!(dir.dir_syncs(), syncs);
        log.close().unwrap();
    }
}

#[test]
fn records_lost_from_the_page_cache_are_no_damage() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 1, 0);
    flush(&mut log);
    append(&mut log, 1, 1, 1);
    // The record is committed in the page caches of all replicas (`durability = page-cache`).
    log.set_high_watermark(Offset::new(2));
    log.checkpoint().unwrap();
    let path = segment(&root, 0);
    drop(log);
    let length = fs::metadata(&path).unwrap().len();
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.set_len(length / 2).unwrap();
    let (log, report) = open(&root, AFTER_POWER_LOSS);
    assert_eq!((report.damaged, log.log_end()), (None, Offset::new(1)));
}

#[test]
fn a_corrupt_length_in_the_middle_is_not_a_torn_end() {
    // Nearly 2 GiB, which is neither a torn end nor allocated, and 4 MiB.
    for (at, bits) in [(8, 0x7f), (9, 0x40)] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        let first = append(&mut log, 1, 2, 0);
        append(&mut log, 1, 2, 1);
        append(&mut log, 1, 2, 2);
        flush(&mut log);
        drop(log);
        flip(&root, first.size() + at, bits);
        let (log, report) = open(&root, AFTER_KILL);
        assert!(report.damaged.is_some(), "byte {at}");
        assert_eq!(read_all(&log), [first]);
    }
}

#[test]
fn a_batch_inside_a_torn_record_is_ignored() {
    for whole in [0, 1] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        for base in 0..=whole {
            // A batch from another log, stored inside a record.
            let held = batch(0, 9, 1, 7);
            let mut builder = BatchBuilder::new(Compression::None);
            builder.push(Timestamp::default(), None, Some(held.bytes()), &[]);
            let holder = builder
                .build()
                .stamped(Offset::new(base), LeaderEpoch::new(1));
            log.append(&holder, Timestamp::default()).unwrap();
        }
        drop(log);
        let bytes = fs::read(segment(&root, 0)).unwrap();
        fs::write(segment(&root, 0), &bytes[..bytes.len() - 1]).unwrap();
        let (log, report) = open(&root, AFTER_KILL);
        assert_eq!((report.damaged, log.log_end()), (None, Offset::new(whole)));
    }
}

#[test]
fn a_bit_flipped_below_the_recovery_point_is_damage() {
    for cx in [AFTER_KILL, AFTER_POWER_LOSS] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        append(&mut log, 1, 3, 0);
        append(&mut log, 1, 1, 1);
        flush(&mut log);
        log.checkpoint().unwrap();
        drop(log);
        flip(&root, 70, 1);
        let (log, report) = open(&root, cx);
        assert!(report.damaged.is_some(), "{cx:?}");
        assert_eq!(log.log_end(), Offset::ZERO);
    }
}

#[test]
fn a_bit_flipped_above_the_recovery_point_is_damage_only_with_the_same_boot() {
    for (cx, damaged) in [(AFTER_KILL, true), (AFTER_POWER_LOSS, false)] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        append(&mut log, 1, 3, 0);
        drop(log);
        flip(&root, 70, 1);
        let (_, report) = open(&root, cx);
        assert_eq!(report.damaged.is_some(), damaged, "{cx:?}");
    }
}

#[test]
fn a_log_shorter_than_its_committed_end_is_damaged() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 3, 0);
    flush(&mut log);
    log.set_high_watermark(Offset::new(3));
    log.checkpoint().unwrap();
    drop(log);
    fs::remove_file(segment(&root, 0)).unwrap();
    let (_, report) = open(&root, AFTER_POWER_LOSS);
    assert!(report.damaged.unwrap().contains("ends at 0"));
}

#[test]
fn an_epoch_without_records_is_no_part_of_the_history() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 2, 0);
    log.begin_epoch(LeaderEpoch::new(4)).unwrap();
    assert_eq!(log.last_epoch(), Some(LeaderEpoch::new(4)));
    drop(log);
    let (log, _) = open(&root, AFTER_KILL);
    assert_eq!(log.last_epoch(), Some(LeaderEpoch::new(1)));
}

/// Forces a check of every batch.
fn remove_indexes(root: &TempDir) {
    for base in segment_bases(root) {
        fs::remove_file(segment(root, base).with_extension("index")).unwrap();
    }
}

/// A closed log of several segments, flushed and committed, with its batches.
fn closed() -> (TempDir, Vec<Batch>) {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    for number in 0..30 {
        if number % 10 == 0 {
            log.begin_epoch(LeaderEpoch::new(1 + number / 10)).unwrap();
        }
        append(&mut log, 1 + number / 10, 3, u64::from(number));
    }
    flush(&mut log);
    log.set_high_watermark(log.log_end());
    let all = read_all(&log);
    log.close().unwrap();
    (root, all)
}

#[test]
fn a_start_removes_torn_records_from_the_checkpoint_file() {
    let (root, _) = closed();
    let path = log_file(&root, CHECKPOINT_FILE);
    let intact = fs::read(&path).unwrap();
    let last = &intact[intact.len() - POSITIONS_LEN..];
    let zeros = [0; POSITIONS_LEN];

    for tail in [
        last[..5].to_vec(),
        zeros.to_vec(),
        [&zeros[..], last].concat(),
    ] {
        fs::write(&path, [&intact[..], &tail[..]].concat()).unwrap();
        let (_, report) = open(&root, AFTER_POWER_LOSS);
        assert_eq!(report.damaged, None);

        let file = fs::read(&path).unwrap();
        assert!(!Positions::has_torn_record(&file), "{tail:?}");
        assert_eq!(Positions::last_of(&file), Positions::decode(last));
    }
}

#[test]
fn a_start_removes_unfinished_files_and_indexes_without_a_segment() {
    let (root, all) = closed();
    let count_files = || fs::read_dir(root.path().join(PATH)).unwrap().count();
    let count = count_files();
    for name in [
        "checkpoint.tmp",
        "00000000000000000000.index.tmp",
        "00000000000000000000.log.new",
        "00000000000000000007.snapshot.tmp",
        "00000000000000009999.index",
    ] {
        fs::write(log_file(&root, name), b"?").unwrap();
    }

    let (log, _) = open(&root, AFTER_POWER_LOSS);
    assert_eq!(count_files(), count);
    assert_eq!(read_all(&log), all);
}

#[test]
fn epochs_are_read_from_the_batches_if_there_is_no_index() {
    let (root, all) = closed();
    let epochs = open(&root, AFTER_KILL).0.epochs().clone();
    assert_eq!(epochs.entries().len(), 3);
    remove_indexes(&root);
    let (log, report) = open(&root, AFTER_KILL);
    assert_eq!(log.epochs(), &epochs);
    assert_eq!((report.damaged, read_all(&log)), (None, all));
}

#[test]
fn an_unreadable_header_below_the_recovery_point_is_damage() {
    let (root, all) = closed();
    lose_snapshots(&root);
    flip(&root, all[0].size() + 16, 1);
    let (log, report) = open(&root, AFTER_KILL);
    assert!(report.damaged.is_some());
    assert_eq!(read_all(&log), all[..1]);
}

#[test]
fn a_batch_whose_epoch_is_above_that_of_the_next_one_is_not_kept() {
    for cx in [AFTER_KILL, AFTER_POWER_LOSS] {
        let (root, all) = closed();
        remove_indexes(&root);
        // The last byte of the second batch's epoch.
        flip(&root, all[0].size() + 15, 4);

        let (log, report) = open(&root, cx);
        assert!(report.damaged.is_some());
        assert_eq!(read_all(&log), all[..1]);
        assert_eq!(log.last_record_epoch(), Some(LeaderEpoch::new(1)));
    }
}

#[test]
fn a_batch_that_is_dropped_for_a_falling_epoch_is_damage_even_above_the_recovery_point() {
    // The third batch's epoch becomes 2, which would be valid after the first batch, or 1, which would not.
    for (bits, kept, is_damaged) in [(1, 1, true), (2, 2, false)] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        let all = [2, 3, 3].map(|epoch| append(&mut log, epoch, 1, 0));
        drop(log);
        flip(&root, all[0].size() + all[1].size() + 15, bits);

        let (log, report) = open(&root, AFTER_POWER_LOSS);
        assert_eq!(read_all(&log), all[..kept]);
        assert_eq!(report.damaged.is_some(), is_damaged);
    }
}

#[test]
fn an_invalid_or_falling_epoch_in_the_next_segment_is_damage() {
    let damaged_where = |changed: fn(&[Batch]) -> (usize, u32, usize)| {
        let (root, all) = closed();
        let file = segment(&root, 0);
        let mut bytes = fs::read(&file).unwrap();
        let (at, epoch, kept) = changed(&Batch::split(bytes.clone().into()).unwrap());
        // The epoch is outside the CRC.
        bytes[at + 12..at + 16].copy_from_slice(&epoch.to_be_bytes());
        fs::write(&file, bytes).unwrap();
        remove_indexes(&root);
        let (log, report) = open(&root, AFTER_KILL);
        assert!(report.damaged.is_some());
        let end = all[..kept].last().map(Batch::end_offset);
        assert_eq!(log.log_end(), end.unwrap_or_default());
    };
    damaged_where(|held| {
        let before = held[..held.len() - 1].iter().map(Batch::size).sum();
        (before, 9, held.len())
    });
    damaged_where(|_| (0, 1 | 1 << 31, 0));
}

#[test]
fn a_log_without_its_first_segment_is_damaged_and_restarts_empty() {
    let (root, _) = closed();
    fs::remove_file(segment(&root, 0)).unwrap();
    let (log, report) = open(&root, AFTER_POWER_LOSS);
    assert!(report.damaged.is_some());
    // Segments after a gap do not belong to the log. The other replicas supply all records.
    assert_eq!(
        (log.log_start(), log.log_end()),
        (Offset::ZERO, Offset::ZERO)
    );
}

#[test]
fn damage_is_reported_by_every_start_until_the_cluster_knows() {
    let (root, all) = closed();
    let (log, _) = open(&root, AFTER_KILL);
    log.mark_damaged("a batch could not be read").unwrap();
    drop(log);
    flip(&root, all[0].size() + 70, 1);
    for _ in 0..2 {
        let (log, report) = open(&root, AFTER_POWER_LOSS);
        assert!(report.damaged.is_some());
        assert_eq!(read_all(&log), all[..1]);
    }
    open(&root, AFTER_KILL).0.clear_damage_mark().unwrap();
    assert_eq!(open(&root, AFTER_KILL).1.damaged, None);
}

#[test]
fn a_log_with_a_damaged_first_batch_keeps_its_file() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 2, 1);
    flush(&mut log);
    drop(log);
    flip(&root, 70, 1);
    let (mut log, report) = open(&root, AFTER_KILL);
    assert!(report.damaged.is_some());
    assert_eq!(log.log_end(), Offset::ZERO);
    append(&mut log, 2, 3, 2);
    flush(&mut log);
    log.clear_damage_mark().unwrap();
    let held = read_all(&log);
    drop(log);
    let (log, report) = open(&root, AFTER_KILL);
    assert_eq!(report.damaged, None);
    assert_eq!(read_all(&log), held);
}

#[test]
fn a_damage_mark_keeps_the_old_log_end_until_it_is_cleared() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 3, 0);
    flush(&mut log);
    append(&mut log, 1, 4, 1);
    log.mark_damaged("the sync failed").unwrap();
    log.truncate_after_failure(Offset::new(u64::MAX)).unwrap();
    drop(log);
    for _ in 0..2 {
        let (log, report) = open(&root, AFTER_KILL);
        assert_eq!(report.damaged.as_deref(), Some("the sync failed"));
        assert_eq!(report.previous_end, Some(Offset::new(7)));
        assert_eq!(log.log_end(), Offset::new(3));
    }
    open(&root, AFTER_KILL).0.clear_damage_mark().unwrap();
    let (_, report) = open(&root, AFTER_KILL);
    assert_eq!((report.damaged, report.previous_end), (None, None));
}

#[test]
fn data_cut_from_a_damaged_log_is_kept_until_discarded() {
    let root = TempDir::new().unwrap();
    let mut log = filled(&root, 30);
    log.checkpoint().unwrap();
    let bases = segment_bases(&root);
    log.close().unwrap();
    let second = segment(&root, bases[1]);
    let mut bytes = fs::read(&second).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&second, &bytes).unwrap();
    // Without its index, the segment is scanned.
    fs::remove_file(second.with_extension("index")).unwrap();
    let (log, report) = open(&root, AFTER_POWER_LOSS);
    assert!(report.damaged.is_some());
    assert_eq!(report.previous_end, Some(Offset::new(90)));
    let end = log.log_end().get();
    assert!((bases[1]..bases[2]).contains(&end), "{end}");
    assert!(log.has_set_aside());
    let cut = fs::metadata(&second).unwrap().len() as usize;
    let aside = |base| fs::read(log_file(&root, &format!("{base:020}.log.set-aside")));
    assert_eq!(aside(bases[1]).unwrap(), bytes[cut..]);
    assert!(aside(bases[2]).unwrap().len() > 100);
    log.clear_damage_mark().unwrap();
    drop(log);
    let (mut log, report) = open(&root, AFTER_KILL);
    assert_eq!(report.damaged, None);
    assert!(log.has_set_aside());
    log.discard_set_aside().unwrap();
    assert!(!log.has_set_aside());
    assert!(aside(bases[2]).is_err());
}

/// S20: what the indexes cover below the recovery point is trusted, in the active segment, too. Then the reads of
/// the damaged batch fail, and the next start checks every batch.
#[test]
fn a_start_reads_only_what_no_index_covers() {
    for is_closed in [true, false] {
        let root = TempDir::new().unwrap();
        let mut log = filled(&root, 30);
        log.checkpoint().unwrap();
        let all = read_all(&log);
        if is_closed {
            log.close().unwrap();
        } else {
            drop(log);
        }
        let bases = segment_bases(&root);
        let last = segment(&root, bases[bases.len() - 1]);
        for path in [segment(&root, 0), last] {
            let mut bytes = fs::read(&path).unwrap();
            bytes[70] ^= 1;
            fs::write(path, bytes).unwrap();
        }
        let (log, report) = open(&root, AFTER_KILL);
        assert_eq!((report.damaged, report.log_end), (None, Offset::new(90)));
        let read = log.reader().read(Offset::ZERO, log.log_end(), 1);
        assert!(matches!(read, Err(ReadError::Corrupt { .. })), "{read:?}");
        assert_eq!(log.epochs().last(), Some(all[0].leader_epoch()));
        log.mark_damaged("a batch could not be read").unwrap();
        drop(log);
        let (log, _) = open(&root, AFTER_KILL);
        assert_eq!(log.log_end(), Offset::ZERO);
    }
}

/// A compacted log. Its second segment has rotted, and no index covers it. Returns the batches before that.
fn rotten_with_gaps(root: &TempDir) -> Vec<Batch> {
    let mut log = filled(root, 60);
    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, false);
    let pass = ticket.unwrap().run(OffsetMap::new(10), || true);
    assert!(pass.unwrap().unwrap().removed_bytes > 0);
    log.checkpoint().unwrap();
    flush(&mut log);
    let intact = read_all(&log);
    drop(log);
    remove_indexes(root);
    let bases = segment_bases(root);
    let rotten = segment(root, bases[1]);
    let mut bytes = fs::read(&rotten).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(rotten, bytes).unwrap();
    let is_before = |batch: &Batch| batch.end_offset() < Offset::new(bases[2]);
    intact.into_iter().filter(is_before).collect()
}

#[test]
fn a_start_that_is_killed_while_it_drops_segments_hides_no_damage() {
    let rotten = TempDir::new().unwrap();
    let before = rotten_with_gaps(&rotten);
    for cx in [AFTER_KILL, AFTER_POWER_LOSS] {
        for changes in 0.. {
            let root = copy_log(&rotten);
            let dir = Arc::new(TestDir::dying_after(root.path(), changes));
            let start = || PartitionLog::open(dir, PATH, options(), cx).map(drop);
            let is_complete = catch_unwind(AssertUnwindSafe(start)).is_ok();
            let (log, report) = open(&root, cx);
            assert!(report.damaged.is_some(), "killed after {changes} changes");
            assert_eq!(read_all(&log), before, "killed after {changes} changes");
            if is_complete {
                assert!(changes > 10);
                break;
            }
        }
    }
}

#[test]
fn damage_in_deleted_records_costs_no_others() {
    let root = TempDir::new().unwrap();
    let mut log = filled(&root, 4);
    delete_before(&mut log, 4);
    let left = read_all(&log);
    drop(log);
    remove_indexes(&root);
    flip(&root, 70, 1);
    let (log, report) = open(&root, AFTER_KILL);
    assert_eq!((report.damaged, report.truncated_bytes), (None, 0));
    assert_eq!(read_all(&log), left);
    drop(log);
    // The batch that has the first record still counts.
    let second = batch(0, 1, 3, 0).size();
    flip(&root, second + 70, 1);
    let (log, report) = open(&root, AFTER_KILL);
    assert!(report.damaged.is_some());
    assert!(read_all(&log).is_empty());
}

/// Why no segment is written over an old one (S70).
#[test]
fn old_records_behind_a_new_offset_would_pass_for_new_ones() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 3, 0);
    flush(&mut log);
    log.checkpoint().unwrap();
    let kept = fs::read(segment(&root, 0)).unwrap();
    let new = append(&mut log, 1, 3, 1);
    drop(log);
    // The power fails. A sector ends after the new batch's offset, length and epoch, and the next one still has what a
    // deleted segment had there.
    let old = batch(0, 0, 3, 9);
    let torn = [&kept[..], &new.bytes()[..16], &old.bytes()[16..]].concat();
    fs::write(segment(&root, 0), torn).unwrap();
    let (log, report) = open(&root, AFTER_POWER_LOSS);
    assert_eq!(report.truncated_bytes, 0);
    let deleted = old.stamped(new.base_offset(), new.leader_epoch());
    assert_eq!(read_all(&log).last(), Some(&deleted));
}

#[test]
fn the_removal_of_a_snapshot_above_the_log_end_is_synced() {
    let root = TempDir::new().unwrap();
    filled(&root, 2).close().unwrap();
    // A power loss has kept this snapshot, but neither its records nor their index.
    let snapshot = log_file(&root, "00000000000000000009.snapshot");
    fs::write(&snapshot, []).unwrap();

    let dir = Arc::new(TestDir::new(root.path()));
    PartitionLog::open(Arc::clone(&dir), PATH, options(), AFTER_POWER_LOSS).unwrap();
    assert!(!snapshot.exists());
    assert_eq!(dir.dir_syncs(), 1);
}

#[test]
fn a_log_that_has_lost_its_first_segment_uses_no_outdated_snapshot() {
    let root = TempDir::new().unwrap();
    let mut log = filled(&root, 30);
    let base = segment_bases(&root)[2];
    delete_before(&mut log, base + 3);
    drop(log);
    fs::remove_file(segment(&root, base)).unwrap();

    // The leader passes on only the producers that this log does not know (TS-18).
    let (log, _) = open(&root, AFTER_KILL);
    assert_eq!(log.log_end(), Offset::new(base + 3));
    assert!(log.producers().is_empty());
}
