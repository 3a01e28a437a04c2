//! The file that marks a replica as damaged, which means that it may have lost records that it had acknowledged (R9).
//!
//! The file is written before the log is truncated because of the damage, and removed once the cluster knows about the
//! damage. Without this mark, a crash in between would leave a log that looks intact but has lost records.

use quorate_types::Offset;

use crate::error::{LogError, at};
use crate::fs::{Dir, read_file, remove_if_exists, replace_file};
use crate::partition::checkpoint::{frame, unframe};
use crate::partition::log::PartitionLog;

/// The content of a damage mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DamageMark {
    pub(crate) why: String,
    /// Where the log ended before the damage, if known.
    pub(crate) previous_end: Option<Offset>,
}

pub(crate) const DAMAGED_FILE: &str = "damaged";

pub(crate) fn mark_damaged<D: Dir>(
    dir: &D,
    folder: &str,
    why: &str,
    previous_end: Option<Offset>,
) -> Result<(), LogError> {
    let end = previous_end.map_or_else(String::new, |offset| offset.to_string());
    let body = format!("{end}\n{why}");
    replace_file(dir, folder, DAMAGED_FILE, &frame(body.as_bytes())).map_err(at(folder))
}

/// Reads the damage mark, which exists if the cluster may not know about the replica's damage yet. The file marks the
/// replica as damaged even if its content is unreadable.
pub(crate) fn damage_mark<D: Dir>(dir: &D, folder: &str) -> Result<Option<DamageMark>, LogError> {
    let path = format!("{folder}/{DAMAGED_FILE}");
    let file = read_file(dir, &path).map_err(at(&path))?;
    Ok(file.map(|content| {
        let text = unframe(&content).map(|body| String::from_utf8_lossy(body).into_owned());
        let body = text.unwrap_or_else(|| "\nit was damaged".to_owned());
        let (previous_end, why) = body.split_once('\n').unwrap_or(("", &body));
        DamageMark {
            why: why.to_owned(),
            previous_end: previous_end.parse().ok().map(Offset::new),
        }
    }))
}

/// Removes the damage mark of the log in `folder`. Call it once the replica has left the ISR, so that the cluster no
/// longer relies on the records that this log has lost.
///
/// # Errors
/// A disk error; the next start then reports the damage again.
pub fn clear_damage_mark<D: Dir>(dir: &D, folder: &str) -> Result<(), LogError> {
    remove_if_exists(dir, &format!("{folder}/{DAMAGED_FILE}"))?;
    dir.sync_dir(folder).map_err(at(folder))
}

impl<D: Dir> PartitionLog<D> {
    /// Durably marks the replica as damaged. The next recovery then checks every batch, truncates the log at the first
    /// invalid one, and reports the damage.
    ///
    /// # Errors
    /// A disk error.
    pub fn mark_damaged(&self, why: &str) -> Result<(), LogError> {
        mark_damaged(&*self.dir, &self.path, why, Some(self.log_end))
    }

    /// See [`clear_damage_mark`].
    ///
    /// # Errors
    /// A disk error.
    pub fn clear_damage_mark(&self) -> Result<(), LogError> {
        clear_damage_mark(&*self.dir, &self.path)
    }
}
