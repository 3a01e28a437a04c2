//! Preserves data that is truncated from a log although it may have been acknowledged.
//!
//! If no other replica has the data, this is the only copy left, so it is kept next to the segments for an operator to
//! inspect. The files are deleted once the log has received the records again.

use tracing::warn;

use crate::error::{LogError, at};
use crate::fs::{Dir, DirFile, OpenMode, read_blocks, remove_if_exists};
use crate::partition::log::PartitionLog;

/// Suffix of the files.
pub(crate) const SET_ASIDE: &str = "set-aside";

/// Keeps a whole segment that does not belong to the log, by renaming its file.
pub(crate) fn rename_aside<D: Dir>(dir: &D, segment: &str) -> Result<(), LogError> {
    let aside = format!("{segment}.{SET_ASIDE}");
    remove_if_exists(dir, &aside)?;
    dir.rename(segment, &aside).map_err(at(segment))
}

/// Copies the data between two positions of a segment, before it is cut off. The segment's file
/// stays in use, so it cannot be renamed.
pub(crate) fn copy_aside<D: Dir>(
    dir: &D,
    segment: &str,
    from: u64,
    to: u64,
) -> Result<(), LogError> {
    let aside = format!("{segment}.{SET_ASIDE}");
    remove_if_exists(dir, &aside)?;

    let source = dir.open(segment, OpenMode::Read).map_err(at(segment))?;
    let target = dir.open(&aside, OpenMode::Append).map_err(at(&aside))?;
    read_blocks(&source, segment, from..to, |block, _| {
        dir.claim_space(block.len() as u64)?;
        target.append(&[block]).map_err(at(&aside))
    })?;
    target.sync_data().map_err(at(&aside))
}

/// Logs a failure to keep the data that is cut off, for instance on a full disk. The log opens
/// anyway.
pub(crate) fn warn_if_not_kept(result: Result<(), LogError>, segment: &str) {
    if let Err(error) = result {
        warn!(file = segment, %error, "cannot save a copy of the data that is truncated from the log");
    }
}

impl<D: Dir> PartitionLog<D> {
    pub(crate) fn set_aside_files(&self) -> Result<Vec<String>, LogError> {
        let entries = self.dir.list(&self.path).map_err(at(&self.path))?;
        let names = entries.into_iter().map(|entry| entry.name);
        Ok(names.filter(|name| name.ends_with(SET_ASIDE)).collect())
    }

    /// Whether the log has truncated data that may have been acknowledged, and set it aside.
    pub fn has_set_aside(&self) -> bool {
        self.has_set_aside
    }

    /// Deletes the data that was set aside. Call it once the log has received the records again from another replica.
    ///
    /// # Errors
    /// A disk error.
    pub fn discard_set_aside(&mut self) -> Result<(), LogError> {
        for name in self.set_aside_files()? {
            remove_if_exists(&*self.dir, &format!("{}/{name}", self.path))?;
        }
        self.has_set_aside = false;
        Ok(())
    }
}
