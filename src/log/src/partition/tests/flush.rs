//! Flushes that fail, overlap or are overtaken by a truncation (R13).

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use quorate_types::{Offset, Timestamp};
use tempfile::TempDir;

use crate::test_dir::TestDir;
use crate::test_log::{
    AFTER_KILL, PATH, append, batch, filled, flush, log_file, open, options, segment, segment_bases,
};
use crate::{FlushDone, LogError, LogOptions, OsDir, PartitionLog};

#[test]
fn a_flush_from_before_a_truncation_is_ignored() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 2, 0);
    append(&mut log, 1, 2, 1);
    let ticket = log.start_flush().unwrap();
    log.truncate_to(Offset::new(2)).unwrap();
    append(&mut log, 2, 2, 2);
    log.complete_flush(ticket.run()).unwrap();
    assert_eq!(log.flushed_end(), Offset::new(2));
    flush(&mut log);
    assert_eq!(log.flushed_end(), Offset::new(4));
}

#[test]
fn records_with_a_flush_in_flight_do_not_count_after_a_roll_or_another_sync() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 3, 0);
    let ticket = log.start_flush().unwrap();
    while log.shared.segments.read().len() == 1 {
        append(&mut log, 1, 3, 1);
    }
    log.sync().unwrap();
    assert_eq!(log.flushed_end(), Offset::ZERO);
    let synced = log.log_end();
    append(&mut log, 2, 1, 2);
    log.complete_flush(ticket.run()).unwrap();
    assert_eq!(log.flushed_end(), synced);
}

#[test]
fn a_successful_flush_after_another_failed_sync_is_ignored() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 1, 0);
    flush(&mut log);
    append(&mut log, 1, 1, 1);
    let ticket = log.start_flush().unwrap();
    let _why = log.fail(LogError::Failed("another sync of the same file".to_owned()));
    log.complete_flush(ticket.run()).unwrap();
    assert_eq!(log.flushed_end(), Offset::new(1));
    log.truncate_after_failure(Offset::new(u64::MAX)).unwrap();
    assert_eq!(log.log_end(), Offset::new(1));
}

#[test]
fn a_failed_flush_stops_the_log_until_it_is_truncated() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 2, 0);
    flush(&mut log);
    append(&mut log, 1, 2, 1);
    let mut done = log.start_flush().unwrap().run();
    done.error = Some(std::io::Error::other("no space"));
    assert!(log.complete_flush(done).is_err());
    let next = batch(4, 1, 1, 2);
    assert!(matches!(
        log.append(&next, Timestamp::default()),
        Err(LogError::Failed(_))
    ));
    log.truncate_after_failure(Offset::new(u64::MAX)).unwrap();
    assert_eq!(log.log_end(), Offset::new(2));
    append(&mut log, 2, 1, 3);
}

#[test]
fn a_failed_flush_counts_even_after_a_truncation() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    for mark in 0..4 {
        append(&mut log, 1, 1, mark);
    }
    let ticket = log.start_flush().unwrap();
    log.truncate_to(Offset::new(2)).unwrap();
    assert_eq!(log.flushed_end(), Offset::ZERO);
    let failed = FlushDone {
        error: Some(std::io::Error::other("lost")),
        ..ticket.run()
    };
    assert!(log.complete_flush(failed).is_err());
    log.truncate_after_failure(Offset::new(u64::MAX)).unwrap();
    assert_eq!(log.log_end(), Offset::ZERO);
}

#[test]
fn truncation_after_a_failed_write_frees_space_first_and_can_be_retried() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 1, 0);
    flush(&mut log);
    let file = segment(&root, 0);
    let whole = fs::read(&file).unwrap();
    // Half a batch has used up the disk's last space.
    fs::write(&file, [whole.as_slice(), &[0; 100]].concat()).unwrap();
    let _why = log.fail(LogError::Failed("no space".to_owned()));
    let in_the_way = log_file(&root, "checkpoint.tmp");
    fs::create_dir(&in_the_way).unwrap();
    log.truncate_after_failure(Offset::new(u64::MAX))
        .unwrap_err();
    assert_eq!(fs::read(&file).unwrap(), whole);
    fs::remove_dir(&in_the_way).unwrap();
    log.truncate_after_failure(Offset::new(u64::MAX)).unwrap();
    assert_eq!(log.log_end(), Offset::new(1));
    append(&mut log, 2, 1, 1);
}

