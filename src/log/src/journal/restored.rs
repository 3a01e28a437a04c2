//! A read-only view of a stopped node's files as they will be after the journal has been replayed (J10).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use crate::fs::{Dir, DirFile, Entry, OpenMode};
use crate::journal::contents::Extent;

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

/// A directory tree with the journal's contents laid over its files. Every change fails.
#[derive(Debug)]
pub struct RestoredDir<D> {
    inner: D,
    extents: BTreeMap<String, Arc<[Extent]>>,
}

impl<D: Dir> RestoredDir<D> {
    /// The paths of `extents` are relative to `inner`.
    pub(crate) fn new(inner: D, extents: impl Iterator<Item = (String, Vec<Extent>)>) -> Self {
        let extents = extents.map(|(path, extents)| (path, extents.into()));
        Self {
            inner,
            extents: extents.collect(),
        }
    }

    /// The files whose actual content lacks bytes that the journal has, each with the position of the first such byte.
    pub(crate) fn incomplete_files(&self) -> impl Iterator<Item = (&str, u64)> {
        self.extents.iter().filter_map(|(path, extents)| {
            let file = self.inner.open(path, OpenMode::Read).ok()?;
            let position = extents.iter().find_map(|extent| {
                let mut stored = vec![0; extent.data.len()];
                let count = file.read_at(&mut stored, extent.position).unwrap_or(0);
                let pairs = stored[..count].iter().zip(&extent.data);
                let equal = pairs.take_while(|(a, b)| a == b).count();
                (equal < extent.data.len()).then_some(extent.position + equal as u64)
            })?;
            Some((path.as_str(), position))
        })
    }
}

impl<D: Dir> Dir for RestoredDir<D> {
    type File = RestoredFile<D::File>;

    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Self::File> {
        if mode != OpenMode::Read {
            return read_only();
        }
        Ok(RestoredFile {
            inner: self.inner.open(path, mode)?,
            extents: self.extents.get(path).cloned().unwrap_or_default(),
        })
    }

    fn create_dir(&self, _path: &str) -> io::Result<()> {
        read_only()
    }

    fn sync_dir(&self, _path: &str) -> io::Result<()> {
        read_only()
    }

    fn rename(&self, _from: &str, _to: &str) -> io::Result<()> {
        read_only()
    }

    fn remove_file(&self, _path: &str) -> io::Result<()> {
        read_only()
    }

    fn remove_dir_all(&self, _path: &str) -> io::Result<()> {
        read_only()
    }

    fn list(&self, path: &str) -> io::Result<Vec<Entry>> {
        self.inner.list(path)
    }
}

/// A file of a [`RestoredDir`].
#[derive(Debug)]
pub struct RestoredFile<F> {
    inner: F,
    extents: Arc<[Extent]>,
}

impl<F: DirFile> DirFile for RestoredFile<F> {
    fn append(&self, _parts: &[&[u8]]) -> io::Result<()> {
        read_only()
    }

    fn write_at(&self, _bytes: &[u8], _at: u64) -> io::Result<()> {
        read_only()
    }

    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let stored = self.inner.read_at(buf, at)?;
        if self.extents.is_empty() {
            return Ok(stored);
        }

        let count = self.len()?.saturating_sub(at).min(buf.len() as u64);
        buf[stored..].fill(0);
        for extent in self.extents.iter() {
            let start = extent.position.max(at);
            let end = extent.end().min(at + count);
            if start < end {
                let data = &extent.data[(start - extent.position) as usize..];
                let target = &mut buf[(start - at) as usize..(end - at) as usize];
                target.copy_from_slice(&data[..target.len()]);
            }
        }
        Ok(count as usize)
    }

    fn len(&self) -> io::Result<u64> {
        let ends = self.extents.iter().map(Extent::end);
        Ok(ends.fold(self.inner.len()?, u64::max))
    }

    fn sync_data(&self) -> io::Result<()> {
        read_only()
    }

    fn truncate(&self, _len: u64) -> io::Result<()> {
        read_only()
    }
}
