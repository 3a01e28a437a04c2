//! Writes the files of a bundle as a compressed tar archive.

use std::io;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use quorate_types::Timestamp;
use tempfile::NamedTempFile;

use super::collector::Files;

/// The directory that the archive unpacks into.
const DIRECTORY: &str = "quorate-bundle";

/// An archive that gets its name once it is complete. Only its owner can read it.
pub(super) struct Archive {
    file: NamedTempFile,
    path: PathBuf,
}

impl Archive {
    /// Fails early if the archive could not be saved at `path`.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        if path.symlink_metadata().is_ok() {
            return Err(io::Error::other("it exists already; choose another file"));
        }

        let parent = path.parent().filter(|parent| *parent != Path::new(""));
        Ok(Self {
            file: NamedTempFile::new_in(parent.unwrap_or(Path::new(".")))?,
            path: path.to_owned(),
        })
    }

    pub(super) fn write(self, files: &Files, time: Timestamp) -> io::Result<()> {
        let mut builder = tar::Builder::new(GzEncoder::new(self.file, Compression::default()));
        for (name, text) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(time.millis().unsigned_abs() / 1_000);
            builder.append_data(&mut header, format!("{DIRECTORY}/{name}"), text.as_bytes())?;
        }

        builder.into_inner()?.finish()?.persist(self.path)?;
        Ok(())
    }
}
