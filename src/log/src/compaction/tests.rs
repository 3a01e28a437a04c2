//! Compaction loses no last value of a key, whatever happens in between, and a later opening finds the same epochs and
//! producers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use proptest::prelude::*;
use quorate_record::{Batch, BatchBuilder, Compression, ProducerTag, Record};
use quorate_types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};
use tempfile::TempDir;

use crate::compaction::merge::{MERGED_FILE, Merge};
use crate::partition::checkpoint::CHECKPOINT_FILE;
use crate::segment::rewrite::BLOCK;
use crate::segment::walk::segments;
use crate::test_log::{
    AFTER_KILL, AFTER_POWER_LOSS, PATH, delete_before, flush, lose_snapshots, open, read_all, save,
    segment, segment_bases,
};
use crate::{CheckTotals, Compacted, Findings, LogStart, OffsetMap, OsDir, PartitionLog, Severity};

/// A record: its key, and its value unless it is a tombstone.
type Entry = (u8, Option<u8>);

#[derive(Debug, Clone)]
enum Step {
    Append {
        entries: Vec<Entry>,
        producer: u64,
        new_epoch: bool,
        codec: usize,
        /// Otherwise, the process is killed before it saves what belongs to a closed segment.
        saves: bool,
    },
    Compact {
        keys: usize,
        removes_tombstones: bool,
    },
    Truncate,
    Reopen {
        same_boot: bool,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let entry = (0_u8..6, proptest::option::weighted(0.7, any::<u8>()));
    let entries = proptest::collection::vec(entry, 1..5);
    let [new_epoch, saves] = [0.1, 0.7].map(proptest::bool::weighted);
    let contents = (entries, 0_u64..4, new_epoch, 0_usize..5, saves);
    let append = contents.prop_map(
        |(entries, producer, new_epoch, codec, saves)| Step::Append {
            entries,
            producer,
            new_epoch,
            codec,
            saves,
        },
    );
    let limits = (1_usize..12, any::<bool>());
    let compact = limits.prop_map(|(keys, removes_tombstones)| Step::Compact {
        keys,
        removes_tombstones,
    });
    let reopen = any::<bool>().prop_map(|same_boot| Step::Reopen { same_boot });
    let step = prop_oneof![12 => append, 3 => compact, 1 => Just(Step::Truncate), 2 => reopen];
    proptest::collection::vec(step, 1..60)
}

fn batch(log: &PartitionLog<OsDir>, entries: &[Entry], producer: u64, codec: usize) -> Batch {
    let mut builder = BatchBuilder::new(Compression::ALL[codec]);
    // The first producer is not idempotent.
    if producer > 0 {
        let id = ProducerId::new(producer);
        let known = log.producers().iter().find(|state| state.id == id);
        let last = known.and_then(|state| state.last.last().copied());
        let next = last.map_or(Sequence::ZERO, |(sequence, count, _)| sequence.plus(count));
        builder = builder.producer(ProducerTag {
            id,
            epoch: ProducerEpoch::ZERO,
            base_sequence: next,
        });
    }
    for (key, value) in entries {
        let filled = value.map(|byte| [byte; 30]);
        let value = filled.as_ref().map(|bytes| &bytes[..]);
        builder.push(Timestamp::from_millis(5), Some(&[*key]), value, &[]);
    }
    builder.build()
}

fn records(log: &PartitionLog<OsDir>) -> Vec<Record> {
    let batches = read_all(log);
    batches
        .iter()
        .flat_map(|batch| batch.records().unwrap())
        .collect()
}

fn last_values<'a>(records: impl IntoIterator<Item = &'a Record>) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut table = BTreeMap::new();
    for record in records {
        let key = record.key.as_ref().unwrap().to_vec();
        match &record.value {
            Some(value) => table.insert(key, value.to_vec()),
            None => table.remove(&key),
        };
    }
    table
}

