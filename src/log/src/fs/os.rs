//! The [`Dir`] implementation for real file systems, and a wrapper that slows down syncs for tests.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, IoSlice, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::warn;

use crate::directory::space::{DiskFull, DiskSpace};
use crate::fs::open_files::{OpenFiles, ReopenedFile};
use crate::fs::{Dir, DirFile, Entry, OpenMode};

/// A directory tree of the operating system.
#[derive(Clone)]
pub struct OsDir {
    root: PathBuf,
    /// The root, kept open for `syncfs`. The kernel reports a failed write once to each file that was open at the time,
    /// so a file that is opened later may never see the error. For the same reason, calls must not overlap, and this becomes
    /// `None` after a failure. It is also `None` if `syncfs` is not reliable here.
    syncfs_root: Arc<Mutex<Option<Arc<File>>>>,
    space: Arc<DiskSpace>,
    files: Arc<OpenFiles>,
}

impl fmt::Debug for OsDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OsDir").field(&self.root).finish()
    }
}

impl OsDir {
    /// The tree below `path`, which must exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let root = path.into();
        let root_file = File::open(&root).ok().map(Arc::new);
        let space = Arc::new(DiskSpace::new(root_file.clone()));
        let syncfs_root = root_file.filter(|root| quorate_os::is_syncfs_reliable(root));
        Self {
            root,
            syncfs_root: Arc::new(Mutex::new(syncfs_root)),
            space,
            files: Arc::new(OpenFiles::within_limit()),
        }
    }

    /// The disk space for this tree.
    pub fn space(&self) -> &Arc<DiskSpace> {
        &self.space
    }

    /// The path of the tree's root.
    pub fn root(&self) -> &Path {
        &self.root
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }
}

/// Whether writing all unsynced data of the machine would take longer than syncing this many files. It would also keep
/// the disk busy while other flushes wait.
fn is_much_unsynced_data(bytes: u64, files: usize) -> bool {
    const BASE_BYTES: u64 = 16 << 20;
    const BYTES_PER_FILE: u64 = 128 << 10;

    bytes > BASE_BYTES + BYTES_PER_FILE * files as u64
}

/// Adds the path to an I/O error.
fn with_path(path: &Path) -> impl FnOnce(io::Error) -> io::Error + '_ {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl Dir for OsDir {
    type File = OsFile;

    fn open(&self, path: &str, mode: OpenMode) -> io::Result<OsFile> {
        let full_path = self.path(path);
        let file = ReopenedFile::open(&self.files, full_path.clone(), mode);
        file.map(OsFile).map_err(with_path(&full_path))
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        let full_path = self.path(path);
        fs::create_dir_all(&full_path).map_err(with_path(&full_path))
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        let full_path = self.path(path);
        File::open(&full_path)
            .and_then(|dir| dir.sync_all())
            .map_err(with_path(&full_path))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let old = self.path(from);
        fs::rename(&old, self.path(to)).map_err(with_path(&old))
    }

    fn remove_file(&self, path: &str) -> io::Result<()> {
        let full_path = self.path(path);
        fs::remove_file(&full_path).map_err(with_path(&full_path))
    }

    fn remove_dir_all(&self, path: &str) -> io::Result<()> {
        let full_path = self.path(path);
        fs::remove_dir_all(&full_path).map_err(with_path(&full_path))
    }

    fn list(&self, path: &str) -> io::Result<Vec<Entry>> {
        let full_path = self.path(path);
        let mut entries = Vec::new();
        for result in fs::read_dir(&full_path).map_err(with_path(&full_path))? {
            let entry = result?;
            let name = entry.file_name().to_string_lossy().into_owned();
            entries.push(Entry {
                name,
                is_dir: entry.file_type()?.is_dir(),
            });
        }

        entries.sort();
        Ok(entries)
    }

    fn sync_all(&self, files: &[&OsFile]) -> bool {
        let Some(mut syncfs_root) = self.syncfs_root.try_lock() else {
            return false;
        };
        let Some(root) = &*syncfs_root else {
            return false;
        };
        let unsynced_bytes = quorate_os::unsynced_bytes().unwrap_or_default();
        if is_much_unsynced_data(unsynced_bytes, files.len()) {
            return false;
        }

        let sync = self.files.begin_sync();
        if let Err(error) = quorate_os::syncfs(root) {
            warn!(%error, "syncfs has failed, so each file is synced separately from now on");
            *syncfs_root = None;
            return false;
        }
        for file in files {
            file.0.on_synced(sync);
        }
        true
    }

    fn claim_space(&self, bytes: u64) -> Result<(), DiskFull> {
        self.space.claim(bytes)
    }
}

