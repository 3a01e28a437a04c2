//! Tests of the journal with real files. The simulator tests its rules under crashes, failed syncs and damage.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use quorate_types::{BrokerEpoch, NodeId, Offset, PartitionId, Timestamp, TopicId, TopicPartition};
use tempfile::TempDir;

use crate::journal::key::JournalKey;
use crate::segment::file::SegmentFile;
use crate::test_log::{AFTER_POWER_LOSS, batch};
use crate::{
    CheckTotals, DataDirectory, Delays, Dir, DirFile, Disk, Findings, FlushTicket, Flusher,
    JournalContents, LogOptions, Offline, OpenMode, OsDir, OsFile, PartitionLog, RecoveryReport,
    Severity, verify_partition,
};

const TOPIC: TopicId = TopicId::from_bytes([3; 16]);
const BLOCK: usize = 4 << 10;

fn folder(partition: u32) -> String {
    format!("logs/t-{partition}.{TOPIC}")
}

fn segment(partition: u32) -> String {
    SegmentFile::Log.path(&folder(partition), Offset::ZERO)
}

/// A data directory with three open logs.
struct TestNode {
    root: PathBuf,
    directory: DataDirectory,
    logs: Vec<PartitionLog<Disk>>,
    reports: Vec<RecoveryReport>,
}

impl TestNode {
    fn start(root: &TempDir) -> Self {
        let directory = DataDirectory::open(root.path(), NodeId::new(1), Delays::NONE).unwrap();
        let open = |partition| {
            let options = LogOptions::default();
            PartitionLog::open(
                directory.dir(),
                &folder(partition),
                options,
                AFTER_POWER_LOSS,
            )
        };
        let (logs, reports) = (0..3).map(|partition| open(partition).unwrap()).unzip();
        directory.state().mark_logs_opened(&[]).unwrap();
        Self {
            root: root.path().to_owned(),
            directory,
            logs,
            reports,
        }
    }

    /// Appends a batch with this many records to each log.
    fn append(&mut self, records: u32) {
        for log in &mut self.logs {
            let batch = batch(log.log_end().get(), 0, records, 0);
            log.append(&batch, Timestamp::default()).unwrap();
        }
    }

    fn flush(&mut self) {
        let flushes = self.logs.iter_mut().filter_map(|log| {
            let ticket = log.start_flush()?;
            Some((log, ticket))
        });
        let (logs, tickets): (Vec<_>, Vec<_>) = flushes.unzip();
        let results = FlushTicket::run_group(&self.directory.dir(), tickets);
        for (log, result) in logs.into_iter().zip(results) {
            log.complete_flush(result).unwrap();
        }
    }

    fn write(&mut self, batches: usize) {
        for _ in 0..batches {
            self.append(1);
            self.flush();
        }
    }

    fn checkpoint_journal(&self) {
        let dir = self.directory.dir();
        let checkpoint = dir.begin_checkpoint();
        let sync = |requests: Vec<crate::SyncRequest<Disk>>| {
            requests.iter().map(|request| request.run(&dir)).collect()
        };
        dir.sync_checkpoint(checkpoint, sync).unwrap();
        dir.seal_checkpoint().unwrap();
    }

    fn journal_len(&self) -> usize {
        fs::metadata(self.root.join("journal")).unwrap().len() as usize
    }

    fn journaled_paths(&self) -> Vec<String> {
        let contents = JournalContents::read(&OsDir::new(&self.root)).unwrap();
        assert_eq!(contents.loss, None);
        contents.files.into_keys().collect()
    }

    /// Ends the process, and loses all content of the segments, none of which may have been synced directly.
    fn lose_power(self) {
        for partition in 0..3 {
            fs::write(self.root.join(segment(partition)), b"").unwrap();
        }
    }

    fn log_ends(&self) -> Vec<u64> {
        self.logs.iter().map(|log| log.log_end().get()).collect()
    }

    fn damaged_logs(&self) -> usize {
        let reports = self.reports.iter();
        reports.filter(|report| report.damaged.is_some()).count()
    }
}

