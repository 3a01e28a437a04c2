//! How starts and truncations treat producers that were forgotten because of their silence (R11).

use quorate_record::{Batch, ProducerTag, SILENT_ROUNDS, SequenceCheck, SequenceError};
use quorate_types::Offset;
use tempfile::TempDir;

use crate::test_log::{AFTER_KILL, append, flush, open};
use crate::{OsDir, PartitionLog};

/// Ends enough rounds to forget every known producer.
fn silence(log: &mut PartitionLog<OsDir>) {
    (0..=SILENT_ROUNDS).for_each(|_| {
        log.age_producers();
    });
}

/// Checks the batch as if the producer sent it again.
fn repeat(log: &PartitionLog<OsDir>, batch: &Batch) -> Result<SequenceCheck, SequenceError> {
    let header = batch.header();
    let tag = header.producer.unwrap();
    log.producers().check(&tag, header.record_count, tag.key())
}

fn known(batch: &Batch) -> Result<SequenceCheck, SequenceError> {
    let (base, end) = (batch.base_offset(), batch.end_offset());
    Ok(SequenceCheck::Duplicate { base, end })
}

fn tag(batch: &Batch) -> ProducerTag {
    batch.header().producer.unwrap()
}

#[test]
fn a_duplicate_from_a_forgotten_producer_is_refused_even_after_a_clean_restart() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 2, 0);
    let second = append(&mut log, 1, 2, 1);
    assert_eq!(repeat(&log, &second), known(&second));
    silence(&mut log);
    let got = tag(&second).base_sequence;
    let unknown = Err(SequenceError::UnknownProducer { got });
    assert_eq!(repeat(&log, &second), unknown);
    log.close().unwrap();
    let (log, _) = open(&root, AFTER_KILL);
    assert_eq!(repeat(&log, &second), unknown);
}

#[test]
fn a_crash_restores_forgotten_producers_from_the_log() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    // Fills several segments, which get snapshots.
    for mark in 0..40 {
        append(&mut log, 1, 2, mark);
    }
    let last = append(&mut log, 1, 2, 40);
    flush(&mut log);
    silence(&mut log);
    assert!(log.producers().is_empty());
    drop(log);
    let (mut log, _) = open(&root, AFTER_KILL);
    assert_eq!(repeat(&log, &last), known(&last));
    (0..SILENT_ROUNDS).for_each(|_| {
        log.age_producers();
    });
    assert_eq!(repeat(&log, &last), known(&last));
    log.age_producers();
    assert!(log.producers().is_empty());
}

#[test]
fn a_truncated_log_knows_the_producers_of_its_remaining_records() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    let first = append(&mut log, 1, 2, 0);
    let second = append(&mut log, 1, 2, 1);
    silence(&mut log);
    log.truncate_to(second.base_offset()).unwrap();
    assert_eq!(repeat(&log, &first), known(&first));
    // The batch is no longer in the log, so it is appended, once.
    assert_eq!(repeat(&log, &second), Ok(SequenceCheck::Append));
    log.truncate_to(Offset::ZERO).unwrap();
    assert!(log.producers().is_empty());
}
