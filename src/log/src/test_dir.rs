//! A directory that counts its syncs, and in which a process can die before it opens a file to write, or changes a
//! name. A test decides what a sync of the whole tree does, and what happens before the sync of a directory.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::fs::os::{OsDir, OsFile};
use crate::fs::{Dir, Entry, OpenMode};

pub(crate) struct TestDir {
    inner: OsDir,
    dir_syncs: AtomicUsize,
    sync_all: Box<dyn Fn() -> bool + Send + Sync>,
    before_dir_sync: Box<dyn Fn() + Send + Sync>,
    /// Changes until the process dies.
    changes_left: AtomicUsize,
}

impl TestDir {
    pub(crate) fn new(root: &Path) -> Self {
        Self {
            inner: OsDir::new(root),
            dir_syncs: AtomicUsize::new(0),
            sync_all: Box::new(|| false),
            before_dir_sync: Box::new(|| {}),
            changes_left: AtomicUsize::new(usize::MAX),
        }
    }

    pub(crate) fn with_sync_all(
        root: &Path,
        sync_all: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            sync_all: Box::new(sync_all),
            ..Self::new(root)
        }
    }

    pub(crate) fn before_each_dir_sync(
        root: &Path,
        hook: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        Self {
            before_dir_sync: Box::new(hook),
            ..Self::new(root)
        }
    }

    /// A directory whose user panics instead of making another change after `changes`.
    pub(crate) fn dying_after(root: &Path, changes: usize) -> Self {
        Self {
            changes_left: AtomicUsize::new(changes),
            ..Self::new(root)
        }
    }

    fn on_change(&self) {
        let left = self.changes_left.fetch_sub(1, Ordering::Relaxed);
        assert_ne!(left, 0, "the process dies here");
    }

    pub(crate) fn dir_syncs(&self) -> usize {
        self.dir_syncs.load(Ordering::Relaxed)
    }
}

impl Dir for TestDir {
    type File = OsFile;

    fn open(&self, path: &str, mode: OpenMode) -> io::Result<OsFile> {
        if !matches!(mode, OpenMode::Read) {
            self.on_change();
        }
        self.inner.open(path, mode)
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        self.inner.create_dir(path)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        self.dir_syncs.fetch_add(1, Ordering::Relaxed);
        (self.before_dir_sync)();
        self.inner.sync_dir(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.on_change();
        self.inner.rename(from, to)
    }

    fn remove_file(&self, path: &str) -> io::Result<()> {
        self.on_change();
        self.inner.remove_file(path)
    }

    fn remove_dir_all(&self, path: &str) -> io::Result<()> {
        self.inner.remove_dir_all(path)
    }

    fn list(&self, path: &str) -> io::Result<Vec<Entry>> {
        self.inner.list(path)
    }

    fn sync_all(&self, _files: &[&OsFile]) -> bool {
        (self.sync_all)()
    }
}