#[test]
fn a_log_with_a_failed_or_unfinished_flush_cannot_be_closed() {
    for failed in [true, false] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        append(&mut log, 1, 2, 0);
        let ticket = log.start_flush().unwrap();
        if failed {
            let mut done = ticket.run();
            done.error = Some(std::io::Error::other("no space"));
            assert!(log.complete_flush(done).is_err());
        }
        assert!(matches!(log.close(), Err(LogError::Failed(_))));
    }
}

#[test]
fn a_large_positions_file_is_replaced_by_the_flushes() {
    let root = TempDir::new().unwrap();
    let dir = Arc::new(TestDir::new(root.path()));
    let opened = PartitionLog::open(Arc::clone(&dir), PATH, options(), AFTER_KILL);
    let (mut log, _) = opened.unwrap();
    let size = || {
        let file = fs::metadata(log_file(&root, "checkpoint"));
        file.unwrap().len()
    };
    let (syncs, positions) = (dir.dir_syncs(), log.durable_positions());
    while log.next_checkpoint_file.is_none() {
        log.write_positions(positions).unwrap();
    }
    let large = size();
    // Whoever writes a checkpoint never waits for the disk.
    assert_eq!(dir.dir_syncs(), syncs);
    let flushed = log.start_flush().unwrap().run();
    log.complete_flush(flushed).unwrap();
    assert!(log.next_checkpoint_file.is_none() && size() < large / 1_000);
}

fn with_default_options(root: &TempDir) -> PartitionLog<OsDir> {
    let dir = Arc::new(OsDir::new(root.path()));
    let opened = PartitionLog::open(dir, PATH, LogOptions::default(), AFTER_KILL);
    opened.unwrap().0
}

#[test]
fn a_log_is_saved_rarely_if_it_grows_slowly_and_never_twice_at_once() {
    let root = TempDir::new().unwrap();
    let mut log = with_default_options(&root);
    let mut saves = |seconds, records| {
        if records > 0 {
            let batch = batch(log.log_end().get(), 1, records, 0);
            log.append(&batch, Timestamp::from_millis(0)).unwrap();
        }
        log.take_file_work(Duration::from_secs(seconds))
    };
    assert!(saves(599, 1).is_empty());
    let first = saves(600, 0);
    assert_eq!(first.len(), 1);
    assert!(saves(900, 1_000).is_empty(), "the first one is not done");
    drop(first);
    assert!(saves(909, 0).is_empty());
    assert_eq!(saves(910, 0).len(), 1);
}

#[test]
fn a_checkpoint_is_due_after_many_bytes() {
    let root = TempDir::new().unwrap();
    let mut log = with_default_options(&root);
    let mut bytes = 0;
    while !log.is_checkpoint_urgent() {
        let batch = batch(log.log_end().get(), 1, 100_000, 0);
        bytes += batch.size();
        log.append(&batch, Timestamp::from_millis(0)).unwrap();
    }
    assert!((16 << 20..20 << 20).contains(&bytes), "{bytes}");
    flush(&mut log);
    log.checkpoint().unwrap();
    assert!(!log.is_checkpoint_urgent());
}

#[test]
fn a_truncation_that_failed_midway_is_completed() {
    let root = TempDir::new().unwrap();
    let mut log = filled(&root, 30);
    let bases = segment_bases(&root);
    assert!(bases.len() >= 3, "{bases:?}");

    // The later segments are removed, but the second cannot be, because a directory has taken its place.
    let second = segment(&root, bases[1]);
    let moved = root.path().join("moved");
    fs::rename(&second, &moved).unwrap();
    fs::create_dir(&second).unwrap();
    log.truncate_to(Offset::new(3)).unwrap_err();
    fs::remove_dir(&second).unwrap();
    fs::rename(&moved, &second).unwrap();

    log.truncate_after_failure(log.flushed_end()).unwrap();

    assert_eq!(log.log_end(), Offset::new(3));
    assert_eq!(segment_bases(&root), [0]);
}
