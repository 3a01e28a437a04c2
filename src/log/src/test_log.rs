//! A small log in a temporary directory, for the tests of this crate.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_record::{Batch, BatchBuilder, Compression, ProducerTag};
use quorate_types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};
use tempfile::TempDir;

use crate::segment::file::SegmentFile;
use crate::{Dir, LogOptions, LogStart, OsDir, PartitionLog, RecoveryContext, RecoveryReport};

pub(crate) const PATH: &str = "logs/t-0";
pub(crate) const AFTER_KILL: RecoveryContext = RecoveryContext {
    same_boot: true,
    was_clean: false,
};
pub(crate) const AFTER_POWER_LOSS: RecoveryContext = RecoveryContext {
    same_boot: false,
    was_clean: false,
};

pub(crate) fn options() -> LogOptions {
    LogOptions {
        segment_bytes: 600,
        index_interval_bytes: 100,
        tail_cache_bytes: 300,
        save_bytes: 250,
        ..LogOptions::default()
    }
}

pub(crate) fn open(root: &TempDir, cx: RecoveryContext) -> (PartitionLog<OsDir>, RecoveryReport) {
    let dir = Arc::new(OsDir::new(root.path()));
    PartitionLog::open(dir, PATH, options(), cx).unwrap()
}

pub(crate) fn batch(base: u64, epoch: u32, records: u32, mark: u64) -> Batch {
    let tag = ProducerTag {
        id: ProducerId::new(1),
        epoch: ProducerEpoch::ZERO,
        base_sequence: Sequence::new(base as u32),
    };
    let mut builder = BatchBuilder::new(Compression::None).producer(tag);
    for i in 0..records {
        let value = format!("{mark}/{i}");
        let time = Timestamp::from_millis((base + u64::from(i)) as i64 * 10);
        builder.push(time, Some(b"k"), Some(value.as_bytes()), &[]);
    }
    builder
        .build()
        .stamped(Offset::new(base), LeaderEpoch::new(epoch))
}

pub(crate) fn append(log: &mut PartitionLog<OsDir>, epoch: u32, records: u32, mark: u64) -> Batch {
    let batch = batch(log.log_end().get(), epoch, records, mark);
    log.append(&batch, Timestamp::from_millis(0)).unwrap();
    save(log);
    batch
}

pub(crate) fn save(log: &mut PartitionLog<OsDir>) {
    for save in log.take_file_work(Duration::ZERO) {
        save.run().unwrap();
    }
}

pub(crate) fn flush(log: &mut PartitionLog<OsDir>) {
    if let Some(ticket) = log.start_flush() {
        log.complete_flush(ticket.run()).unwrap();
    }
}

/// Deletes the records before `start`, and the segments that become superfluous.
pub(crate) fn delete_before(log: &mut PartitionLog<OsDir>, start: u64) {
    let offset = Offset::new(start);
    let batch = log.base_of_batch_at(offset).unwrap();
    log.delete_before(LogStart { offset, batch }).unwrap();
    flush(log);
    save(log);
}

/// All batches of the log, read in small portions.
pub(crate) fn read_all(log: &PartitionLog<OsDir>) -> Vec<Batch> {
    let reader = log.reader();
    let mut at = log.log_start();
    let mut batches = Vec::new();
    while at < log.log_end() {
        let read = reader.read(at, log.log_end(), 250).unwrap();
        assert!(read.to > at, "a read from {at} makes progress");
        at = read.to;
        batches.extend(Batch::split(read.bytes).unwrap());
    }
    batches
}

pub(crate) fn log_file(root: &TempDir, name: &str) -> PathBuf {
    root.path().join(PATH).join(name)
}

pub(crate) fn segment(root: &TempDir, base: u64) -> PathBuf {
    log_file(root, &format!("{base:020}.log"))
}

/// The base offsets of the segments on disk.
pub(crate) fn segment_bases(root: &TempDir) -> Vec<u64> {
    let names = OsDir::new(root.path()).list(PATH).unwrap();
    SegmentFile::Log.offsets(&names).map(Offset::get).collect()
}

/// The snapshots of producers on disk.
pub(crate) fn snapshots(root: &TempDir) -> Vec<PathBuf> {
    let names = OsDir::new(root.path()).list(PATH).unwrap();
    let offsets = SegmentFile::Snapshot.offsets(&names);
    let paths = offsets.map(|offset| SegmentFile::Snapshot.path(PATH, offset));
    paths.map(|path| root.path().join(path)).collect()
}

/// Removes all snapshots, as if a crash had kept them from being saved.
pub(crate) fn lose_snapshots(root: &TempDir) {
    for path in snapshots(root) {
        fs::remove_file(path).unwrap();
    }
}

/// A log of several segments, all flushed and committed.
pub(crate) fn filled(root: &TempDir, batches: u64) -> PartitionLog<OsDir> {
    let (mut log, _) = open(root, AFTER_KILL);
    for mark in 0..batches {
        append(&mut log, 1, 3, mark);
    }
    flush(&mut log);
    log.set_high_watermark(log.log_end());
    log
}

/// Flips bits of one byte in the first segment.
pub(crate) fn flip(root: &TempDir, at: usize, bits: u8) {
    let path = segment(root, 0);
    let byte = fs::read(&path).unwrap()[at] ^ bits;
    // Replacing the whole content would make ext4 write the file to the disk.
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[byte], at as u64).unwrap();
}

/// Another directory with the same log.
pub(crate) fn copy_log(root: &TempDir) -> TempDir {
    let copy = TempDir::new().unwrap();
    let to = copy.path().join(PATH);
    fs::create_dir_all(&to).unwrap();
    for result in fs::read_dir(root.path().join(PATH)).unwrap() {
        let entry = result.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
    copy
}
