//! Logs in which offsets are missing (S34): they are read, opened, truncated and verified like others, and damage is not
//! taken for a gap.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use proptest::prelude::*;
use quorate_record::{Batch, BatchBuilder, Compression};
use quorate_types::{LeaderEpoch, Offset, Timestamp};
use tempfile::TempDir;

use crate::fs::SECTOR;
use crate::test_dir::TestDir;
use crate::test_log::{
    AFTER_KILL, AFTER_POWER_LOSS, PATH, batch, copy_log, flip, flush, open, options, read_all,
    save, segment, segment_bases,
};
use crate::{
    CheckTotals, Finding, Findings, LogError, LogOptions, OsDir, PartitionLog, ReadError, Severity,
};

/// Appends a range with one batch after `before` offsets without records, and `after` such offsets behind it.
fn append_with_gaps(log: &mut PartitionLog<OsDir>, before: u64, after: u64, epoch: u32) -> Batch {
    let from = log.log_end();
    let batch = batch(from.get() + before, epoch, 3, from.get());
    let range = from..batch.end_offset().plus(after);
    let now = Timestamp::default();
    log.append_range(range, std::slice::from_ref(&batch), now)
        .unwrap();
    save(log);
    batch
}

/// A flushed log with gaps at its start, between batches, between segments and at its end.
fn with_gaps(root: &TempDir) -> (PartitionLog<OsDir>, Vec<Batch>) {
    let (mut log, _) = open(root, AFTER_KILL);
    let appended = (0..24).map(|number| {
        let after = if number % 8 == 7 { 20 } else { 0 };
        append_with_gaps(&mut log, 10 * (1 - number % 2), after, 1)
    });
    let batches = appended.collect();
    flush(&mut log);
    log.set_high_watermark(log.log_end());
    log.checkpoint().unwrap();
    (log, batches)
}

fn verify(root: &TempDir) -> Vec<Finding> {
    let mut findings = Findings::new(Path::new(""));
    let mut totals = CheckTotals::default();
    let dir = OsDir::new(root.path());
    crate::verify_partition(&dir, PATH, None, &mut findings, &mut totals).unwrap();
    findings.into_list()
}

/// Moves a batch of the first segment by a few offsets, so that it still rises.
fn move_batch(root: &TempDir, batch: &Batch) {
    let mut bytes = fs::read(segment(root, 0)).unwrap();
    let base = batch.base_offset().get().to_be_bytes();
    let at = bytes.windows(8).position(|window| window == base).unwrap();
    bytes[at + 7] -= 4;
    fs::write(segment(root, 0), bytes).unwrap();
}

#[derive(Debug, Clone)]
enum Step {
    Append {
        before: u64,
        after: u64,
        new_epoch: bool,
    },
    Flush,
    Truncate {
        back: u64,
    },
    Reopen {
        clean: bool,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let gap = || prop_oneof![3 => Just(0), 1 => 1_u64..9];
    let step = prop_oneof![
        6 => (gap(), gap(), proptest::bool::weighted(0.2))
            .prop_map(|(before, after, new_epoch)| Step::Append { before, after, new_epoch }),
        1 => Just(Step::Flush),
        1 => (1_u64..40).prop_map(|back| Step::Truncate { back }),
        1 => any::<bool>().prop_map(|clean| Step::Reopen { clean }),
    ];
    proptest::collection::vec(step, 1..50)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]
    #[test]
    fn a_log_with_gaps_holds_what_a_list_of_batches_would(steps in steps()) {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        let (mut model, mut end, mut epoch) = (Vec::<Batch>::new(), Offset::ZERO, 1);
        for step in steps {
            match step {
                Step::Append { before, after, new_epoch } => {
                    epoch += u32::from(new_epoch);
                    let batch = append_with_gaps(&mut log, before, after, epoch);
                    end = batch.end_offset().plus(after);
                    model.push(batch);
                }
                Step::Flush => {
                    flush(&mut log);
                    log.set_high_watermark(log.flushed_end());
                    log.checkpoint().unwrap();
                }
                Step::Truncate { back } => {
                    end = Offset::new(end.get().saturating_sub(back));
                    log.truncate_to(end).unwrap();
                    let cut = model.iter().find(|batch| batch.end_offset() > end);
                    end = cut.map_or(end, |batch| batch.base_offset().min(end));
                    model.retain(|batch| batch.end_offset() <= end);
                    epoch += 1;
                }
                Step::Reopen { clean } => {
                    if clean {
                        log.close().unwrap();
                    } else {
                        drop(log);
                    }
                    let (reopened, report) = open(&root, AFTER_KILL);
                    prop_assert_eq!(report.damaged, None);
                    log = reopened;
                }
            }
            prop_assert_eq!(log.log_end(), end);
            prop_assert!(log.flushed_end() <= end && log.high_watermark() <= end);
            prop_assert_eq!(read_all(&log), model.clone());
        }
        log.close().unwrap();
        let found = verify(&root);
        let is_note = |finding: &Finding| finding.severity == Severity::Note;
        prop_assert!(found.iter().all(is_note), "{:#?}", found);
    }
}

