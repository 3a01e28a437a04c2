//! Group commit. Each log hands over its unsynced files as a [`FlushTicket`]. One thread syncs the tickets of all
//! partitions together and reports the results.
//!
//! If the disk is slow, additional threads help, because a disk can run several syncs at once and a log should not have
//! to wait for the ones before it.

use std::io;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_types::{Offset, TopicPartition};
use tracing::error;

use crate::fs::{Dir, DirFile};
use crate::metrics::FlushMetrics;
use crate::parallel::parallel_map;

/// Above this number of dirty files, one sync of the whole file system is cheaper than one per
/// file: a thousand `fdatasync` calls took 51 ms, one `syncfs` took 5 ms.
pub(crate) const SYNC_ALL_ABOVE: usize = 64;

/// If syncing one log takes this long, starting more threads is cheap in comparison.
const SLOW_SYNC: Duration = Duration::from_millis(1);

/// How many logs are synced at once on a slow disk.
const PARALLEL_SYNCS: usize = 8;

/// What must be synced for one log.
pub struct FlushTicket<D: Dir> {
    pub(crate) dir: Arc<D>,
    pub(crate) files: Vec<Arc<D::File>>,
    /// The partition's directory, if its entries have changed.
    pub(crate) folder: Option<String>,
    pub(crate) end: Offset,
    pub(crate) generation: u64,
    pub(crate) log: u64,
}

/// The result of a flush.
#[derive(Debug)]
pub struct FlushDone {
    /// Every record below this offset is on disk, unless there was an error.
    pub end: Offset,
    /// The log's truncation counter when the flush began. The log ignores `end` if it has been truncated since.
    pub generation: u64,
    /// Identifies the log that was flushed. See [`PartitionLog::instance`](crate::PartitionLog::instance).
    pub log: u64,
    /// The disk's error. The data of this flush must then be treated as lost (R13).
    pub error: Option<io::Error>,
}

impl<D: Dir> FlushTicket<D> {
    /// Syncs the files. Blocks on the disk.
    pub fn run(self) -> FlushDone {
        self.done(self.sync().err())
    }

    fn sync(&self) -> io::Result<()> {
        for file in &self.files {
            file.sync_data()?;
        }
        match &self.folder {
            Some(folder) => self.dir.sync_dir(folder),
            None => Ok(()),
        }
    }

    fn done(&self, error: Option<io::Error>) -> FlushDone {
        FlushDone {
            end: self.end,
            generation: self.generation,
            log: self.log,
            error,
        }
    }
}

/// The thread that syncs all logs of a data directory. Dropping it waits for all submitted flushes.
pub struct Flusher<D: Dir> {
    next: Group<D>,
    // Each log has at most one ticket in flight, so the number of logs bounds the channel.
    groups: Option<mpsc::Sender<Group<D>>>,
    thread: Option<JoinHandle<()>>,
}

/// Logs that are synced together.
type Group<D> = Vec<(TopicPartition, FlushTicket<D>)>;

impl<D: Dir> Flusher<D> {
    /// Starts the thread. It calls `completed` with the results of each group.
    ///
    /// # Errors
    /// An I/O error if the thread cannot be started.
    pub fn start(
        dir: Arc<D>,
        completed: impl Fn(Vec<(TopicPartition, FlushDone)>) + Send + 'static,
    ) -> io::Result<Self> {
        let (groups, queue) = mpsc::channel::<Group<D>>();
        let thread = std::thread::Builder::new()
            .name("quorate-flush".to_owned())
            .spawn(move || {
                let flushes = FlushMetrics::new();
                let mut is_slow = false;
                while let Ok(mut group) = queue.recv() {
                    group.extend(queue.try_iter().flatten());

                    let start_time = Instant::now();
                    let results = sync_group(&*dir, group, &mut is_slow);
                    let errors = results.iter().filter(|(_, flush)| flush.error.is_some());
                    flushes.record(results.len(), errors.count(), start_time.elapsed());
                    completed(results);
                }
            })?;
        Ok(Self {
            next: Vec::new(),
            groups: Some(groups),
            thread: Some(thread),
        })
    }

    /// Adds a flush to the next group.
    pub fn add(&mut self, id: TopicPartition, ticket: FlushTicket<D>) {
        self.next.push((id, ticket));
    }

    /// Submits the group of flushes that were added since the last call.
    pub fn submit(&mut self) {
        if !self.next.is_empty()
            && let Some(groups) = &self.groups
            && groups.send(std::mem::take(&mut self.next)).is_err()
        {
            error!("the flush thread has exited; restart the node");
        }
    }