/// The records that are left tell the same as all of them, and each missing one is explained.
fn check(log: &mut PartitionLog<OsDir>, all: &[Record], horizon: Offset) {
    log.checkpoint().unwrap();
    flush(log);
    let left = records(log);
    assert_eq!(last_values(&left), last_values(all));
    let below = left.iter().filter(|record| record.offset < log.clean_end());
    let clean: Vec<_> = below.map(|record| (&record.key, record.offset)).collect();
    let keys: BTreeSet<_> = clean.iter().map(|(key, _)| key).collect();
    assert_eq!(keys.len(), clean.len(), "{:?} {clean:?}", log.clean_end());
    let offsets: BTreeSet<_> = left.iter().map(|record| record.offset).collect();
    for (number, record) in all.iter().enumerate() {
        let mut later = all[number + 1..].iter();
        assert!(
            offsets.contains(&record.offset)
                || later.any(|other| other.key == record.key)
                || record.value.is_none() && record.offset < horizon,
            "{record:?} is missing"
        );
    }
    let mut findings = Findings::new(Path::new(""));
    let dir = OsDir::new(log.dir.root());
    crate::verify_partition(&dir, PATH, None, &mut findings, &mut CheckTotals::default()).unwrap();
    let mut found = findings.into_list();
    found.retain(|finding| finding.severity != Severity::Note);
    assert_eq!(found, []);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]
    #[test]
    fn a_compacted_log_has_the_last_value_of_each_key(steps in steps()) {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        let (mut all, mut epoch, mut horizon) = (Vec::new(), LeaderEpoch::new(1), Offset::ZERO);
        for step in steps {
            match step {
                Step::Append { entries, producer, new_epoch, codec, saves } => {
                    epoch = LeaderEpoch::new(epoch.get() + u32::from(new_epoch));
                    let batch =
                        batch(&log, &entries, producer, codec).stamped(log.log_end(), epoch);
                    log.append(&batch, Timestamp::default()).unwrap();
                    all.extend(batch.records().unwrap());
                    if saves {
                        save(&mut log);
                    }
                    flush(&mut log);
                    log.set_high_watermark(log.log_end());
                }
                Step::Compact { keys, removes_tombstones } => {
                    let clean_end = log.clean_end();
                    if removes_tombstones {
                        horizon = horizon.max(clean_end);
                    }
                    if let Some(ticket) = log.compaction_ticket(log.log_end(), horizon, true) {
                        let done = ticket.run(OffsetMap::new(keys), || true).unwrap().unwrap();
                        prop_assert!(done.clean_end >= clean_end);
                        if keys >= 10 {
                            // There was room for all keys. A truncation may have left the clean end in the active segment.
                            let end = log.compactable_end(horizon).unwrap().max(clean_end);
                            prop_assert_eq!(done.clean_end, end);
                        }
                        prop_assert_eq!(log.clean_end(), done.clean_end);
                    }
                }
                Step::Truncate => {
                    // Only an unclean election makes a replica truncate below its clean end.
                    let cut = log.log_end().get().saturating_sub(4);
                    let end = Offset::new(cut).max(log.clean_end());
                    log.truncate_to(end).unwrap();
                    all.retain(|record| record.offset < log.log_end());
                    epoch = LeaderEpoch::new(epoch.get() + 1);
                }
                Step::Reopen { same_boot } => {
                    log.checkpoint().unwrap();
                    flush(&mut log);
                    let before = (log.epochs().clone(), log.producers().encode(), log.log_end());
                    drop(log);
                    let cx = if same_boot { AFTER_KILL } else { AFTER_POWER_LOSS };
                    let (again, report) = open(&root, cx);
                    log = again;
                    prop_assert_eq!(report.damaged, None);
                    let after = (log.epochs().clone(), log.producers().encode(), log.log_end());
                    prop_assert_eq!(after, before);
                }
            }
            check(&mut log, &all, horizon);
        }
    }
}

/// Appends committed records of three keys in turn.
fn append_values(log: &mut PartitionLog<OsDir>, values: Range<u8>) {
    for value in values {
        let batch = batch(log, &[(value % 3, Some(value))], 1, 0)
            .stamped(log.log_end(), LeaderEpoch::new(1));
        log.append(&batch, Timestamp::default()).unwrap();
        save(log);
    }
    flush(log);
    log.set_high_watermark(log.log_end());
}

