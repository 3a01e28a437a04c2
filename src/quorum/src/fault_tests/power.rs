//! Simulates kills and power losses. It copies what they would leave of a voter's directory, while
//! the voter still runs.
//!
//! In tests, the writer thread of the Raft log and [`Snapshots`](crate::store::snapshots::Snapshots) call
//! this at their syncs. After the copy is taken they get an error, so that the voter acknowledges
//! nothing that the copy lacks.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use parking_lot::{Mutex, MutexGuard};

use crate::store::promise_file::PROMISE_FILE;

/// How a voter ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// Killed as the next sync begins. sled's buffers are lost.
    KilledBeforeSync,
    /// Killed after the next sync, before any answer is sent.
    KilledAfterSync,
    /// Everything written after the next sync is lost.
    PowerLoss,
    /// The disk reports [`SKIPPED_SYNCS`] syncs as done without doing them, then the power fails.
    LyingDisk,
}

const SKIPPED_SYNCS: u32 = 20;

#[derive(Debug, Default)]
enum State {
    #[default]
    On,
    /// Ends so at one of the next syncs, and leaves its files in this directory.
    Ending(End, PathBuf),
    /// The Raft log is copied as of the last sync. Everything written since is lost.
    Synced(PathBuf),
    /// The same, but this many further syncs succeed without effect.
    Lying(PathBuf, u32),
    Off,
}

/// The simulated power supply of a voter in one of its lives.
#[derive(Debug, Default)]
pub(crate) struct Power {
    /// The voter's metadata directory.
    path: PathBuf,
    state: Mutex<State>,
    /// Held by the writer thread while it writes.
    working: Mutex<()>,
}

static ALL: LazyLock<Mutex<HashMap<PathBuf, Arc<Power>>>> = LazyLock::new(Mutex::default);

fn off() -> io::Error {
    io::Error::other("the test has cut the power")
}

/// The power supply of the voter with the store at `path`, if a test simulates one.
pub(crate) fn find(path: &Path) -> Option<Arc<Power>> {
    let all = ALL.lock();
    path.ancestors().find_map(|above| all.get(above).cloned())
}

/// Copies the files in a directory. Starts again if one is removed meanwhile.
pub(crate) fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    'again: loop {
        for result in fs::read_dir(from)? {
            let entry = result?;
            if entry.file_type()?.is_file() {
                match fs::copy(entry.path(), to.join(entry.file_name())) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue 'again,
                    copied => copied?,
                };
            }
        }
        return Ok(());
    }
}

impl Power {
    /// Turns the power on for the voter with its metadata in `path`.
    pub(crate) fn on(path: &Path) -> Arc<Self> {
        let power = Arc::new(Self {
            path: path.to_owned(),
            ..Self::default()
        });
        ALL.lock().insert(path.to_owned(), Arc::clone(&power));
        power
    }

    /// Ends the voter at one of its next syncs, and puts the remaining files in `to`.
    pub(crate) fn schedule_end(&self, end: End, to: &Path) {
        *self.state.lock() = State::Ending(end, to.to_owned());
    }

    pub(crate) fn is_off(&self) -> bool {
        matches!(*self.state.lock(), State::Off)
    }

    /// Ends a voter at once. For voters that sync nothing.
    pub(crate) fn end_now(&self) {
        let _between_writes = self.working.lock();
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, State::Off) {
            State::On | State::Off => {}
            State::Ending(_, to) => self.copy(&to, true),
            State::Synced(to) => self.copy(&to, false),
            // The promise file is already in the copy, as old as sled's files.
            State::Lying(to, _) => self.copy_snapshots(&to),
        }
    }

    /// Copies the remaining files once the power is off.
    fn copy(&self, to: &Path, log_too: bool) {
        let (log, copy) = (self.path.join("log"), to.join("log"));
        if log_too {
            copy_files(&log, &copy).unwrap();
        } else {
            // It is written after each sync of sled, so after the log was copied. Assume that this
            // write reached the disk, although it was not synced.
            fs::copy(log.join(PROMISE_FILE), copy.join(PROMISE_FILE)).unwrap();
        }
        self.copy_snapshots(to);
    }

    fn copy_snapshots(&self, to: &Path) {
        // A snapshot is synced before it gets its name, and never changes.
        copy_files(&self.path.join("snapshots"), &to.join("snapshots")).unwrap();
    }

    /// The writer thread holds the guard while it writes, so that [`Self::end_now`] waits for it.
    pub(crate) fn working(&self) -> MutexGuard<'_, ()> {
        self.working.lock()
    }

    /// Call this before a sync of sled. An error means that the power is off.
    pub(crate) fn before_sync(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        let (to, log_too) = match &*state {
            State::On | State::Ending(End::KilledAfterSync | End::PowerLoss, _) => return Ok(()),
            State::Ending(End::LyingDisk, target) => {
                let to = target.clone();
                copy_files(&self.path.join("log"), &to.join("log")).unwrap();
                *state = State::Lying(to, SKIPPED_SYNCS);
                return Ok(());
            }
            State::Lying(to, left) if *left > 0 => {
                *state = State::Lying(to.clone(), left - 1);
                return Ok(());
            }
            State::Lying(target, _) => {
                let to = target.clone();
                *state = State::Off;
                self.copy_snapshots(&to);
                return Err(off());
            }
            State::Ending(End::KilledBeforeSync, to) => (to.clone(), true),
            State::Synced(to) => (to.clone(), false),
            State::Off => return Err(off()),
        };
        *state = State::Off;
        self.copy(&to, log_too);
        Err(off())
    }

    /// Call this after a sync of sled, before anyone relies on it.
    pub(crate) fn after_sync(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        match &*state {
            State::Ending(End::KilledAfterSync, target) => {
                let to = target.clone();
                *state = State::Off;
                self.copy(&to, true);
                Err(off())
            }
            State::Ending(End::PowerLoss, target) => {
                let to = target.clone();
                copy_files(&self.path.join("log"), &to.join("log")).unwrap();
                *state = State::Synced(to);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Call this after a snapshot got its name, before anyone relies on it.
    pub(crate) fn check(&self) -> io::Result<()> {
        if self.is_off() { Err(off()) } else { Ok(()) }
    }
}

pub(crate) fn forget(path: &Path) {
    ALL.lock().remove(path);
}