    /// Completes all flushes, then stops the thread. Flushes that are submitted later are ignored.
    pub fn finish(&mut self) {
        self.submit();
        self.groups = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            error!("the flush thread panicked");
        }
    }
}

impl<D: Dir> Drop for Flusher<D> {
    fn drop(&mut self) {
        self.finish();
    }
}

/// Syncs a group of logs. `is_slow` says whether the previous group was slow, and is updated for the next one.
fn sync_group<D: Dir>(
    dir: &D,
    group: Group<D>,
    is_slow: &mut bool,
) -> Vec<(TopicPartition, FlushDone)> {
    let sync_count: usize = group
        .iter()
        .map(|(_, ticket)| ticket.files.len() + usize::from(ticket.folder.is_some()))
        .sum();
    if sync_count <= SYNC_ALL_ABOVE {
        return sync_each(group, is_slow);
    }

    match dir.sync_all() {
        Ok(true) => group
            .into_iter()
            .map(|(id, ticket)| {
                ticket.files.iter().for_each(|file| file.on_all_synced());
                (id, ticket.done(None))
            })
            .collect(),
        Ok(false) => sync_each(group, is_slow),
        // Any of the logs may have lost data, so all of them get the error (R13).
        Err(error) => group
            .iter()
            .map(|(id, ticket)| {
                let error = io::Error::new(error.kind(), error.to_string());
                (*id, ticket.done(Some(error)))
            })
            .collect(),
    }
}

/// Syncs the logs one after the other, or several at once if the previous group was slow. Updates `is_slow`.
fn sync_each<D: Dir>(group: Group<D>, is_slow: &mut bool) -> Vec<(TopicPartition, FlushDone)> {
    let threads = if *is_slow { PARALLEL_SYNCS } else { 1 };
    let results = parallel_map(group, threads, |(id, ticket)| {
        let start_time = Instant::now();
        ((id, ticket.run()), start_time.elapsed())
    });
    *is_slow = results.iter().any(|(_, duration)| *duration >= SLOW_SYNC);
    results.into_iter().map(|(flush, _)| flush).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;
    use crate::fs::OpenMode;
    use crate::fs::os::{OsDir, SlowDir};
    use crate::test_dir::TestDir;
    use quorate_types::{PartitionId, TopicId};

    const DELAY: Duration = Duration::from_millis(40);

    fn group<D: Dir>(dir: &Arc<D>, logs: u32) -> Group<D> {
        let ticket = |number: u32| {
            let file = dir.open(&number.to_string(), OpenMode::Append).unwrap();
            file.append(&[b"a"]).unwrap();
            let id = TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::new(number));
            let ticket = FlushTicket {
                dir: Arc::clone(dir),
                files: vec![Arc::new(file)],
                folder: (number == 1).then(|| "missing".to_owned()),
                end: Offset::new(u64::from(number)),
                log: 0,
                generation: 0,
            };
            (id, ticket)
        };
        (0..logs).map(ticket).collect()
    }

    #[test]
    fn after_a_failed_syncfs_each_file_is_synced_on_its_own() {
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(TestDir::new(root.path()));
        let mut slow = false;
        let many = SYNC_ALL_ABOVE as u32 + 1;
        let failed = |done: &[(TopicPartition, FlushDone)]| {
            done.iter()
                .filter(|(_, flush)| flush.error.is_some())
                .count()
        };
        let first = sync_group(&*dir, group(&dir, many), &mut slow);
        assert_eq!(failed(&first), first.len());
        let second = sync_group(&*dir, group(&dir, many), &mut slow);
        // Only the log whose directory is missing fails.
        assert_eq!(failed(&second), 1);
    }

    #[test]
    fn the_logs_of_a_slow_disk_do_not_wait_for_each_other() {
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(SlowDir::new(OsDir::new(root.path()), DELAY));
        let mut slow = false;
        assert_eq!(sync_group(&*dir, group(&dir, 2), &mut slow).len(), 2);
        assert!(slow);
        let begun = Instant::now();
        let mut done = sync_group(&*dir, group(&dir, 8), &mut slow);
        assert!(begun.elapsed() < DELAY * 7, "{:?}", begun.elapsed());
        done.sort_by_key(|(id, _)| *id);
        let ends: Vec<_> = done.iter().map(|(_, flush)| flush.end.get()).collect();
        assert_eq!(ends, (0..8).collect::<Vec<_>>());
        // An error affects only its own log (R13).
        let failed = done.iter().filter(|(_, flush)| flush.error.is_some());
        assert_eq!(
            failed.map(|(_, flush)| flush.end.get()).collect::<Vec<_>>(),
            [1]
        );
    }
}