#[test]
fn small_segments_become_one_even_if_the_process_ends_meanwhile() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let compact = |log: &PartitionLog<OsDir>| {
        let ticket = log
            .compaction_ticket(log.log_end(), Offset::ZERO, true)
            .unwrap();
        ticket.run(OffsetMap::new(100), || true).unwrap().unwrap();
    };
    append_values(&mut log, 0..60);
    let count = segment_bases(&root).len();
    compact(&log);
    append_values(&mut log, 60..70);
    assert!(segment_bases(&root).len() > count.max(8));
    let folder = root.path().join(PATH);
    let files = segment_bases(&root).into_iter().map(|base| {
        let path = segment(&root, base);
        (fs::read(&path).unwrap(), path)
    });
    let old: Vec<_> = files.collect();
    let before = records(&log);
    compact(&log);
    let bases = segment_bases(&root);
    assert!(bases.len() < 6, "{bases:?}");
    assert!(!folder.join(MERGED_FILE).exists());
    let after = records(&log);
    assert_eq!(last_values(&after), last_values(&before));
    let merged = segment(&root, 0);
    let merge = Merge {
        first: Offset::ZERO,
        end: Offset::new(bases[1]),
        size: fs::metadata(&merged).unwrap().len(),
    };
    drop(log);
    // After the rename, the old segments but the first are still there.
    let index = merged.with_extension("index");
    fs::remove_file(index).unwrap();
    let is_merged = |path: &Path| (1..bases[1]).any(|base| path == segment(&root, base));
    let merged_too = old.iter().filter(|(_, path)| is_merged(path));
    for (bytes, path) in merged_too.clone() {
        fs::write(path, bytes).unwrap();
    }
    assert!(merged_too.count() > 3);
    let dir = OsDir::new(root.path());
    merge.write(&dir, PATH).unwrap();
    assert_eq!(segments(&dir, PATH).unwrap().len(), bases.len());
    let (log, report) = open(&root, AFTER_POWER_LOSS);
    assert_eq!((report.damaged, records(&log)), (None, after));
    assert_eq!(segment_bases(&root), bases);
    drop(log);
    // Before the rename, all old segments are there.
    fs::rename(&merged, folder.join("00000000000000000000.log.new")).unwrap();
    for (bytes, path) in &old {
        fs::write(path, bytes).unwrap();
    }
    let _none = fs::remove_file(merged.with_extension("index"));
    merge.write(&dir, PATH).unwrap();
    let (log, report) = open(&root, AFTER_POWER_LOSS);
    assert_eq!((report.damaged, records(&log)), (None, before));
    assert!(!folder.join(MERGED_FILE).exists());
}

#[test]
fn records_that_expire_during_a_pass_leave_no_old_ones_behind() {
    for deleted_at in 0..30 {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        let mut all = Vec::new();
        for value in 0..70 {
            if value == 60 {
                let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, true);
                ticket.unwrap().run(OffsetMap::new(100), || true).unwrap();
            }
            let batch = batch(&log, &[(value % 3, Some(value))], 1, 0)
                .stamped(log.log_end(), LeaderEpoch::new(1));
            log.append(&batch, Timestamp::default()).unwrap();
            all.extend(batch.records().unwrap());
            save(&mut log);
            flush(&mut log);
            log.set_high_watermark(log.log_end());
        }
        let second = Offset::new(segment_bases(&root)[1]);
        let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, true);
        let mut calls = 0;
        let done = ticket.unwrap().run(OffsetMap::new(100), || {
            calls += 1;
            if calls == deleted_at {
                delete_before(&mut log, second.get());
            }
            true
        });
        done.unwrap();
        all.retain(|record| record.offset >= log.log_start());
        check(&mut log, &all, Offset::ZERO);
    }
}

#[test]
fn a_log_that_starts_over_during_a_pass_is_not_damaged() {
    // At every point of a pass, also while it rewrites the segments.
    for restarts_at in 1.. {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        // No key repeats. So the pass replaces no segment, which would show it that the log has changed.
        for key in 0..60 {
            let built = batch(&log, &[(key, Some(key))], 1, 0);
            let stamped = built.stamped(log.log_end(), LeaderEpoch::new(1));
            log.append(&stamped, Timestamp::default()).unwrap();
            save(&mut log);
        }
        flush(&mut log);
        log.set_high_watermark(log.log_end());
        let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, true);
        let mut calls = 0;
        let done = ticket.unwrap().run(OffsetMap::new(100), || {
            calls += 1;
            if calls == restarts_at {
                log.truncate_fully_and_start_at(Offset::ZERO).unwrap();
            }
            true
        });
        if calls < restarts_at {
            return assert!(done.unwrap().is_some());
        }
        assert!(matches!(done, Ok(None)), "{restarts_at}: {done:?}");
    }
}

#[test]
fn a_cancelled_ticket_changes_no_file() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append_values(&mut log, 0..60);
    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, true);
    log.ticket_canceller()();
    let done = ticket.unwrap().run(OffsetMap::new(100), || true);
    assert!(matches!(done, Ok(None)), "{done:?}");
    assert_eq!(records(&log).len(), 60);
}