#[test]
fn a_read_says_where_to_read_on_also_over_a_gap() {
    let root = TempDir::new().unwrap();
    let (log, batches) = with_gaps(&root);
    let end = log.log_end();
    assert_eq!(end, batches[23].end_offset().plus(20));
    drop(log);
    // From the disk.
    let (log, _) = open(&root, AFTER_KILL);
    let read = |from: Offset, up_to| log.reader().read(from, up_to, 1).unwrap();
    // Offsets 0 to 9 have no records.
    for from in [Offset::ZERO, Offset::new(4)] {
        let slice = read(from, end);
        assert_eq!((slice.from, slice.to), (from, batches[0].end_offset()));
        assert_eq!(slice.bytes, *batches[0].bytes());
        let slice = read(from, Offset::new(8));
        assert_eq!((slice.to, slice.bytes.len()), (Offset::new(8), 0));
    }
    // After the eighth batch, the next one is in another segment.
    let slice = read(batches[7].end_offset(), end);
    assert_eq!(slice.bytes, *batches[8].bytes());
    let slice = read(batches[23].end_offset().plus(1), end);
    assert_eq!((slice.to, slice.bytes.len()), (end, 0));
    assert_eq!(read(end, end).to, end);
    // A log may start in a gap, and is truncated there.
    assert_eq!(log.base_of_batch_at(Offset::new(4)).unwrap().get(), 4);
}

#[test]
fn a_range_that_does_not_continue_the_log_or_falls_behind_is_refused() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append_with_gaps(&mut log, 0, 0, 1);
    let mut refused = |range: std::ops::Range<u64>, batches: &[Batch]| {
        let offsets = Offset::new(range.start)..Offset::new(range.end);
        let refused = log.append_range(offsets, batches, Timestamp::default());
        assert!(matches!(refused, Err(LogError::NotAtEnd { .. })));
        assert_eq!(log.log_end(), Offset::new(3));
    };
    refused(5..8, &[batch(5, 1, 3, 1)]);
    refused(3..9, &[batch(2, 1, 3, 1)]);
    refused(3..9, &[batch(3, 1, 3, 1), batch(5, 1, 3, 1)]);
}

#[test]
fn missing_records_are_not_taken_for_a_gap() {
    // A closed segment lost its last batch, with or without its index; then a whole segment is gone.
    for (lost, is_indexed, is_damage) in [
        ("batch", true, true),
        ("unsynced batch", false, false),
        ("segment", true, true),
    ] {
        let root = TempDir::new().unwrap();
        let (log, batches) = with_gaps(&root);
        drop(log);
        let bases = segment_bases(&root);
        let (first, second) = (segment(&root, bases[0]), segment(&root, bases[1]));
        let in_first: Vec<_> = batches
            .iter()
            .filter(|b| b.end_offset().get() <= bases[1])
            .collect();
        let mut end = Offset::new(bases[1]);
        if lost == "segment" {
            fs::remove_file(second).unwrap();
        } else {
            let size = in_first
                .iter()
                .rev()
                .skip(1)
                .map(|batch| batch.size())
                .sum();
            let bytes = fs::read(&first).unwrap();
            fs::write(&first, &bytes[..size]).unwrap();
            end = in_first[in_first.len() - 2].end_offset();
        }
        if !is_indexed {
            fs::remove_file(first.with_extension("index")).unwrap();
            fs::remove_file(root.path().join(PATH).join("checkpoint")).unwrap();
        } else {
            assert!(!verify(&root).is_empty(), "{lost}");
        }
        let (log, report) = open(&root, AFTER_POWER_LOSS);
        assert_eq!(report.damaged.is_some(), is_damage, "{lost}");
        assert_eq!(log.log_end(), end, "{lost}");
    }
}

