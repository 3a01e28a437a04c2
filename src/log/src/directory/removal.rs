//! Removes the directories of deleted partitions after a grace period. This runs on its own thread, because removing a
//! large log is slow.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tracing::warn;

use crate::directory::state::{LOGS, deleted_at};
use crate::fs::{Dir, DirFile, OpenMode};
use crate::segment::file::SegmentFile;

/// How long to wait before trying again to remove a directory.
const RETRY: Duration = Duration::from_secs(30);

/// The space of deleted partitions is freed in steps of about this many bytes (S39).
const STEP_BYTES: u64 = 4 << 20;

/// After each step, the thread pauses for this multiple of the time that the step took.
const PAUSE_FACTOR: u32 = 2;

/// A handle to the thread, which ends when the handle is dropped.
pub(crate) struct RemovalThread {
    wakeups: mpsc::Sender<()>,
}

impl RemovalThread {
    /// Starts the thread. It keeps deleted partitions for `grace`.
    pub(crate) fn start<D: Dir>(dir: Arc<D>, grace: Duration) -> io::Result<Self> {
        let (wakeups, wakeup_receiver) = mpsc::channel();
        std::thread::Builder::new()
            .name("quorate-remove".to_owned())
            .spawn(move || {
                let mut schedule = RemovalSchedule::default();
                loop {
                    let next = schedule.remove_due(&*dir, grace);
                    let wakeup = match next {
                        Some(at) => wakeup_receiver
                            .recv_timeout(at.saturating_duration_since(Instant::now())),
                        None => wakeup_receiver.recv().map_err(Into::into),
                    };
                    if wakeup == Err(mpsc::RecvTimeoutError::Disconnected) {
                        return;
                    }

                    // One pass handles all deletions so far, so discard the other wakeups.
                    wakeup_receiver.try_iter().for_each(drop);
                }
            })?;
        Ok(Self { wakeups })
    }

    /// Wakes the thread after partitions were deleted.
    pub(crate) fn wake(&self) {
        // The thread only exits early if it panics. The directories are then removed after the next restart.
        let _result = self.wakeups.send(());
    }
}

/// When to remove each directory. The wall clock is read only once per directory, because it may
/// jump.
#[derive(Default)]
struct RemovalSchedule(BTreeMap<String, Instant>);

impl RemovalSchedule {
    /// Removes the directories that are due. Returns when the next one is due.
    fn remove_due<D: Dir>(&mut self, dir: &D, grace: Duration) -> Option<Instant> {
        let entries = match dir.list(LOGS) {
            Ok(entries) => entries,
            Err(error) => {
                warn!(%error, "cannot list the deleted partitions");
                return Some(Instant::now() + RETRY);
            }
        };

        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH);
        let wall_time = since_1970.unwrap_or_default();
        let now = Instant::now();

        let mut deadlines = BTreeMap::new();
        for name in entries.into_iter().map(|entry| entry.name) {
            let Some(deleted_millis) = deleted_at(&name) else {
                continue;
            };
            let age = wall_time.saturating_sub(Duration::from_millis(deleted_millis));
            let deadline = self.0.get(&name).copied();
            let deadline = deadline.unwrap_or_else(|| now + grace.saturating_sub(age));
            deadlines.insert(name, deadline);
        }

        let mut steps = RemovalSteps::new();
        for (name, deadline) in deadlines
            .iter_mut()
            .filter(|(_, deadline)| **deadline <= now)
        {
            let path = format!("{LOGS}/{name}");
            // A segment that cannot be removed gradually goes with the directory, which also reports a lasting error.
            let _unfinished = steps.remove_segments(dir, &path);
            if let Err(error) = dir.remove_dir_all(&path) {
                warn!(path, %error, "cannot remove a deleted partition; retrying later");
                *deadline = now + RETRY;
            }
        }

        deadlines.retain(|_, deadline| *deadline > now);
        self.0 = deadlines;
        self.0.values().min().copied()
    }
}

/// Frees space in small steps, because freeing much at once can delay the syncs of all other logs (S39).
struct RemovalSteps {
    began_at: Instant,
    /// What the current step has freed, in bytes.
    freed: u64,
}

impl RemovalSteps {
    fn new() -> Self {
        Self {
            began_at: Instant::now(),
            freed: 0,
        }
    }

