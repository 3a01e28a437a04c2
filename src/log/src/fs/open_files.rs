//! A cache of open file descriptors. A node may have more segments than the process may have open files, so a file that
//! has not been used recently is closed, and reopened when it is needed.
//!
//! A file with unsynced content always stays open, because the kernel could forget a failed write after the last close
//! (R13).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::errno::Errno;
use parking_lot::Mutex;
use quick_cache::sync::Cache;

use crate::fs::OpenMode;

/// The percentage of the process's open-file limit that the cache may use. The journal's live files may use another 20%,
/// and the rest is for connections.
const LIMIT_PERCENT: usize = 60;

/// How many files the process may have open.
pub(crate) fn open_file_limit() -> usize {
    usize::try_from(quorate_os::open_file_limit()).unwrap_or(usize::MAX)
}

/// The open files without unsynced content.
pub(crate) struct OpenFiles {
    unused: Cache<u64, Arc<File>>,
    next_id: AtomicU64,
    /// Syncs are numbered in the order in which they start. This is the number of the most recently started one.
    last_sync: AtomicU64,
}

impl OpenFiles {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            unused: Cache::new(capacity),
            next_id: AtomicU64::new(0),
            last_sync: AtomicU64::new(0),
        }
    }

    /// Creates a cache that is as large as the process's current limit allows.
    pub(crate) fn within_limit() -> Self {
        Self::new(open_file_limit() / 100 * LIMIT_PERCENT)
    }

    /// Opens a file. If the process has run out of file descriptors, closes all cached files and tries again.
    fn open(&self, path: &Path, mode: OpenMode, if_missing: IfMissing) -> io::Result<File> {
        match open(path, mode, if_missing) {
            Err(error) if is_out_of_files(&error) => {
                self.unused.clear();
                open(path, mode, if_missing)
            }
            result => result,
        }
    }

    /// Assigns a number to a sync that starts now. That sync covers every write that has already finished.
    pub(crate) fn begin_sync(&self) -> u64 {
        self.last_sync.fetch_add(1, Ordering::AcqRel) + 1
    }
}

/// A file with unsynced content.
struct Unsynced {
    file: Arc<File>,
    /// The number of the last sync that had started when the last write finished, or `None` during a write.
    written_after: Option<u64>,
}

/// A file that is reopened on demand. It stays open while it is in use or has unsynced content.
pub(crate) struct ReopenedFile {
    id: u64,
    path: PathBuf,
    mode: OpenMode,
    /// The device and inode, to detect that another file has replaced this one.
    identity: (u64, u64),
    files: Arc<OpenFiles>,
    unsynced: Mutex<Option<Unsynced>>,
}

/// What to do if a file that is opened for appending does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Create,
    Fail,
}

fn open(path: &Path, mode: OpenMode, if_missing: IfMissing) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true);
    match mode {
        OpenMode::Read => {}
        OpenMode::Append => {
            options.append(true).create(if_missing == IfMissing::Create);
        }
        OpenMode::Overwrite => {
            options.write(true);
        }
    }
    options.open(path)
}

fn is_out_of_files(error: &io::Error) -> bool {
    let limits = [Errno::EMFILE, Errno::ENFILE].map(|limit| limit as i32);
    error
        .raw_os_error()
        .is_some_and(|code| limits.contains(&code))
}