fn flip(root: &TempDir, name: &str, position: usize) {
    let path = root.path().join(name);
    let mut bytes = fs::read(&path).unwrap();
    bytes[position] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// The severities of the findings, and the number of records.
fn verify(path: &Path) -> (Vec<Severity>, u64) {
    let offline = Offline::open(path).unwrap();
    let mut findings = Findings::new(path);
    let mut totals = CheckTotals::default();
    offline.verify_journal(&mut findings);
    for partition in offline.partitions().unwrap() {
        verify_partition(
            offline.dir(),
            &partition.path,
            None,
            &mut findings,
            &mut totals,
        )
        .unwrap();
    }
    let findings = findings.into_list().into_iter();
    (
        findings.map(|finding| finding.severity).collect(),
        totals.records,
    )
}

#[test]
fn one_frame_makes_a_group_of_logs_durable() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    node.write(5);
    assert_eq!(node.journal_len(), 5 * BLOCK);
    node.lose_power();

    let node = TestNode::start(&root);
    assert_eq!(node.log_ends(), [5, 5, 5]);
    assert_eq!(node.damaged_logs(), 0);
    assert_eq!(node.journal_len(), 0);
}

#[test]
fn large_batches_are_written_only_once() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    node.append(20_000);
    node.flush();
    assert_eq!(node.journal_len(), 0);

    node.write(1);
    assert_eq!(node.journal_len(), BLOCK);
}

#[test]
fn truncated_records_do_not_come_back() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    node.write(5);
    node.logs[1].truncate_to(Offset::new(2)).unwrap();
    assert_eq!(node.journaled_paths(), [segment(0), segment(2)]);
    drop(node);

    assert_eq!(TestNode::start(&root).log_ends(), [5, 2, 5]);
}

#[test]
fn deleting_many_logs_takes_two_frames() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    node.write(1);
    let ids = [0, 2].map(|number| TopicPartition::new(TOPIC, PartitionId::new(number)));
    node.directory.state().mark_deleted(&ids.into()).unwrap();

    assert_eq!(node.journal_len(), 3 * BLOCK);
    assert_eq!(node.journaled_paths(), [segment(1)]);
}

#[test]
fn a_damaged_journal_marks_every_log_as_damaged() {
    let damages: [fn(&TempDir); 4] = [
        |root| flip(root, "journal", BLOCK + 50),
        |root| flip(root, "journal-key", 9),
        |root| fs::remove_file(root.path().join("journal")).unwrap(),
        |root| fs::remove_file(root.path().join("journal-key")).unwrap(),
    ];
    for damage in damages {
        let root = tempfile::tempdir().unwrap();
        TestNode::start(&root).write(3);
        damage(&root);

        assert_eq!(verify(root.path()).0, [Severity::Corruption]);
        assert_eq!(TestNode::start(&root).damaged_logs(), 3);
    }
}

/// A file in which reading these blocks fails.
struct BadSectors(OsFile, &'static [usize]);

impl DirFile for BadSectors {
    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let blocks = at as usize / BLOCK..(at as usize + buf.len()).div_ceil(BLOCK);
        if self.1.iter().any(|block| blocks.contains(block)) {
            return Err(nix::errno::Errno::EIO.into());
        }
        self.0.read_at(buf, at)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn append(&self, parts: &[&[u8]]) -> io::Result<()> {
        self.0.append(parts)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.0.write_at(bytes, at)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.truncate(len)
    }
}

#[test]
fn unreadable_blocks_are_reported_and_never_bring_back_released_entries() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    node.write(4);
    // Blocks 4 and 5 release this log.
    node.logs[1].truncate_to(Offset::new(2)).unwrap();

    let dir = OsDir::new(root.path());
    let key = JournalKey::read(&dir).unwrap().unwrap();
    let replayed_paths = |blocks| -> Vec<String> {
        let file = BadSectors(dir.open("journal", OpenMode::Read).unwrap(), blocks);
        let contents = JournalContents::from_file(&file, key).unwrap();
        assert!(contents.loss.is_some(), "{blocks:?}");
        contents.files.into_keys().collect()
    };
    assert_eq!(replayed_paths(&[5]), [segment(0), segment(2)]);
    assert_eq!(replayed_paths(&[1, 2]), [segment(0), segment(2)]);
    assert!(replayed_paths(&[4, 5]).is_empty());
}