    fn pause(&mut self) {
        std::thread::sleep(self.began_at.elapsed() * PAUSE_FACTOR);
        *self = Self::new();
    }

    fn remove_segments<D: Dir>(&mut self, dir: &D, folder: &str) -> io::Result<()> {
        for base in SegmentFile::Log.offsets(&dir.list(folder)?) {
            let path = SegmentFile::Log.path(folder, base);
            let file = dir.open(&path, OpenMode::Overwrite)?;
            dir.remove_file(&path)?;
            while file.shrink_removed(STEP_BYTES) {
                self.pause();
            }

            self.freed += file.len()?;
            drop(file);
            if self.freed >= STEP_BYTES {
                dir.sync_dir(folder)?;
                self.pause();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::fs::{self, File};
    use std::path::{Path, PathBuf};

    use quorate_types::Offset;

    use super::*;
    use crate::fs::os::OsDir;
    use crate::test_dir::TestDir;

    const ID: &str = "0123456789abcdef0123456789abcdef";
    const GRACE: Duration = Duration::from_secs(3_600);

    /// Creates a deleted partition with one segment of `bytes`, and returns the segment's path.
    fn deleted_segment(root: &Path, partition: u32, bytes: u64) -> PathBuf {
        let folder = root.join(format!("logs/{partition}.{ID}.deleted-1-{ID}"));
        fs::create_dir_all(&folder).unwrap();
        let path = folder.join(SegmentFile::Log.name(Offset::ZERO));
        File::create(&path).unwrap().set_len(bytes).unwrap();
        path
    }

    #[test]
    fn a_large_segment_shrinks_before_it_is_freed_unless_it_has_another_name() {
        let root = tempfile::tempdir().unwrap();
        let bytes = 3 * STEP_BYTES + 1;
        let paths = [0, 1].map(|partition| deleted_segment(root.path(), partition, bytes));
        fs::hard_link(&paths[1], root.path().join("backup")).unwrap();
        let files = paths.map(|path| File::open(path).unwrap());

        let dir = OsDir::new(root.path());
        assert_eq!(RemovalSchedule::default().remove_due(&dir, GRACE), None);

        assert_eq!(files.map(|file| file.metadata().unwrap().len()), [1, bytes]);
        assert!(dir.list(LOGS).unwrap().is_empty());
    }

    #[test]
    fn small_segments_share_a_step() {
        let root = tempfile::tempdir().unwrap();
        for partition in 0..12 {
            deleted_segment(root.path(), partition, STEP_BYTES / 4);
        }

        let dir = TestDir::new(root.path());
        assert_eq!(RemovalSchedule::default().remove_due(&dir, GRACE), None);

        assert_eq!(dir.dir_syncs(), 3);
    }

    #[test]
    fn the_grace_is_counted_from_the_deletion() {
        let root = tempfile::tempdir().unwrap();
        let dir = OsDir::new(root.path());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let deleted = |before: u64, partition: u32| {
            let at = now.as_millis() as u64 - before * 1_000;
            let name = format!("{partition}.{ID}.deleted-{at}-{ID}");
            dir.create_dir(&format!("logs/{name}/a")).unwrap();
            name
        };
        deleted(3_601, 1);
        let young = deleted(1_800, 2);
        // A topic's name may look like a deleted partition.
        let topic = format!("{ID}.deleted-1-{ID}-0.{ID}");
        dir.create_dir(&format!("logs/{topic}")).unwrap();
        let next = RemovalSchedule::default().remove_due(&dir, GRACE).unwrap();
        let wait = next.saturating_duration_since(Instant::now()).as_secs();
        assert!((1_790..=1_800).contains(&wait), "{wait}");
        let mut left: Vec<_> = dir.list("logs").unwrap();
        left.retain(|entry| entry.name != topic);
        assert_eq!(left.len(), 1);
        assert_eq!(left[0].name, young);
    }

    #[test]
    fn a_deletion_in_the_future_is_kept_for_one_grace_period() {
        let root = tempfile::tempdir().unwrap();
        let dir = OsDir::new(root.path());
        let name = format!("logs/1.{ID}.deleted-99999999999999-{ID}");
        dir.create_dir(&name).unwrap();
        let mut schedule = RemovalSchedule::default();
        let grace = Duration::from_millis(5);
        while let Some(next) = schedule.remove_due(&dir, grace) {
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        assert!(dir.list("logs").unwrap().is_empty());
    }
}