#[test]
fn a_changed_offset_that_still_rises_differs_from_the_index() {
    let root = TempDir::new().unwrap();
    let (log, batches) = with_gaps(&root);
    log.mark_damaged("a batch could not be read").unwrap();
    log.close().unwrap();
    move_batch(&root, &batches[2]);
    let findings = verify(&root);
    let of_segment =
        |finding: &&Finding| finding.file == Path::new(PATH).join(format!("{:020}.log", 0));
    let found: Vec<_> = findings.iter().filter(of_segment).collect();
    assert_eq!(found.len(), 1, "{found:#?}");
    assert!(
        found[0].description.contains("another checksum"),
        "{found:#?}"
    );
    let position = found[0].position.unwrap() as usize;
    assert!(position <= batches[0].size() + batches[1].size());
    // This start checks every batch.
    let (log, _) = open(&root, AFTER_KILL);
    assert!(log.log_end() <= batches[1].end_offset());
    let kept = read_all(&log);
    assert_eq!(kept, batches[..kept.len()]);
}

#[test]
fn a_full_check_keeps_no_batch_with_a_changed_offset_or_epoch() {
    let intact = TempDir::new().unwrap();
    let (log, batches) = with_gaps(&intact);
    log.mark_damaged("a batch could not be read").unwrap();
    log.close().unwrap();

    let first_segment = fs::read(segment(&intact, 0)).unwrap();
    let mut position = 0;
    for batch in Batch::split(first_segment.into()).unwrap() {
        // The low bytes of the base offset and of the leader epoch, which the batch's CRC does not cover.
        for (byte, bits) in [(6, 1), (7, 1), (7, 8), (15, 1), (15, 4)] {
            for cx in [AFTER_KILL, AFTER_POWER_LOSS] {
                let root = copy_log(&intact);
                flip(&root, position + byte, bits);

                let kept = read_all(&open(&root, cx).0);
                let is_prefix = batches.starts_with(&kept);
                assert!(is_prefix, "batch at {position}, byte {byte}, bits {bits}");
            }
        }
        position += batch.size();
    }
}

#[test]
fn a_raised_offset_in_the_flushed_active_segment_is_not_kept_after_a_reboot() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append_with_gaps(&mut log, 10, 0, 1);
    append_with_gaps(&mut log, 10, 0, 1);
    flush(&mut log);
    log.mark_damaged("a batch could not be read").unwrap();
    log.close().unwrap();
    flip(&root, 6, 1);

    let (log, _) = open(&root, AFTER_POWER_LOSS);
    assert_eq!(log.log_end(), Offset::ZERO);
}

#[test]
fn a_raised_offset_that_no_index_covers_is_damage_after_a_reboot() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append_with_gaps(&mut log, 10, 0, 1);
    append_with_gaps(&mut log, 0, 0, 1);
    flush(&mut log);
    log.checkpoint().unwrap();
    drop(log);
    assert!(!segment(&root, 0).with_extension("index").exists());
    flip(&root, 6, 1);

    let (log, report) = open(&root, AFTER_POWER_LOSS);
    assert_eq!(log.log_end(), Offset::ZERO);
    assert!(report.damaged.is_some());
}

#[test]
fn a_batch_after_a_gap_is_kept_if_a_power_loss_tears_the_next_offset() {
    let root = TempDir::new().unwrap();
    let dir = Arc::new(OsDir::new(root.path()));
    let (mut log, _) = PartitionLog::open(dir, PATH, LogOptions::default(), AFTER_KILL).unwrap();
    // The first sector ends within the next batch's base offset.
    let with_value = |length| {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(Timestamp::default(), None, Some(&vec![1; length]), &[]);
        builder.build().stamped(Offset::new(300), LeaderEpoch::ZERO)
    };
    let mut candidates = (0..SECTOR).map(with_value);
    let acknowledged = candidates.find(|batch| batch.size() == SECTOR - 7).unwrap();
    let range = Offset::ZERO..acknowledged.end_offset();
    let batches = std::slice::from_ref(&acknowledged);
    log.append_range(range, batches, Timestamp::default())
        .unwrap();
    flush(&mut log);
    append_with_gaps(&mut log, 0, 0, 1);
    drop(log);
    // The second sector reached the disk, but the new content of the first did not.
    let mut bytes = fs::read(segment(&root, 0)).unwrap();
    bytes[acknowledged.size()..SECTOR].fill(0);
    fs::write(segment(&root, 0), bytes).unwrap();

    let (log, report) = open(&root, AFTER_POWER_LOSS);
    assert_eq!(report.damaged, None);
    assert_eq!(read_all(&log), [acknowledged]);
}

