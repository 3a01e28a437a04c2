//! Removes the directories of deleted partitions after a grace period. This runs on its own thread, because removing a
//! large log is slow.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tracing::warn;

use crate::directory::state::{LOGS, deleted_at};
use crate::fs::Dir;

/// How long to wait before trying again to remove a directory.
const RETRY: Duration = Duration::from_secs(30);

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

        for (name, deadline) in deadlines
            .iter_mut()
            .filter(|(_, deadline)| **deadline <= now)
        {
            let path = format!("{LOGS}/{name}");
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

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;
    use crate::fs::os::OsDir;

    const ID: &str = "0123456789abcdef0123456789abcdef";
    const GRACE: Duration = Duration::from_secs(3_600);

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
