//! Reads from a log, also from a damaged one.

use quorate_record::{BatchBuilder, Compression};
use quorate_types::{LeaderEpoch, Offset, Timestamp};
use tempfile::TempDir;

use crate::ReadError;
use crate::test_log::{AFTER_KILL, append, batch, delete_before, flip, open, save, segment_bases};

#[test]
fn a_small_batch_does_not_keep_a_large_read_buffer() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let small = append(&mut log, 1, 1, 0);
    let large = append(&mut log, 1, 20, 1);
    drop(log);
    // The batches are no longer in memory, and the second one does not fit.
    let (log, _) = open(&root, AFTER_KILL);
    let max_bytes = small.size() + large.size() - 1;
    let result = log.reader().read(Offset::ZERO, log.log_end(), max_bytes);
    let read = result.unwrap().bytes;
    assert_eq!(read, *small.bytes());
    let memory = read.try_into_mut().unwrap();
    assert!(
        memory.capacity() < 2 * small.size(),
        "{}",
        memory.capacity()
    );
}

#[test]
fn a_read_ignores_damage_above_its_end() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let first = append(&mut log, 1, 2, 0);
    append(&mut log, 1, 2, 1);
    drop(log);
    let (log, _) = open(&root, AFTER_KILL);
    flip(&root, first.size() + 70, 1);
    let read = |up_to| log.reader().read(Offset::ZERO, Offset::new(up_to), 1 << 20);
    assert_eq!(read(2).unwrap().bytes, *first.bytes());
    assert!(read(4).is_err());
}

#[test]
fn a_corrupt_batch_length_is_an_error_not_the_log_end() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let first = append(&mut log, 1, 2, 0);
    append(&mut log, 1, 2, 1);
    append(&mut log, 1, 2, 2);
    drop(log);
    let (log, _) = open(&root, AFTER_KILL);
    // The length of the second batch: 256 KiB longer than the segment.
    flip(&root, first.size() + 9, 4);
    for from in [2, 3].map(Offset::new) {
        let read = log.reader().read(from, Offset::new(6), 1 << 20);
        assert!(
            matches!(read, Err(ReadError::Corrupt { .. })),
            "from {from}: {read:?}"
        );
    }
}

#[test]
fn a_batch_with_a_corrupt_offset_is_not_read() {
    for (at, name) in [(7, "lower"), (6, "higher")] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        let first = append(&mut log, 1, 2, 0);
        append(&mut log, 1, 2, 1);
        append(&mut log, 1, 2, 2);
        drop(log);
        let (log, _) = open(&root, AFTER_KILL);
        // The base offset of the second batch: from 2 to 0, or to 514.
        flip(&root, first.size() + at, 2);
        for from in 0..4 {
            let read = log
                .reader()
                .read(Offset::new(from), Offset::new(6), 1 << 20);
            assert!(
                matches!(read, Err(ReadError::Corrupt { .. })),
                "{name} from {from}: {read:?}"
            );
        }
    }
}

#[test]
fn an_offset_is_found_by_its_time() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    for mark in 0..20 {
        append(&mut log, 1, 3, mark);
    }
    let find = |millis| {
        let found = log
            .reader()
            .offset_for_timestamp(Timestamp::from_millis(millis), log.log_end());
        found.unwrap().map(|(offset, _)| offset.get())
    };
    assert_eq!(find(i64::MIN), Some(0));
    assert_eq!(find(305), Some(31));
    assert_eq!(find(590), Some(59));
    assert_eq!(find(591), None);
}

#[test]
fn a_lookup_by_time_in_a_damaged_segment_fails_or_is_correct() {
    for has_gaps in [false, true] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        let size: usize = (0..4).map(|mark| append(&mut log, 1, 1, mark).size()).sum();
        append(&mut log, 1, 1, 4);
        drop(log);
        let (log, _) = open(&root, AFTER_KILL);
        let reader = log.reader();
        if has_gaps {
            reader.shared.allow_gaps();
        }

        for bit in 0..8 * size {
            flip(&root, bit / 8, 1 << (bit % 8));
            for offset in 0..4 {
                let time = Timestamp::from_millis(offset as i64 * 10);
                let offset = Offset::new(offset);
                let by_time = reader.offset_for_timestamp(time, log.log_end());
                let highest = reader.offset_of_max_timestamp(offset.plus(1));
                for record in [by_time, highest].into_iter().flatten() {
                    assert_eq!(record, Some((offset, time)), "bit {bit}, gaps: {has_gaps}");
                }
            }
            flip(&root, bit / 8, 1 << (bit % 8));
        }
    }
}

#[test]
fn a_lookup_by_time_ignores_damage_to_deleted_records_but_not_to_their_length() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let first = append(&mut log, 1, 1, 0);
    append(&mut log, 1, 1, 1);
    flip(&root, first.size() - 2, 1);

    let reader = log.reader().starting_at(Offset::new(1));
    let record = Some((Offset::new(1), Timestamp::from_millis(10)));
    let by_time = reader.offset_for_timestamp(Timestamp::from_millis(0), log.log_end());
    assert_eq!(by_time.unwrap(), record);
    assert_eq!(
        reader.offset_of_max_timestamp(log.log_end()).unwrap(),
        record
    );

    flip(&root, 9, 4);
    let by_time = reader.offset_for_timestamp(Timestamp::from_millis(0), log.log_end());
    assert!(matches!(by_time, Err(ReadError::Corrupt { .. })));
}