#[test]
fn a_start_that_is_killed_while_it_cuts_the_log_hides_no_changed_offset() {
    let moved = TempDir::new().unwrap();
    let (log, batches) = with_gaps(&moved);
    log.mark_damaged("a batch could not be read").unwrap();
    log.close().unwrap();
    move_batch(&moved, &batches[2]);
    for changes in 0.. {
        let root = copy_log(&moved);
        let dir = Arc::new(TestDir::dying_after(root.path(), changes));
        let start = || PartitionLog::open(dir, PATH, options(), AFTER_KILL).map(drop);
        let is_complete = catch_unwind(AssertUnwindSafe(start)).is_ok();
        let (log, _) = open(&root, AFTER_KILL);
        let kept = read_all(&log);
        assert_eq!(
            kept,
            batches[..kept.len()],
            "killed after {changes} changes"
        );
        if is_complete {
            assert!(changes > 10);
            break;
        }
    }
}

#[test]
fn a_gap_is_damage_in_a_log_that_has_none() {
    let root = TempDir::new().unwrap();
    let (log, _) = with_gaps(&root);
    drop(log);
    fs::remove_file(
        root.path()
            .join(PATH)
            .join(crate::partition::gaps::GAPS_FILE),
    )
    .unwrap();
    assert!(!verify(&root).is_empty());
    let (log, _) = open(&root, AFTER_KILL);
    let read = log.reader().read(Offset::ZERO, log.log_end(), 1);
    assert!(matches!(read, Err(ReadError::Corrupt { .. })), "{read:?}");
}

/// A truncation to an offset without records cuts one segment and begins another. If the process is killed before the
/// sync, a power loss would bring back what was cut.
#[test]
fn a_start_after_a_kill_syncs_the_segment_before_an_empty_one() {
    let root = TempDir::new().unwrap();
    let (mut log, batches) = with_gaps(&root);
    log.truncate_to(Offset::new(batches[2].base_offset().get() - 1))
        .unwrap();
    drop(log);
    let dir = Arc::new(OsDir::new(root.path()));
    let (log, _) = PartitionLog::recover(dir, PATH, options(), AFTER_KILL).unwrap();
    let segments = log.shared.segments.read().clone();
    let [.., cut, new] = &segments[..] else {
        panic!("{} segments", segments.len())
    };
    assert_eq!(new.size(), 0);
    let is_synced = |segment: &Arc<crate::segment::Segment<OsDir>>| {
        log.dirty
            .iter()
            .any(|file| Arc::ptr_eq(file, &segment.file))
    };
    assert!(is_synced(cut) && is_synced(new));
}

#[test]
fn a_log_that_recovery_truncates_after_a_gap_can_be_read_to_its_end() {
    for flushed_batches in 1..5 {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        for _ in 0..flushed_batches {
            append_with_gaps(&mut log, 10, 0, 1);
        }
        flush(&mut log);
        log.checkpoint().unwrap();
        let damaged = append_with_gaps(&mut log, 10, 0, 1);
        append_with_gaps(&mut log, 10, 0, 1);
        log.save_ticket().write().unwrap();
        drop(log);
        move_batch(&root, &damaged);

        let (log, report) = open(&root, AFTER_KILL);

        assert!(report.damaged.is_some());
        let mut next = Offset::ZERO;
        while next < log.log_end() {
            let slice = log.reader().read(next, log.log_end(), 1).unwrap();
            assert!(slice.to > next, "stuck at {next} of {}", log.log_end());
            next = slice.to;
        }
    }
}

#[test]
fn a_save_from_before_a_gap_does_not_make_the_gap_look_like_damage() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let now = Timestamp::default();
    let first = append_with_gaps(&mut log, 0, 0, 1);
    let ticket = log.save_ticket();

    let gap = log.log_end()..Offset::new(10);
    log.append_range(gap, &[], now).unwrap();
    let second = batch(10, 1, 3, 1);
    log.append(&second, now).unwrap();

    // The process is killed before it runs the save of the closed segment.
    ticket.run().unwrap();
    drop(log);
    let (log, report) = open(&root, AFTER_KILL);
    assert_eq!(report.damaged, None);
    assert_eq!(read_all(&log), [first, second]);
}

#[test]
fn a_segment_is_saved_again_after_its_gap_was_truncated() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let first = append_with_gaps(&mut log, 0, 7, 1);
    let index = segment(&root, 0).with_extension("index");
    fs::remove_file(&index).unwrap();

    log.truncate_to(first.end_offset()).unwrap();
    assert!(index.exists());
}
