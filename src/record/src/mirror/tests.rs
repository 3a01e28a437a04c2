//! One test for each row of LK-5.

use quorate_types::Sequence;

use super::*;
use crate::header::ProducerTag;

const LIMIT: usize = 1 << 20;

fn time(millis: i64) -> Timestamp {
    Timestamp::from_millis(millis)
}

fn key_of(producer: u64) -> TransactionKey {
    TransactionKey::new(ProducerId::new(producer), ProducerEpoch::ZERO)
}

/// A batch whose records have their offsets as values and timestamps.
fn batch(offsets: Range<u64>, codec: Compression) -> Batch {
    let mut builder = BatchBuilder::new(codec);
    for offset in offsets.clone() {
        let value = offset.to_string();
        builder.push(time(offset as i64), None, Some(value.as_bytes()), &[]);
    }
    builder
        .build()
        .stamped(Offset::new(offsets.start), LeaderEpoch::new(3))
}

fn transactional(offsets: Range<u64>, producer: u64) -> Batch {
    let tag = ProducerTag::of(key_of(producer), Sequence::ZERO);
    batch(offsets, Compression::None).in_transaction(tag)
}

/// A marker in Kafka's format, which has no record header.
fn marker(offset: u64, producer: u64, commits: bool) -> Batch {
    let tag = ProducerTag::of(key_of(producer), Sequence::ZERO);
    let mut builder = BatchBuilder::new(Compression::None).producer(tag);
    let key = [0, 0, 0, u8::from(commits)];
    builder.push(time(offset as i64), Some(&key), Some(&[0; 6]), &[]);
    let batch = builder.build().with_header(|header| {
        header.is_control = true;
        header.is_transactional = true;
    });
    batch.stamped(Offset::new(offset), LeaderEpoch::new(4))
}

fn source(batches: &[Batch]) -> SourceRecords {
    let bytes = batches.iter().flat_map(|batch| batch.bytes().to_vec());
    SourceRecords {
        bytes: bytes.collect(),
        aborted: Vec::new(),
        last_stable: Offset::new(1_000),
    }
}

fn edited(batch: &Batch, edit: impl FnOnce(&mut Vec<u8>)) -> SourceRecords {
    let mut bytes = batch.bytes().to_vec();
    edit(&mut bytes);
    SourceRecords {
        bytes: bytes.into(),
        ..source(&[])
    }
}

fn convert(source: SourceRecords, start: u64) -> MirrorRange {
    source.convert(Offset::new(start), LIMIT).unwrap().unwrap()
}

fn defect(source: SourceRecords) -> BatchError {
    source.convert(Offset::ZERO, LIMIT).unwrap_err().cause
}

/// Checks the copied records, and returns their offsets.
fn offsets_in(range: MirrorRange) -> Vec<u64> {
    let mut offsets = Vec::new();
    for batch in range.into_batches() {
        let batch = Batch::parse(batch.bytes().clone()).unwrap();
        if batch.header().is_control {
            continue;
        }

        assert_eq!(batch.header().producer, None);
        assert!(!batch.header().is_transactional);
        for record in batch.records().unwrap() {
            let offset = record.offset.get();
            assert_eq!(record.value.unwrap(), offset.to_string());
            assert_eq!(record.timestamp, time(offset as i64));
            offsets.push(offset);
        }
    }
    offsets
}

#[test]
fn compressed_records_are_copied_unchanged() {
    for codec in (0..5).filter_map(Compression::from_id) {
        let original = batch(5..8, codec);
        let range = convert(source(std::slice::from_ref(&original)), 0);
        assert_eq!(range.offsets(), Offset::ZERO..Offset::new(8));
        assert_eq!(range.into_batches(), [original]);
    }
}

#[test]
fn only_committed_batches_are_copied_and_a_filler_ends_the_range() {
    let mut records = source(&[
        transactional(0..2, 7),
        transactional(2..3, 8),
        marker(3, 7, false),
        transactional(4..5, 7),
        marker(5, 8, true),
        marker(6, 7, true),
        transactional(7..9, 7),
        marker(9, 7, false),
    ]);
    records.aborted = vec![(7, Offset::new(7)), (7, Offset::ZERO)];

    let range = convert(records, 0);
    assert_eq!(range.source_epoch(), Some(LeaderEpoch::new(4)));
    assert_eq!(range.record_count(), 2);
    assert_eq!(
        range.batches.last(),
        Some(&filler_with_time(Offset::new(9), time(9)))
    );
    assert_eq!(offsets_in(range), [2, 4]);
}

#[test]
fn a_batch_that_starts_too_early_loses_its_first_records() {
    let records = source(&[
        batch(0..2, Compression::None),
        batch(2..6, Compression::Lz4),
    ]);
    let range = convert(records, 4);
    assert_eq!(range.batches[0].base_offset(), Offset::new(4));
    assert_eq!(offsets_in(range), [4, 5]);
}

