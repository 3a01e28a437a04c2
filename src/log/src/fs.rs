//! The file system abstraction. All file access goes through the [`Dir`] trait, so that the simulator can run the
//! production log on a simulated disk. Paths are relative to the root of the tree and use `/`.

pub(crate) mod open_files;
pub(crate) mod os;

use std::io;
use std::ops::Range;

use bytes::Bytes;

use crate::directory::space::DiskFull;
use crate::error::{LogError, at};

/// Bytes to copy at a time.
const COPY_BLOCK: usize = 1 << 20;

/// The smallest unit that a disk writes, in bytes.
pub(crate) const SECTOR: usize = 512;

/// The suffix of a small file's name while its new content is being written.
pub(crate) const TEMP: &str = ".tmp";

/// How to open a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens or creates a file for reading, appending and truncating.
    Append,
    /// Opens an existing file for reading and for writing in place.
    Overwrite,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The name without the path.
    pub name: String,
    /// Whether it is a directory.
    pub is_dir: bool,
}

/// A directory tree on some disk.
///
/// Written data is durable only after [`DirFile::sync_data`]. Creations, renames and removals are durable only after
/// [`Dir::sync_dir`] of their directory. A power loss may undo everything else.
pub trait Dir: Send + Sync + 'static {
    /// An open file of this tree.
    type File: DirFile;

    /// Opens a file.
    ///
    /// # Errors
    /// An I/O error; `NotFound` for a missing file with [`OpenMode::Read`].
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Self::File>;

    /// Creates a directory and its parents, if they do not exist.
    ///
    /// # Errors
    /// An I/O error.
    fn create_dir(&self, path: &str) -> io::Result<()>;

    /// Makes the entries of a directory durable.
    ///
    /// # Errors
    /// An I/O error.
    fn sync_dir(&self, path: &str) -> io::Result<()>;

    /// Renames a file or a directory. An existing file with the new name is replaced.
    ///
    /// # Errors
    /// An I/O error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// An I/O error.
    fn remove_file(&self, path: &str) -> io::Result<()>;

    /// Removes a directory with its contents.
    ///
    /// # Errors
    /// An I/O error.
    fn remove_dir_all(&self, path: &str) -> io::Result<()>;

    /// The entries of a directory, sorted by name.
    ///
    /// # Errors
    /// An I/O error.
    fn list(&self, path: &str) -> io::Result<Vec<Entry>>;

    /// Syncs the whole file system at once, and with it all files and directories of this tree. `files` are those that
    /// the caller has written to, which then count as synced just as after [`DirFile::sync_data`].
    ///
    /// Returns `false` if that is not supported, would be slow, or has failed (S72). The caller must then sync each
    /// file, which also shows which of them an error concerns.
    fn sync_all(&self, _files: &[&Self::File]) -> bool {
        false
    }

    /// The number of threads that open or close logs at once. A disk can handle several requests at a time.
    fn threads(&self) -> usize {
        8
    }

    /// Does the slow part of renaming or replacing these files and directories in advance, for all of them at once.
    /// Unless one of the files is flushed again, the renames then do not wait for the disk (J5).
    ///
    /// # Errors
    /// An I/O error.
    fn prepare_renames(&self, _paths: &[&str]) -> io::Result<()> {
        Ok(())
    }

    /// Claims disk space for records before they are written. Other files need no claim, because they may use the
    /// disk's reserve, which is the space that records must leave free.
    ///
    /// # Errors
    /// [`DiskFull`] if the records would use up the reserve.
    fn claim_space(&self, _bytes: u64) -> Result<(), DiskFull> {
        Ok(())
    }
}

