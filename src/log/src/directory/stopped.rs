//! The data directory of a stopped node, opened for `quorate recover` (OPS-31).

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nix::fcntl::Flock;
use quorate_types::{ClusterId, DirectoryId, NodeId, RaftIndex};

use crate::directory::identity::{META, Meta, SEEN, read_seen};
use crate::directory::{format_6, lock};
use crate::error::{LogError, at};
use crate::fs::os::OsDir;

/// A locked data directory. Unlike [`DataDirectory`](crate::DataDirectory), opening it does not count as a start, so a
/// recovery that is refused leaves the directory unchanged.
#[derive(Debug)]
pub struct StoppedDirectory {
    root: PathBuf,
    meta: Meta,
    seen: Option<RaftIndex>,
    _lock: Flock<File>,
}

impl StoppedDirectory {
    /// Locks the directory and reads its identity. Returns `None` if no node has ever started on it.
    ///
    /// # Errors
    /// [`LogError`] if a node is running on the directory, or if it is damaged or belongs to another node.
    pub fn open(root: &Path, node: NodeId) -> Result<Option<Self>, LogError> {
        let directory_error = |reason: String| LogError::Directory {
            path: root.display().to_string(),
            reason,
        };
        let meta_path = root.join(META);
        if fs::metadata(&meta_path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(None);
        }

        let lock = lock(root)?;
        let text = fs::read_to_string(meta_path).map_err(at(META))?;
        let meta =
            Meta::from_text(&text).map_err(|why| directory_error(format!("{META}: {why}")))?;
        if meta.node != node {
            return Err(directory_error(format!(
                "belongs to node {}, but this is node {node}; check --node-id and --data-dir",
                meta.node
            )));
        }

        Ok(Some(Self {
            root: root.to_owned(),
            meta,
            seen: read_seen(&OsDir::new(root)).map_err(at(SEEN))?,
            _lock: lock,
        }))
    }

    /// The path of the directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The directory's random ID.
    pub fn directory_id(&self) -> DirectoryId {
        self.meta.directory
    }

    /// The cluster that the directory belongs to, if it has joined one.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.meta.cluster
    }

    /// The highest metadata log index that the directory has recorded. `None` if the file `seen-index` is missing.
    pub fn seen_index(&self) -> Option<RaftIndex> {
        self.seen
    }

    /// Like [`DataDirectory::migrate`](crate::DataDirectory::migrate).
    ///
    /// # Errors
    /// A disk error.
    pub fn migrate(&mut self, level: u32) -> Result<(), LogError> {
        format_6::migrate(&OsDir::new(&self.root), &mut self.meta, level).map_err(at(META))
    }

    /// Atomically and durably moves the directory to another cluster.
    ///
    /// # Errors
    /// A disk error.
    pub fn replace_cluster_id(&mut self, cluster: ClusterId) -> Result<(), LogError> {
        let meta = Meta {
            cluster: Some(cluster),
            ..self.meta
        };
        meta.write(&OsDir::new(&self.root)).map_err(at(META))?;
        self.meta = meta;
        Ok(())
    }
}