#[test]
fn after_a_clean_shutdown_the_journal_is_not_needed() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    node.write(3);
    let epoch = BrokerEpoch::new(1);
    node.directory.mark_clean_shutdown(epoch).unwrap();
    assert_eq!(node.journal_len(), 0);
    drop(node);

    fs::remove_file(root.path().join("journal")).unwrap();
    let node = TestNode::start(&root);
    assert_eq!(node.log_ends(), [3, 3, 3]);
    assert_eq!(node.damaged_logs(), 0);
}

#[test]
fn verify_sees_the_logs_as_the_next_start_will() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    node.write(4);
    node.logs[0].checkpoint().unwrap();
    node.flush();
    node.lose_power();

    assert_eq!(verify(root.path()), (vec![Severity::Note; 3], 12));
    assert_eq!(
        verify(&root.path().join(folder(0))),
        (vec![Severity::Note], 4)
    );
    assert_eq!(fs::read(root.path().join(segment(0))).unwrap(), b"");
}

#[test]
fn a_large_checkpoint_file_is_replaced_without_a_release() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    node.logs.truncate(1);
    let path = format!("{}/checkpoint", folder(0));
    let file = node.directory.dir().open(&path, OpenMode::Append).unwrap();
    file.append(&[&[0; 64 << 10]]).unwrap();
    drop(file);
    let write_checkpoint = |node: &mut TestNode| {
        node.write(1);
        node.logs[0].checkpoint().unwrap();
        node.flush();
        fs::metadata(root.path().join(&path)).unwrap().len()
    };

    write_checkpoint(&mut node);
    assert!(node.journaled_paths().contains(&path));
    assert!(write_checkpoint(&mut node) > 64 << 10);

    node.checkpoint_journal();
    let journal_len = node.journal_len();
    assert_eq!(write_checkpoint(&mut node), 32);
    // The only new frame is that of the batch.
    assert_eq!(node.journal_len(), journal_len + BLOCK);
}

#[test]
fn the_flusher_stops_with_its_last_handle_and_completes_the_flushes_of_all() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    let (sender, completed) = mpsc::channel();
    let send = move |flushes, _| sender.send(flushes).unwrap();
    let flusher = Flusher::start(Arc::clone(&node.directory.dir()), send).unwrap();

    node.append(1);
    let handles = vec![flusher; node.logs.len()];
    for ((number, log), mut handle) in (0..).zip(&mut node.logs).zip(handles) {
        let id = TopicPartition::new(TOPIC, PartitionId::new(number));
        handle.add(id, log.start_flush().unwrap());
    }
    assert_eq!(completed.try_iter().flatten().count(), node.logs.len());
    assert!(matches!(
        completed.try_recv(),
        Err(mpsc::TryRecvError::Disconnected)
    ));
}

#[test]
fn the_flusher_completes_small_and_large_flushes_and_runs_a_checkpoint() {
    let root = tempfile::tempdir().unwrap();
    let mut node = TestNode::start(&root);
    let (sender, completed) = mpsc::channel();
    let send = move |flushes, _| sender.send(flushes).unwrap();
    let mut flusher = Flusher::start(Arc::clone(&node.directory.dir()), send).unwrap();

    node.append(1);
    let large = batch(1, 0, 20_000, 0);
    node.logs[2].append(&large, Timestamp::default()).unwrap();
    for (number, log) in (0..).zip(&mut node.logs) {
        let id = TopicPartition::new(TOPIC, PartitionId::new(number));
        flusher.add(id, log.start_flush().unwrap());
    }
    flusher.submit();
    for (id, flush) in completed.iter().flatten().take(3) {
        let log = &mut node.logs[id.partition.get() as usize];
        log.complete_flush(flush).unwrap();
        assert_eq!(log.flushed_end(), log.log_end());
    }

    // The checkpoint follows within 5 s, and ends with two empty frames.
    let start = Instant::now();
    while node.journal_len() < 3 * BLOCK {
        assert!(start.elapsed() < Duration::from_secs(60), "no checkpoint");
        std::thread::sleep(Duration::from_millis(50));
    }
    drop(flusher);
    assert!(node.journaled_paths().is_empty());
}