fn identity(file: &File) -> io::Result<(u64, u64)> {
    let metadata = file.metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

impl ReopenedFile {
    pub(crate) fn open(files: &Arc<OpenFiles>, path: PathBuf, mode: OpenMode) -> io::Result<Self> {
        let file = files.open(&path, mode, IfMissing::Create)?;
        let id = files.next_id.fetch_add(1, Ordering::Relaxed);
        let identity = identity(&file)?;
        files.unused.insert(id, Arc::new(file));

        Ok(Self {
            id,
            path,
            mode,
            identity,
            files: Arc::clone(files),
            unsynced: Mutex::new(None),
        })
    }

    /// The open file, for anything but writes.
    pub(crate) fn get(&self) -> io::Result<Arc<File>> {
        if let Some(unsynced) = &*self.unsynced.lock() {
            return Ok(Arc::clone(&unsynced.file));
        }

        self.files.unused.get_or_insert_with(&self.id, || {
            let file = self.files.open(&self.path, self.mode, IfMissing::Fail)?;
            if identity(&file)? != self.identity {
                let message = format!("{}: another file has taken its place", self.path.display());
                return Err(io::Error::new(io::ErrorKind::NotFound, message));
            }
            Ok(Arc::new(file))
        })
    }

    /// Writes to the file, which then stays open until a sync.
    pub(crate) fn write<T>(&self, write: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        let file = self.get()?;
        *self.unsynced.lock() = Some(Unsynced {
            file: Arc::clone(&file),
            written_after: None,
        });

        let result = write(&file);
        if let Some(unsynced) = &mut *self.unsynced.lock() {
            unsynced.written_after = Some(self.files.last_sync.load(Ordering::Acquire));
        }
        result
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        let sync = self.files.begin_sync();
        match self.get() {
            // The file has been replaced or removed, and had nothing unsynced.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?.sync_data()?,
        }
        self.on_synced(sync);
        Ok(())
    }

    /// Allows the file to be closed if the successful sync with this number began after its last write.
    pub(crate) fn on_synced(&self, sync: u64) {
        let is_covered = |unsynced: &mut Unsynced| {
            let written_after = unsynced.written_after;
            written_after.is_some_and(|earlier_sync| earlier_sync < sync)
        };
        let synced = self.unsynced.lock().take_if(is_covered);
        if let Some(Unsynced { file, .. }) = synced {
            self.files.unused.insert(self.id, file);
        }
    }
}

impl Drop for ReopenedFile {
    fn drop(&mut self) {
        self.files.unused.remove(&self.id);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::FileExt;

    use super::*;

    const MOST: usize = 4;

    /// How many files this process has open in a directory.
    fn open_in(directory: &Path) -> usize {
        let entries = std::fs::read_dir("/proc/self/fd").unwrap();
        let open = entries.filter_map(|entry| std::fs::read_link(entry.unwrap().path()).ok());
        open.filter(|path| path.starts_with(directory)).count()
    }

    fn append(file: &ReopenedFile, byte: u8) {
        file.write(|mut opened| opened.write_all(&[byte])).unwrap();
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
    fn only_files_with_unsynced_content_stay_open() {
        let root = tempfile::tempdir().unwrap();
        let files = Arc::new(OpenFiles::new(MOST));
        let open = |number: u8| {
            let path = root.path().join(number.to_string());
            ReopenedFile::open(&files, path, OpenMode::Append).unwrap()
        };
        let all: Vec<_> = (0..20).map(open).collect();
        assert!(open_in(root.path()) <= MOST);
        for (number, file) in (0..).zip(&all) {
            append(file, number);
        }
        assert_eq!(open_in(root.path()), all.len());
        for file in &all[..10] {
            file.sync().unwrap();
        }
        assert!(open_in(root.path()) <= 10 + MOST);
        // This sync begins before the last write to one file.
        let sync = files.begin_sync();
        append(&all[19], 19);
        all.iter().for_each(|file| file.on_synced(sync));
        assert!(open_in(root.path()) <= 1 + MOST);
        assert!(all[19].unsynced.lock().is_some());
        for (number, file) in (0..).zip(&all) {
            let mut byte = [0];
            file.get().unwrap().read_exact_at(&mut byte, 0).unwrap();
            assert_eq!(byte, [number]);
            append(file, number);
            assert!(file.get().unwrap().metadata().unwrap().len() > 1);
        }
        drop(all);
        assert_eq!(open_in(root.path()), 0);
    }

    #[test]
    fn another_file_under_the_same_name_is_not_read() {
        let root = tempfile::tempdir().unwrap();
        let files = Arc::new(OpenFiles::new(1));
        let path = root.path().join("a");
        let file = ReopenedFile::open(&files, path.clone(), OpenMode::Append).unwrap();
        files.unused.clear();
        std::fs::rename(&path, root.path().join("b")).unwrap();
        assert_eq!(file.get().unwrap_err().kind(), io::ErrorKind::NotFound);
        std::fs::write(&path, "other").unwrap();
        assert_eq!(file.get().unwrap_err().kind(), io::ErrorKind::NotFound);
        file.sync().unwrap();
    }
}
