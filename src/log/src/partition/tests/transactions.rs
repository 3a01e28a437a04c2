//! The last stable offset and the aborted transactions, over restarts, truncation and compaction (TX-6, TX-10).

use quorate_record::{Batch, BatchBuilder, Compression, Marker, ProducerTag};
use quorate_types::{
    LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp, TransactionKey,
};
use tempfile::TempDir;

use crate::test_log::{AFTER_KILL, AFTER_POWER_LOSS, delete_before, flush, open, read_all, save};
use crate::{OffsetMap, OsDir, PartitionLog};

type Log = PartitionLog<OsDir>;

const NOW: Timestamp = Timestamp::from_millis(0);

fn key(producer: u64) -> TransactionKey {
    TransactionKey::new(ProducerId::transactional(producer), ProducerEpoch::ZERO)
}

fn append(log: &mut Log, batch: Batch) {
    log.append(&batch.stamped(log.log_end(), LeaderEpoch::ZERO), NOW)
        .unwrap();
    flush(log);
    save(log);
    log.set_high_watermark(log.log_end());
}

/// Appends the only record of a producer's transaction. All records have one key, and two fill a segment.
fn write(log: &mut Log, producer: u64) {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(NOW, Some(b"k"), Some(&[0; 200]), &[]);
    append(
        log,
        builder
            .build()
            .in_transaction(ProducerTag::of(key(producer), Sequence::ZERO)),
    );
}

fn end(log: &mut Log, producer: u64, first: u64, commits: bool) {
    append(
        log,
        Marker {
            commits,
            first_offset: Offset::new(first),
        }
        .to_batch(key(producer), NOW),
    );
}

/// The first offsets of the aborted transactions that overlap a range.
fn aborted(log: &Log, from: u64, to: u64) -> Vec<u64> {
    let found = log.reader().aborted(Offset::new(from)..Offset::new(to));
    found
        .iter()
        .map(|transaction| transaction.first_offset.get())
        .collect()
}

/// Records at offsets 0 to 3. The one at 1 is committed, those at 0 and 2 are aborted, and the one at 3 is open.
fn mixed(root: &TempDir) -> Log {
    let (mut log, _) = open(root, AFTER_KILL);
    (0..4).for_each(|producer| write(&mut log, producer));
    for (producer, commits, stable) in [(1, true, 0), (0, false, 2), (2, false, 3)] {
        end(&mut log, producer, producer, commits);
        assert_eq!(log.last_stable(), Offset::new(stable));
    }
    log
}

#[test]
fn open_and_aborted_transactions_survive_a_restart() {
    for context in [AFTER_KILL, AFTER_POWER_LOSS] {
        let root = TempDir::new().unwrap();
        drop(mixed(&root));
        let (mut log, _) = open(&root, context);
        log.set_high_watermark(log.log_end());
        assert_eq!(log.last_stable(), Offset::new(3));
        assert_eq!(
            (aborted(&log, 0, 2), aborted(&log, 0, 3)),
            (vec![0], vec![0, 2])
        );
    }
}

#[test]
fn a_truncated_marker_opens_its_transaction_again() {
    let root = TempDir::new().unwrap();
    let mut log = mixed(&root);
    log.set_high_watermark(Offset::new(6));
    log.truncate_to(Offset::new(6)).unwrap();
    assert_eq!(
        (log.last_stable(), aborted(&log, 0, 3)),
        (Offset::new(2), vec![0])
    );
}

#[test]
fn compaction_keeps_the_last_committed_record_and_then_needs_no_marker() {
    let root = TempDir::new().unwrap();
    let mut log = mixed(&root);
    assert!(log.compactable_end(Offset::ZERO) <= Some(Offset::new(3)));
    end(&mut log, 3, 3, false);
    log.close_segment().unwrap();
    flush(&mut log);
    save(&mut log);
    let all = log.log_end();
    for (horizon, records) in [(Offset::ZERO, vec![1, 4, 5, 6, 7]), (all, vec![1])] {
        let ticket = log.compaction_ticket(all, horizon, true).unwrap();
        ticket.run(OffsetMap::new(10), || true).unwrap();
        let batches = read_all(&log);
        let left = batches.iter().flat_map(|batch| batch.records().unwrap());
        assert_eq!(
            left.map(|record| record.offset.get()).collect::<Vec<_>>(),
            records
        );
        assert!(
            batches
                .iter()
                .all(|batch| batch.header().is_control || !batch.header().is_transactional)
        );
    }
}

#[test]
fn an_open_transaction_holds_readers_back_after_its_records_are_deleted() {
    let root = TempDir::new().unwrap();
    let mut log = mixed(&root);
    delete_before(&mut log, 5);
    assert_eq!(log.last_stable(), Offset::new(5));
}

#[test]
fn a_replica_compacts_up_to_the_horizon_although_its_last_marker_is_not_committed() {
    let root = TempDir::new().unwrap();
    let mut log = mixed(&root);
    log.set_high_watermark(Offset::new(6));
    assert_eq!(log.compactable_end(Offset::new(2)), Some(Offset::new(2)));
}

#[test]
fn a_reader_notices_that_aborted_transactions_went_with_deleted_segments() {
    let root = TempDir::new().unwrap();
    let mut log = mixed(&root);
    end(&mut log, 3, 3, true);
    (4..7).for_each(|producer| write(&mut log, producer));
    let before = (aborted(&log, 0, 1), log.reader().rewrites());
    delete_before(&mut log, 10);
    flush(&mut log);
    assert_eq!((before.0, aborted(&log, 0, 1)), (vec![0], vec![]));
    assert_ne!(log.reader().rewrites(), before.1);
}

#[test]
fn the_end_of_the_records_excludes_markers_and_aborted_records() {
    let root = TempDir::new().unwrap();
    let records_end = |log: &Log| log.producers().records_end().get();
    let mut log = mixed(&root);
    assert_eq!(records_end(&log), 2);

    end(&mut log, 3, 3, true);
    assert_eq!(records_end(&log), 4);

    log.close().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    assert_eq!(records_end(&log), 4);

    log.truncate_to(Offset::new(7)).unwrap();
    assert_eq!(records_end(&log), 2);
}

#[test]
fn compaction_records_that_it_has_applied_a_marker_above_its_clean_end() {
    let root = TempDir::new().unwrap();
    let (mut log, _) = open(&root, AFTER_KILL);
    write(&mut log, 0);
    log.close_segment().unwrap();
    end(&mut log, 0, 0, false);

    let ticket = log.compaction_ticket(Offset::new(1), Offset::ZERO, true);
    ticket.unwrap().run(OffsetMap::new(10), || true).unwrap();

    assert_eq!(log.clean_end(), Offset::new(1));
    assert_eq!(log.compacted().compared_end, Offset::new(2));
}