#[test]
fn a_lookup_by_time_fails_if_the_length_of_a_deleted_batch_covers_a_live_one() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let deleted = append(&mut log, 1, 1, 0);
    let live = append(&mut log, 1, 1, 1);
    append(&mut log, 1, 1, 2);
    // The length ends at byte 12, and counts the bytes after it.
    let length = u8::try_from(deleted.size() - 12).unwrap();
    let damaged_length = length + u8::try_from(live.size()).unwrap();
    flip(&root, 11, length ^ damaged_length);

    let reader = log.reader().starting_at(Offset::new(1));
    let by_time = reader.offset_for_timestamp(Timestamp::from_millis(0), log.log_end());
    assert!(
        matches!(by_time, Err(ReadError::Corrupt { .. })),
        "{by_time:?}"
    );
}

#[test]
fn a_length_that_covers_the_next_batch_is_not_taken_for_a_gap() {
    // The damaged batch ends at another batch or at the end of the segment, and is live or deleted.
    for (count, log_start) in [(3, 0), (2, 0), (3, 1), (2, 1)] {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        let batches: Vec<_> = (0..count)
            .map(|mark| append(&mut log, 1, 1, mark))
            .collect();
        drop(log);
        let (mut log, _) = open(&root, AFTER_KILL);
        log.shared.allow_gaps();
        log.set_high_watermark(log.log_end());
        delete_before(&mut log, log_start);

        // The length ends at byte 12, and counts the bytes after it.
        let length = u8::try_from(batches[0].size() - 12).unwrap();
        let damaged_length = length + u8::try_from(batches[1].size()).unwrap();
        flip(&root, 11, length ^ damaged_length);

        let reader = log.reader();
        let read = reader.read(Offset::new(1), log.log_end(), 1 << 20);
        assert!(
            matches!(read, Err(ReadError::Corrupt { position: 0, .. })),
            "{count} batches from {log_start}: {read:?}"
        );
        let by_time = reader.offset_for_timestamp(Timestamp::from_millis(0), log.log_end());
        assert!(matches!(by_time, Err(ReadError::Corrupt { .. })));
    }
}

#[test]
fn damage_to_deleted_records_before_a_gap_is_ignored() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let deleted = append(&mut log, 1, 1, 0);
    let live = batch(5, 1, 1, 1);
    let range = log.log_end()..live.end_offset();
    log.append_range(range, std::slice::from_ref(&live), Timestamp::default())
        .unwrap();
    drop(log);
    let (mut log, _) = open(&root, AFTER_KILL);
    log.set_high_watermark(log.log_end());
    delete_before(&mut log, 1);
    flip(&root, deleted.size() - 2, 1);

    let reader = log.reader();
    let read = reader.read(log.log_start(), log.log_end(), 1 << 20);
    assert_eq!(read.unwrap().bytes, *live.bytes());
    let by_time = reader.offset_for_timestamp(Timestamp::from_millis(0), log.log_end());
    let record = (live.base_offset(), Timestamp::from_millis(50));
    assert_eq!(by_time.unwrap(), Some(record));
}

/// IBM/sarama before 1.45.1 leaves out the highest timestamp of a batch.
#[test]
fn records_whose_times_a_producer_left_out_are_found_and_kept() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    for _ in 0..20 {
        let end = log.log_end().get();
        let batch = batch(end, 1, 2, 7).with_max_timestamp(Timestamp::from_millis(-1));
        log.append(&batch, Timestamp::default()).unwrap();
        save(&mut log);
    }
    log.close().unwrap();

    let bases = segment_bases(&root);
    let (log, _) = open(&root, AFTER_KILL);
    let reader = log.reader();
    let segments = reader.segments(None).into_iter();
    let newest: Vec<i64> = segments
        .map(|segment| segment.newest.unwrap().millis())
        .collect();

    // The first timestamp of each segment's last batch. The time of a record is ten times its offset.
    let ends = bases[1..].iter().copied().chain([log.log_end().get()]);
    let expected: Vec<i64> = ends.map(|end| (end as i64 - 2) * 10).collect();
    assert_eq!(newest, expected);
    for offset in (0..log.log_end().get()).step_by(2) {
        let time = Timestamp::from_millis(offset as i64 * 10);
        let found = reader.offset_for_timestamp(time, log.log_end()).unwrap();
        assert_eq!(found, Some((Offset::new(offset), time)));
    }
}

/// Kafka accepts timestamps below 0, and then goes by the time of the file.
#[test]
fn records_without_a_timestamp_are_as_old_as_their_segment() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    while segment_bases(&root).len() < 2 {
        let end = log.log_end();
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(Timestamp::from_millis(-1), None, None, &[]);
        let batch = builder.build().stamped(end, LeaderEpoch::new(1));
        log.append(&batch, Timestamp::default()).unwrap();
    }
    assert_eq!(log.reader().segments(None)[0].newest, None);
    for now in [7, 9].map(Timestamp::from_millis) {
        let segments = log.reader().segments(Some(now)).into_iter();
        let newest: Vec<_> = segments.map(|segment| segment.newest).collect();
        assert_eq!(newest, [Some(Timestamp::from_millis(7)), None]);
    }
}