#[test]
fn a_shorter_pass_after_an_unfinished_one_keeps_the_producers() {
    for up_to in 20..28 {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        append_values(&mut log, 0..30);
        log.close_segment().unwrap();
        flush(&mut log);
        let producers = log.producers().encode();
        let compact = |up_to| {
            let ticket = log.compaction_ticket(Offset::new(up_to), Offset::ZERO, false);
            ticket.unwrap().run(OffsetMap::new(100), || true).unwrap();
        };
        compact(30);
        // As if the process had been killed before it noted that the pass was done.
        log.rewriter()
            .update_compacted(|_| Compacted::default())
            .unwrap();
        compact(up_to);
        drop(log);
        lose_snapshots(&root);
        let (log, _) = open(&root, AFTER_POWER_LOSS);
        assert_eq!(log.producers().encode(), producers, "{up_to}");
    }
}

#[test]
fn a_log_that_is_read_and_deleted_meanwhile_is_compacted() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append_values(&mut log, 0..60);
    let reader = log.reader();
    let ticket = log
        .compaction_ticket(log.log_end(), Offset::ZERO, true)
        .unwrap();
    delete_before(&mut log, 20);
    let size = reader.size();
    let result = ticket.run(OffsetMap::new(100), || true);
    let done = result.unwrap().unwrap();
    assert!(
        done.removed_bytes > size / 2 && reader.size() < size / 2,
        "{done:?}"
    );
    assert_eq!(last_values(&records(&log)).len(), 3);
    // A truncation ends a pass.
    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, true);
    assert!(ticket.is_none());
    log.truncate_fully_and_start_at(Offset::new(5)).unwrap();
    assert_eq!(log.clean_end(), Offset::new(5));
    let (log, _) = open(&root, AFTER_POWER_LOSS);
    assert_eq!(log.clean_end(), Offset::new(5));
}

/// The log start rises while a pass waits to run, and is not on disk when it runs. Then the power fails.
#[test]
fn a_pass_ignores_a_log_start_that_is_not_on_disk() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let mut all = Vec::new();
    let mut append = |log: &mut PartitionLog<OsDir>, entries: &[Entry]| {
        let batch = batch(log, entries, 0, 0).stamped(log.log_end(), LeaderEpoch::new(1));
        log.append(&batch, Timestamp::default()).unwrap();
        all.extend(batch.records().unwrap());
        save(log);
        flush(log);
        log.set_high_watermark(log.log_end());
    };
    append(&mut log, &[(0, Some(1)), (1, Some(1))]);
    log.close_segment().unwrap();
    append(&mut log, &[(0, None)]);
    append(&mut log, &[(2, Some(1))]);
    append(&mut log, &[(2, Some(2))]);
    log.close_segment().unwrap();
    append(&mut log, &[(3, Some(1))]);
    log.checkpoint().unwrap();
    flush(&mut log);
    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, false);
    let positions = root.path().join(PATH).join(CHECKPOINT_FILE);
    let on_disk = fs::read(&positions).unwrap();
    let (offset, batch) = (Offset::new(3), Offset::new(3));
    log.delete_before(LogStart { offset, batch }).unwrap();
    assert!(log.flushed_start() < offset);
    ticket.unwrap().run(OffsetMap::new(100), || true).unwrap();
    drop(log);
    fs::write(positions, on_disk).unwrap();
    let (mut log, _) = open(&root, AFTER_POWER_LOSS);
    check(&mut log, &all, Offset::ZERO);
}

#[test]
fn records_after_a_truncation_are_not_taken_for_compacted_ones() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append_values(&mut log, 0..60);
    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, false);
    ticket.unwrap().run(OffsetMap::new(100), || true).unwrap();
    assert!(log.clean_end() > Offset::new(50));
    log.truncate_to(Offset::new(10)).unwrap();
    let end = log.log_end();
    append_values(&mut log, 0..60);
    drop(log);
    let (log, _) = open(&root, AFTER_KILL);
    assert_eq!(log.clean_end(), end);
    // What the lost records had replaced is still missing.
    assert!(log.compacted().compared_end > Offset::new(50));
}

#[test]
fn a_pass_ends_inside_a_segment_with_the_batch_that_contains_its_end() {
    for up_to in [3, 4] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        for _ in 0..3 {
            let batch = batch(&log, &[(0, Some(1)), (0, Some(2))], 0, 0);
            let batch = batch.stamped(log.log_end(), LeaderEpoch::new(1));
            log.append(&batch, Timestamp::default()).unwrap();
        }
        log.close_segment().unwrap();
        flush(&mut log);
        log.set_high_watermark(log.log_end());
        assert_eq!(segment_bases(&root), [0, 6]);

        let ticket = log.compaction_ticket(Offset::new(up_to), Offset::ZERO, false);
        ticket.unwrap().run(OffsetMap::new(100), || true).unwrap();

        let records = records(&log);
        let offsets: Vec<_> = records.iter().map(|record| record.offset.get()).collect();
        assert_eq!((log.clean_end().get(), offsets), (4, vec![3, 4, 5]));
    }
}

