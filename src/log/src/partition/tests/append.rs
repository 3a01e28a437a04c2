//! Appends: the log compared with a model, and batches that it refuses.

use std::fs;

use proptest::prelude::*;
use quorate_record::{Batch, BatchBuilder, Compression, SequenceCheck};
use quorate_types::{LeaderEpoch, Offset, Timestamp};
use tempfile::TempDir;

use crate::test_log::{AFTER_KILL, PATH, append, batch, flush, open, read_all, segment_bases};
use crate::{LogError, LogOptions};

#[derive(Debug, Clone)]
enum Step {
    Append { records: u32, new_epoch: bool },
    Flush,
    Truncate { back: u64 },
    Checkpoint,
    Reopen { clean: bool },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        5 => (1_u32..6, proptest::bool::weighted(0.2))
            .prop_map(|(records, new_epoch)| Step::Append { records, new_epoch }),
        2 => Just(Step::Flush),
        1 => (0_u64..20).prop_map(|back| Step::Truncate { back }),
        1 => Just(Step::Checkpoint),
        1 => any::<bool>().prop_map(|clean| Step::Reopen { clean }),
    ];
    proptest::collection::vec(step, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]
    #[test]
    fn a_log_holds_what_a_list_of_batches_would(steps in steps()) {
        let root = TempDir::new().unwrap();
        let (mut log, _) = open(&root, AFTER_KILL);
        let mut model: Vec<Batch> = Vec::new();
        let mut epoch = 1;
        for (mark, step) in steps.into_iter().enumerate() {
            match step {
                Step::Append { records, new_epoch } => {
                    epoch += u32::from(new_epoch);
                    model.push(append(&mut log, epoch, records, mark as u64));
                }
                Step::Flush => flush(&mut log),
                Step::Truncate { back } => {
                    let to = Offset::new(log.log_end().get().saturating_sub(back));
                    log.truncate_to(to).unwrap();
                    model.retain(|batch| batch.end_offset() <= to);
                    epoch += 1;
                    let end = model.last().map_or(Offset::ZERO, Batch::end_offset);
                    if back > 0 {
                        prop_assert!(log.flushed_end() == end || log.log_end() == to);
                    }
                }
                Step::Checkpoint => {
                    let high_watermark = log.flushed_end();
                    log.set_high_watermark(high_watermark);
                    log.checkpoint().unwrap();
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
                    prop_assert_eq!(log.flushed_end(), log.log_end());
                }
            }
            prop_assert_eq!(log.log_end(), model.last().map_or(Offset::ZERO, Batch::end_offset));
            prop_assert!(log.flushed_end() <= log.log_end());
            prop_assert!(log.high_watermark() <= log.log_end());
            prop_assert_eq!(read_all(&log), model.clone());
        }
        prop_assert_eq!(read_all(&log), model.clone());
        let newest = log.reader().offset_of_max_timestamp(log.log_end()).unwrap();
        let last_offset = model.last().map(|last| Offset::new(last.end_offset().get() - 1));
        prop_assert_eq!(newest.map(|(offset, _)| offset), last_offset);
        if let Some(last) = model.last() {
            prop_assert_eq!(log.epochs().epoch_at(last.base_offset()), Some(last.leader_epoch()));
            let tag = last.header().producer.unwrap();
            let (base, end) = (last.base_offset(), last.end_offset());
            prop_assert_eq!(
                log.producers().check(&tag, last.header().record_count, tag.key()),
                Ok(SequenceCheck::Duplicate { base, end })
            );
        }
    }
}

#[test]
fn appending_batches_together_equals_appending_them_one_by_one() {
    let (one_root, many_root) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (mut one, _) = open(&one_root, AFTER_KILL);
    let (mut many, _) = open(&many_root, AFTER_KILL);
    // Enough batches for several segments, one of them larger than a segment.
    let mut batches = Vec::new();
    for (number, records) in [3, 1, 40, 2, 2, 9, 1, 1, 1, 12].into_iter().enumerate() {
        let base = batches.last().map_or(0, |b: &Batch| b.end_offset().get());
        batches.push(batch(base, 1 + number as u32 / 4, records, 7));
    }
    let now = Timestamp::from_millis(0);
    batches
        .iter()
        .for_each(|batch| one.append(batch, now).unwrap());
    many.append_all(&batches, now).unwrap();
    assert_eq!(read_all(&many), batches);
    assert_eq!(many.epochs(), one.epochs());
    assert_eq!(many.producers().encode(), one.producers().encode());
    let files = |root: &TempDir| {
        let mut files: Vec<_> = fs::read_dir(root.path().join(PATH))
            .unwrap()
            .map(|entry| entry.unwrap())
            .map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap()))
            .collect();
        files.sort();
        files
    };
    assert_eq!(files(&many_root), files(&one_root));

    // A batch that does not continue the log changes nothing, whichever it is.
    let end = many.log_end().get();
    let gap = [batch(end, 3, 1, 8), batch(end + 2, 3, 1, 8)];
    let refused = many.append_all(&gap, now);
    assert!(matches!(refused, Err(LogError::NotAtEnd { .. })));
    let older = [batch(end, 3, 1, 8), batch(end + 1, 2, 1, 8)];
    let refused = many.append_all(&older, now);
    assert!(matches!(refused, Err(LogError::EpochDecreased { .. })));
    assert_eq!(files(&many_root), files(&one_root));
    assert_eq!(many.log_end().get(), end);
}

#[test]
fn a_batch_that_does_not_continue_the_log_changes_nothing() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 5, 2, 0);
    let gap = log.append(&batch(3, 5, 1, 1), Timestamp::default());
    assert!(matches!(gap, Err(LogError::NotAtEnd { .. })));
    let old = log.append(&batch(2, 4, 1, 1), Timestamp::default());
    assert!(matches!(old, Err(LogError::EpochDecreased { .. })));
    assert_eq!(read_all(&log).len(), 1);
}

#[test]
fn an_epoch_without_records_does_not_block_older_epochs() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 1, 0);
    log.begin_epoch(LeaderEpoch::new(3)).unwrap();
    // Another replica leads at epoch 4 and sends a record of epoch 2.
    append(&mut log, 2, 1, 1);
    let second = Some(LeaderEpoch::new(2));
    assert_eq!(log.epochs().epoch_at(Offset::new(1)), second);
    assert!(matches!(
        log.append(&batch(2, 1, 1, 2), Timestamp::from_millis(0)),
        Err(LogError::EpochDecreased { .. })
    ));
    flush(&mut log);
    drop(log);
    // The entry written at the start of the epoch does not return.
    let (log, _) = open(&root, AFTER_KILL);
    assert_eq!(log.epochs().epoch_at(Offset::new(1)), second);
}

#[test]
fn a_segment_is_closed_early_only_if_it_is_worth_a_file() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    log.set_options(LogOptions {
        early_ms: 1_000,
        ..LogOptions::default()
    });
    let large = "x".repeat(LogOptions::EARLY_BYTES as usize);
    for (value, millis, segments) in [
        ("small", 0, 1),
        ("small", 5_000, 1),
        (&*large, 5_000, 1),
        ("small", 5_000, 2),
        ("small", 9_000, 2),
    ] {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(Timestamp::from_millis(0), None, Some(value.as_bytes()), &[]);
        let batch = builder.build().stamped(log.log_end(), LeaderEpoch::new(1));
        log.append(&batch, Timestamp::from_millis(millis)).unwrap();
        assert_eq!(segment_bases(&root).len(), segments, "at {millis} ms");
    }
}