/// An open file.
pub trait DirFile: Send + Sync + 'static {
    /// Appends all parts, one after the other.
    ///
    /// # Errors
    /// An I/O error; some of the bytes may have been written.
    fn append(&self, parts: &[&[u8]]) -> io::Result<()>;

    /// Like [`Self::append`], for parts that a journal can keep without copying them (J1).
    ///
    /// # Errors
    /// An I/O error; some of the bytes may have been written.
    fn append_shared(&self, parts: &[Bytes]) -> io::Result<()> {
        match parts {
            [part] => self.append(&[part]),
            _ => self.append(&Vec::from_iter(parts.iter().map(|part| &part[..]))),
        }
    }

    /// Writes in place, in a file opened with [`OpenMode::Overwrite`].
    ///
    /// # Errors
    /// An I/O error; some of the bytes may have been written.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Reads at a position. Returns fewer bytes than requested only at the end of the file.
    ///
    /// # Errors
    /// An I/O error.
    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize>;

    /// The file's size in bytes.
    ///
    /// # Errors
    /// An I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    ///
    /// # Errors
    /// An I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Makes the file's content durable, but not its directory entry.
    ///
    /// # Errors
    /// An I/O error. The caller must then treat all content since the last successful sync as lost (R13).
    fn sync_data(&self) -> io::Result<()>;

    /// Announces that this file is about to be replaced, and returns whether that is possible without waiting for the
    /// disk. If not, it becomes possible within seconds, provided that this is called before every further append (J5).
    fn prepare_replacement(&self) -> bool {
        true
    }

    /// Evicts the first `bytes` from the page cache, except for unsynced pages. Later reads of them go to the disk.
    fn forget_cached(&self, _bytes: u64) {}

    /// Frees the last `bytes` of a file that has been removed or replaced, and returns whether it did. It does nothing if
    /// the file still has a name or is not longer than that. Nobody may need the content any more, even after a crash.
    fn shrink_removed(&self, _bytes: u64) -> bool {
        false
    }

    /// Truncates the file. Later appends continue there.
    ///
    /// # Errors
    /// An I/O error.
    fn truncate(&self, len: u64) -> io::Result<()>;
}

pub(crate) fn remove_if_exists<D: Dir>(dir: &D, path: &str) -> Result<(), LogError> {
    match dir.remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(at(path)(error)),
        _ => Ok(()),
    }
}

/// Reads a whole file; `None` if it does not exist.
pub(crate) fn read_file<D: Dir>(dir: &D, path: &str) -> io::Result<Option<Vec<u8>>> {
    let file = match dir.open(path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    let mut bytes = vec![0; file.len()? as usize];
    let count = file.read_at(&mut bytes, 0)?;
    bytes.truncate(count);
    Ok(Some(bytes))
}

/// Reads a range of a file in blocks of at most 1 MiB, and passes each with its position to `write`.
pub(crate) fn read_blocks<F: DirFile>(
    file: &F,
    path: &str,
    range: Range<u64>,
    mut write: impl FnMut(&[u8], u64) -> Result<(), LogError>,
) -> Result<(), LogError> {
    let mut buffer = vec![0; COPY_BLOCK.min((range.end - range.start) as usize)];
    let mut position = range.start;
    while position < range.end {
        let length = COPY_BLOCK.min((range.end - position) as usize);
        let block = &mut buffer[..length];
        file.read_at(block, position).map_err(at(path))?;
        write(block, position)?;
        position += length as u64;
    }
    Ok(())
}

/// Writes the new content of a file to `<name>.tmp`. Returns the temporary file and its path.
pub(crate) fn write_temp_file<D: Dir>(
    dir: &D,
    folder: &str,
    name: &str,
    bytes: &[u8],
) -> io::Result<(D::File, String)> {
    let temp_path = format!("{folder}/{name}{TEMP}");
    // Do not reuse a file that a crashed process left behind. A power loss could bring back its old content under the
    // new name.
    match dir.remove_file(&temp_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let file = dir.open(&temp_path, OpenMode::Append)?;
    file.append(&[bytes])?;
    Ok((file, temp_path))
}

/// Replaces a file without syncing it. After a process crash it has the old or the new content, but a power loss may
/// tear it, unless the returned file and its directory are synced.
pub(crate) fn replace_file_unsynced<D: Dir>(
    dir: &D,
    folder: &str,
    name: &str,
    bytes: &[u8],
) -> io::Result<D::File> {
    let (file, temp_path) = write_temp_file(dir, folder, name, bytes)?;
    dir.rename(&temp_path, &format!("{folder}/{name}"))?;
    Ok(file)
}

/// Atomically replaces a file: a crash leaves either the old content or the new. The new content is
/// durable on return.
pub(crate) fn replace_file<D: Dir>(
    dir: &D,
    folder: &str,
    name: &str,
    bytes: &[u8],
) -> io::Result<()> {
    let (file, temp_path) = write_temp_file(dir, folder, name, bytes)?;
    file.sync_data()?;
    drop(file);
    dir.rename(&temp_path, &format!("{folder}/{name}"))?;
    dir.sync_dir(folder)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;
    use crate::fs::os::OsDir;

    #[test]
    fn a_left_over_file_is_not_used_again() {
        let root = tempfile::tempdir().unwrap();
        let dir = OsDir::new(root.path());
        let left = dir.open("a.tmp", OpenMode::Append).unwrap();
        left.append(&[b"old"]).unwrap();
        replace_file_unsynced(&dir, ".", "a", b"new").unwrap();
        let mut content = [0; 3];
        left.read_at(&mut content, 0).unwrap();
        assert_eq!(&content, b"old");
        assert_eq!(read_file(&dir, "a").unwrap().unwrap(), b"new");
    }
}
