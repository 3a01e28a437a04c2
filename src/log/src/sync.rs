//! Syncs the files of many logs in the fastest way (S72): each file by itself, or the whole file system at once.

#[cfg(test)]
mod tests;

use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::fs::{Dir, DirFile};
use crate::parallel::WorkerPool;

/// Above this number of files, work that rarely happens syncs the whole file system instead: a thousand `fdatasync`
/// calls took 51 ms, and one `syncfs` took 5 ms.
pub(crate) const SYNC_ALL_ABOVE: usize = 64;

/// The smallest group of files for which a [`Syncer`] tries `syncfs`.
const MIN_SYNCFS_FILES: u32 = 4;

/// The time that one sync is assumed to take until it has been measured.
const INITIAL_SYNC_TIME: Duration = Duration::from_micros(200);

/// The bounds of [`Syncer::time_saved`]: where it starts, and how far it can grow.
const INITIAL_TIME_SAVED: Duration = Duration::from_millis(10);
const MAX_TIME_SAVED: Duration = Duration::from_millis(100);

/// A `syncfs` that was too slow is not tried again for this multiple of its duration.
const BACKOFF_FACTOR: u32 = 100;

/// How long to wait before trying `syncfs` again if the file system has declined it.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// If syncing one log takes this long, waking more threads is cheap in comparison.
const SLOW_SYNC: Duration = Duration::from_millis(1);

/// How many logs are synced at once on a slow disk.
pub(crate) const PARALLEL_SYNCS: usize = 8;

/// Files of one directory that must become durable.
pub struct SyncRequest<D: Dir> {
    /// The files whose content must become durable.
    pub files: Vec<Arc<D::File>>,
    /// Their directory, if its entries have changed.
    pub folder: Option<String>,
}

impl<D: Dir> SyncRequest<D> {
    /// Syncs the files one after the other, and then the directory.
    ///
    /// # Errors
    /// The first failed sync.
    pub fn run(&self, dir: &D) -> io::Result<()> {
        for file in &self.files {
            file.sync_data()?;
        }
        match &self.folder {
            Some(folder) => dir.sync_dir(folder),
            None => Ok(()),
        }
    }

    fn sync_count(&self) -> u32 {
        self.files.len() as u32 + u32::from(self.folder.is_some())
    }
}

/// Whether the next large group may use `syncfs`.
enum Syncfs {
    NotBefore(Instant),
    /// The last call took too long and is still running. The channel delivers the time at which it ended.
    Running {
        since: Instant,
        result: mpsc::Receiver<(bool, Instant)>,
    },
}

/// Syncs groups of requests, and learns which way is faster on this disk.
pub(crate) struct Syncer<D: Dir> {
    dir: Arc<D>,
    helpers: WorkerPool,
    syncfs_thread: WorkerPool,
    syncfs: Syncfs,
    /// The recent duration of a group that was synced file by file, divided by its number of syncs.
    time_per_sync: Duration,
    /// How much time `syncfs` has recently saved. A call may be slower than the alternative by this much, so that an
    /// occasional outlier does not disable it.
    time_saved: Duration,
    /// Whether the last group that was synced file by file had a slow sync.
    is_slow: bool,
}

impl<D: Dir> Syncer<D> {
    pub(crate) fn new(dir: Arc<D>) -> Self {
        Self {
            dir,
            helpers: WorkerPool::new(),
            syncfs_thread: WorkerPool::new(),
            syncfs: Syncfs::NotBefore(Instant::now()),
            time_per_sync: INITIAL_SYNC_TIME,
            time_saved: INITIAL_TIME_SAVED,
            is_slow: false,
        }
    }

    /// Syncs a group, and returns the results in the order of the requests.
    pub(crate) fn sync(&mut self, requests: Vec<SyncRequest<D>>) -> Vec<io::Result<()>> {
        let sync_count = requests.iter().map(SyncRequest::sync_count).sum();
        if sync_count >= MIN_SYNCFS_FILES
            && self.may_use_syncfs()
            && self.try_syncfs(&requests, self.time_per_sync * sync_count)
        {
            return requests.iter().map(|_| Ok(())).collect();
        }

        let start = Instant::now();
        let results = self.sync_each(requests);
        if let Some(time) = start.elapsed().checked_div(sync_count) {
            self.time_per_sync = (self.time_per_sync * 3 + time) / 4;
        }
        results
    }

    fn may_use_syncfs(&mut self) -> bool {
        if let Syncfs::Running { since, result } = &self.syncfs
            && let Ok((_, end)) = result.try_recv()
        {
            // Its result does not matter, because the files were synced separately.
            self.syncfs = Syncfs::NotBefore(end + (end - *since) * BACKOFF_FACTOR);
        }
        matches!(self.syncfs, Syncfs::NotBefore(time) if time <= Instant::now())
    }

    /// Syncs the whole file system. Returns `false` if that is not possible, or if it takes longer than syncing each
    /// file is `expected` to. It also writes the data of other programs, so it can take any time, and therefore runs
    /// on another thread.
    fn try_syncfs(&mut self, requests: &[SyncRequest<D>], expected: Duration) -> bool {
        if self.syncfs_thread.reserve(1) == 0 {
            return false;
        }

        let since = Instant::now();
        let dir = Arc::clone(&self.dir);
        let files = requests.iter().flat_map(|request| &request.files);
        let files: Vec<_> = files.cloned().collect();
        let (sender, result) = mpsc::channel();
        self.syncfs_thread.spawn(move || {
            let files: Vec<_> = files.iter().map(|file| &**file).collect();
            let _gone = sender.send((dir.sync_all(&files), Instant::now()));
        });

        let allowance = expected + self.time_saved;
        match result.recv_timeout(allowance) {
            Ok((true, end)) => {
                self.time_saved = allowance.saturating_sub(end - since).min(MAX_TIME_SAVED);
                true
            }
            Ok((false, end)) => {
                self.syncfs = Syncfs::NotBefore(end + RETRY_DELAY);
                false
            }
            Err(_) => {
                self.syncfs = Syncfs::Running { since, result };
                self.time_saved = INITIAL_TIME_SAVED;
                false
            }
        }
    }

    /// Runs the requests one after the other, or several at once if the previous group was slow. A disk can run
    /// several syncs at once, and a log should not have to wait for the ones before it.
    fn sync_each(&mut self, requests: Vec<SyncRequest<D>>) -> Vec<io::Result<()>> {
        let count = requests.len();
        let helpers = if self.is_slow {
            count.min(PARALLEL_SYNCS).saturating_sub(1)
        } else {
            0
        };

        let dir = Arc::clone(&self.dir);
        let queue = Arc::new(Mutex::new(requests.into_iter().enumerate()));
        let (sender, results) = mpsc::channel();
        let run = move || {
            loop {
                let next = queue.lock().next();
                let Some((index, request)) = next else { return };
                let start = Instant::now();
                let result = request.run(&dir);
                let _gone = sender.send((index, result, start.elapsed()));
            }
        };
        for _ in 0..self.helpers.reserve(helpers) {
            self.helpers.spawn(run.clone());
        }
        run();
        drop(run);

        let mut results: Vec<_> = results.iter().take(count).collect();
        assert_eq!(results.len(), count, "a thread panicked during a sync");
        self.is_slow = results.iter().any(|(_, _, time)| *time >= SLOW_SYNC);
        results.sort_unstable_by_key(|(index, _, _)| *index);
        results.into_iter().map(|(_, result, _)| result).collect()
    }
}
