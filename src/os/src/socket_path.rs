//! Reaches a Unix socket whose path is longer than the system allows: 103 bytes on macOS, and 107 on Linux.

use std::io;
use std::os::unix::fs::symlink;
use std::path::{self, Path, PathBuf};

use tempfile::{Builder, NamedTempFile};

const MAX_BYTES: usize = 103;

/// A path at which a socket can be bound or reached until this value is dropped.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _link: Option<NamedTempFile<()>>,
}

impl SocketPath {
    /// If `path` is too long, leads to it through a temporary symbolic link to its directory.
    ///
    /// # Errors
    /// If the link cannot be created.
    pub fn new(path: &Path) -> io::Result<Self> {
        match (path.parent(), path.file_name()) {
            (Some(directory), Some(name)) if path.as_os_str().len() > MAX_BYTES => {
                let directory = path::absolute(directory)?;
                // The user's temporary directory may be the very reason why the path is long.
                let link = Builder::new()
                    .prefix("quorate-")
                    .make_in("/tmp", |link| symlink(&directory, link))?;
                Ok(Self {
                    path: link.path().join(name),
                    _link: Some(link),
                })
            }
            _ => Ok(Self {
                path: path.to_owned(),
                _link: None,
            }),
        }
    }

    /// The path to bind or connect to.
    pub fn as_path(&self) -> &Path {
        &self.path
    }
}