/// The number of files below `root` that are deleted and still open.
fn open_deleted_files(root: &TempDir) -> usize {
    let descriptors = fs::read_dir("/proc/self/fd").unwrap();
    let paths = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    paths
        .filter(|path| path.starts_with(root.path()))
        .filter(|path| path.to_string_lossy().ends_with(" (deleted)"))
        .count()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
fn replaced_and_deleted_segments_are_closed_at_once() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append_values(&mut log, 0..60);
    let _idle_reader = log.reader();

    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, false);
    let done = ticket.unwrap().run(OffsetMap::new(100), || {
        assert_eq!(open_deleted_files(&root), 0);
        true
    });
    assert!(done.unwrap().unwrap().removed_bytes > 0);

    delete_before(&mut log, 40);
    assert_ne!(segment_bases(&root)[0], 0);
    assert_eq!(open_deleted_files(&root), 0);
}

/// Appends a segment of three blocks for each key.
fn append_large_segments(log: &mut PartitionLog<OsDir>, keys: &[u8]) {
    let value = vec![1; 3 * BLOCK];
    for key in keys {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(Timestamp::from_millis(5), Some(&[*key]), Some(&value), &[]);
        let batch = builder.build().stamped(log.log_end(), LeaderEpoch::ZERO);
        log.append(&batch, Timestamp::default()).unwrap();
        log.close_segment().unwrap();
        save(log);
    }
    flush(log);
    log.set_high_watermark(log.log_end());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
fn the_copy_of_an_unchanged_segment_is_freed_gradually() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append_large_segments(&mut log, &[0]);

    let mut steps = 0;
    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, false);
    let result = ticket.unwrap().run(OffsetMap::new(100), || {
        steps += open_deleted_files(&root);
        true
    });
    result.unwrap().unwrap();

    assert_eq!((steps, open_deleted_files(&root)), (3, 0));
    assert_eq!(records(&log).len(), 1);
}

#[test]
fn a_replaced_segment_is_freed_gradually_unless_it_is_in_use_or_linked() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append_large_segments(&mut log, &[0; 5]);

    let [unused, others @ ..] =
        [0, 1, 2, 3].map(|base| fs::File::open(segment(&root, base)).unwrap());
    let size_of = |file: &fs::File| file.metadata().unwrap().len();
    let size = size_of(&unused);
    let _segment_in_use = Arc::clone(&log.shared.segments.read()[1]);
    let _file_in_use = Arc::clone(&log.shared.segments.read()[2].file);
    fs::hard_link(segment(&root, 3), root.path().join("link")).unwrap();

    let mut freed = Vec::new();
    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, false);
    let result = ticket.unwrap().run(OffsetMap::new(100), || {
        freed.push((size - size_of(&unused)) as usize);
        true
    });
    result.unwrap().unwrap();

    freed.dedup();
    assert_eq!(freed, [0, BLOCK, 2 * BLOCK, 3 * BLOCK]);
    assert_eq!(others.each_ref().map(size_of), [size; 3]);
    let offsets: Vec<_> = records(&log).iter().map(|record| record.offset).collect();
    assert_eq!(offsets, [Offset::new(4)]);
}

#[test]
fn an_epoch_whose_first_batch_is_deleted_survives_compaction_and_a_restart() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    for epochs in [&[1][..], &[1, 1, 2]] {
        for epoch in epochs {
            let batch = batch(&log, &[(0, Some(1))], 0, 0);
            let batch = batch.stamped(log.log_end(), LeaderEpoch::new(*epoch));
            log.append(&batch, Timestamp::default()).unwrap();
        }
        log.close_segment().unwrap();
        save(&mut log);
    }
    flush(&mut log);
    log.set_high_watermark(log.log_end());
    assert_eq!(segment_bases(&root), [0, 1, 4]);

    let ticket = log.compaction_ticket(log.log_end(), Offset::ZERO, false);
    ticket.unwrap().run(OffsetMap::new(100), || true).unwrap();
    delete_before(&mut log, 1);
    drop(log);

    let (log, _) = open(&root, AFTER_POWER_LOSS);
    let first_epoch = LeaderEpoch::new(1);
    assert_eq!(
        log.epochs().end_offset_for(first_epoch, log.log_end()),
        Some((first_epoch, Offset::new(3)))
    );
}