#[test]
fn compacted_and_empty_batches_leave_gaps() {
    let keep = |offsets, kept: &[u64]| {
        let batch = batch(offsets, Compression::Gzip);
        let compacted = batch.retain(|record| kept.contains(&record.offset.get()));
        compacted.unwrap().unwrap()
    };
    let records = source(&[keep(0..5, &[1, 3]), keep(5..9, &[])]);

    let range = convert(records.clone(), 0);
    assert_eq!(range.offsets().end, Offset::new(9));
    assert_eq!(offsets_in(range), [1, 3]);
    assert_eq!(offsets_in(convert(records.clone(), 2)), [3]);
    assert_eq!(offsets_in(convert(records, 4)), [0; 0]);
}

#[test]
fn a_delete_horizon_does_not_become_a_timestamp() {
    // The horizon is the base timestamp, and the record's own timestamp is a negative distance from it.
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(time(1_000_000), None, None, &[]);
    builder.push(time(1), None, Some(b"1"), &[]);
    let compacted = builder.build().retain(|record| record.has_value);
    let records = edited(&compacted.unwrap().unwrap(), |bytes| {
        bytes[ATTRIBUTES_AT + 1] |= DELETE_HORIZON_BIT as u8;
        seal(bytes);
    });

    let range = convert(records, 0);
    assert_eq!(range.batches[0].header().base_timestamp, time(1));
    assert_eq!(offsets_in(range), [1]);
}

#[test]
fn the_append_time_of_the_source_is_kept() {
    let original = batch(0..3, Compression::None).with_log_append_time(time(77));
    for start in [0, 1] {
        let range = convert(source(std::slice::from_ref(&original)), start);
        let records = range.batches[0].records().unwrap();
        assert!(records.iter().all(|record| record.timestamp == time(77)));
    }
}

#[test]
fn incomplete_and_unstable_batches_do_not_advance_the_log() {
    let original = batch(0..3, Compression::None);
    for length in 0..original.size() {
        let records = edited(&original, |bytes| bytes.truncate(length));
        assert_eq!(records.convert(Offset::ZERO, LIMIT), Ok(None));
    }

    let mut records = source(&[original]);
    records.last_stable = Offset::new(2);
    assert_eq!(records.convert(Offset::ZERO, LIMIT), Ok(None));
}

#[test]
fn defects_are_reported() {
    let original = batch(0..3, Compression::None);
    let corrupt = edited(&original, |bytes| bytes[HEADER_LEN + 3] ^= 1);
    assert!(matches!(defect(corrupt), BatchError::Crc { .. }));

    let old_format = edited(&original, |bytes| bytes[MAGIC_AT] = 1);
    assert_eq!(defect(old_format), BatchError::Magic(1));

    let malformed = edited(&original, |bytes| {
        bytes.pop();
        seal(bytes);
    });
    assert!(matches!(defect(malformed), BatchError::Records(_)));

    let huge = edited(&original, |bytes| bytes[8] = 1);
    assert_eq!(defect(huge), BatchError::TooLarge { limit: LIMIT });
}

#[test]
fn the_batches_before_a_defect_are_copied() {
    let records = source(&[
        batch(0..3, Compression::None),
        batch(2..4, Compression::None),
    ]);
    assert_eq!(offsets_in(convert(records, 0)), [0, 1, 2]);
}

#[test]
fn a_gap_gives_no_age_to_records_without_timestamps() {
    let range = MirrorRange::gap(Offset::ZERO..Offset::new(9)).unwrap();
    let filler = Batch::parse(range.batches[0].bytes().clone()).unwrap();
    assert_eq!(filler.header().max_timestamp, time(-1));
}

#[test]
fn the_source_cannot_use_up_the_offsets() {
    let original = batch(0..1, Compression::None).stamped(MAX_END, LeaderEpoch::ZERO);
    let mut records = source(&[original]);
    records.last_stable = MAX_END.next();

    assert!(matches!(defect(records), BatchError::Records(_)));
    assert_eq!(MirrorRange::gap(Offset::ZERO..MAX_END.next()), None);
}

#[test]
fn a_range_ends_when_too_much_has_been_decompressed() {
    let mut builder = BatchBuilder::new(Compression::Zstd);
    builder.push(time(0), None, Some(&vec![0; 16 << 20]), &[]);
    let large = builder.build();
    let at = |offset| {
        large
            .clone()
            .stamped(Offset::new(offset), LeaderEpoch::ZERO)
    };

    let batches: Vec<_> = (0..100).map(at).collect();
    assert_eq!(convert(source(&batches), 0).offsets().end, Offset::new(16));
}