/// A file of the operating system.
pub struct OsFile(ReopenedFile);

fn write_all(mut file: &File, parts: &[&[u8]]) -> io::Result<()> {
    if let [part] = parts {
        return file.write_all(part);
    }

    let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match file.write_vectored(rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => IoSlice::advance_slices(&mut rest, count),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl DirFile for OsFile {
    fn append(&self, parts: &[&[u8]]) -> io::Result<()> {
        self.0.write(|file| write_all(file, parts))
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.0.write(|file| file.write_all_at(bytes, at))
    }

    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let file = self.0.get()?;
        let mut total = 0;
        while total < buf.len() {
            match file.read_at(&mut buf[total..], at + total as u64) {
                Ok(0) => break,
                Ok(count) => total += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(total)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.get()?.metadata()?.len())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn forget_cached(&self, bytes: u64) {
        if let Ok(file) = self.0.get() {
            quorate_os::forget_cached(&file, bytes);
        }
    }

    fn shrink_removed(&self, bytes: u64) -> bool {
        // Errors do not matter, because closing the file frees the rest. Without the sync, a journaling file system would
        // collect many steps in one commit.
        self.0.get().is_ok_and(|file| {
            file.metadata().is_ok_and(|metadata| {
                metadata.nlink() == 0
                    && metadata.len() > bytes
                    && file.set_len(metadata.len() - bytes).is_ok()
                    && file.sync_data().is_ok()
            })
        })
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.write(|file| file.set_len(len))
    }
}

/// How much longer the operations of a [`SlowDir`] take.
#[derive(Debug, Clone, Copy)]
pub struct Delays {
    /// Added to every sync.
    pub sync: Duration,
    /// Added to every append.
    pub append: Duration,
}

impl Delays {
    /// Changes nothing.
    pub const NONE: Self = Self {
        sync: Duration::ZERO,
        append: Duration::ZERO,
    };
}

fn wait(delay: Duration) {
    if !delay.is_zero() {
        std::thread::sleep(delay);
    }
}

/// A directory tree with slower syncs or appends, for tests.
#[derive(Debug, Clone)]
pub struct SlowDir<D> {
    inner: D,
    delays: Delays,
}

impl<D> SlowDir<D> {
    /// Slows down the operations of `inner`.
    pub fn new(inner: D, delays: Delays) -> Self {
        Self { inner, delays }
    }
}

impl<D: Dir> Dir for SlowDir<D> {
    type File = SlowFile<D::File>;

    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Self::File> {
        Ok(SlowFile {
            inner: self.inner.open(path, mode)?,
            delays: self.delays,
        })
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        self.inner.create_dir(path)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        wait(self.delays.sync);
        self.inner.sync_dir(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove_file(&self, path: &str) -> io::Result<()> {
        self.inner.remove_file(path)
    }

    fn remove_dir_all(&self, path: &str) -> io::Result<()> {
        self.inner.remove_dir_all(path)
    }

    fn list(&self, path: &str) -> io::Result<Vec<Entry>> {
        self.inner.list(path)
    }

    fn sync_all(&self, files: &[&Self::File]) -> bool {
        let files: Vec<_> = files.iter().map(|file| &file.inner).collect();
        let is_synced = self.inner.sync_all(&files);
        if is_synced {
            wait(self.delays.sync);
        }
        is_synced
    }

    fn claim_space(&self, bytes: u64) -> Result<(), DiskFull> {
        self.inner.claim_space(bytes)
    }
}

/// A file of a [`SlowDir`].
#[derive(Debug)]
pub struct SlowFile<F> {
    inner: F,
    delays: Delays,
}

impl<F: DirFile> DirFile for SlowFile<F> {
    fn append(&self, parts: &[&[u8]]) -> io::Result<()> {
        wait(self.delays.append);
        self.inner.append(parts)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.inner.write_at(bytes, at)
    }

    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        self.inner.read_at(buf, at)
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn sync_data(&self) -> io::Result<()> {
        wait(self.delays.sync);
        self.inner.sync_data()
    }

    fn forget_cached(&self, bytes: u64) {
        self.inner.forget_cached(bytes);
    }

    fn shrink_removed(&self, bytes: u64) -> bool {
        self.inner.shrink_removed(bytes)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.inner.truncate(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncfs_is_not_used_if_it_would_write_much_more_than_the_files() {
        assert!(is_much_unsynced_data(100 << 20, 24));
        assert!(!is_much_unsynced_data(100 << 20, 1_000));
    }
}
