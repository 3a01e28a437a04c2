//! Restores the logs of a data directory from its journal, before anything else uses them (J6, J9).

use quorate_types::{Bug, is_injected};
use tracing::{error, info};

use crate::directory::identity::{CLEAN, read_clean_mark};
use crate::directory::state::{LOGS, list_if_exists, parse_name};
use crate::error::{LogError, at};
use crate::fs::{Dir, DirFile, OpenMode};
use crate::journal::contents::JournalContents;
use crate::journal::dir::{JournalDir, is_journaled};
use crate::journal::key::JOURNAL_FILE;
use crate::journal::options::JournalOptions;
use crate::parallel::parallel_map;
use crate::recovery::damage::{damage_mark, mark_damaged};

/// Reads the journal. After a clean shutdown it holds nothing, so it cannot have lost anything either.
pub(crate) fn read_journal<D: Dir>(dir: &D) -> Result<JournalContents, LogError> {
    match read_clean_mark(dir).map_err(at(CLEAN))? {
        Some(_) => Ok(JournalContents::default()),
        None => JournalContents::read(dir),
    }
}

/// Durably writes what the journal holds to the logs' files. This leaves the journal as it is, so it can be repeated.
pub(crate) fn replay<D: Dir>(dir: &D, threads: usize) -> Result<(), LogError> {
    let contents = read_journal(dir)?;
    if let Some(loss) = &contents.loss
        && !is_injected(Bug::SilentGap)
    {
        mark_all_damaged(dir, &format!("the node's journal {loss}"), threads)?;
    }

    contents.restore(dir, threads)?;
    if !contents.files.is_empty() {
        info!(files = contents.files.len(), "replayed the journal");
    }
    Ok(())
}

/// Marks every log as damaged, because there is no way to tell which of them have lost records. Recovery then checks
/// all their batches, which also finds a hole below the recovery point.
fn mark_all_damaged<D: Dir>(dir: &D, why: &str, threads: usize) -> Result<(), LogError> {
    error!("{why}, so any replica on this node may have lost records");
    let mut entries = list_if_exists(dir, LOGS)?;
    entries.retain(|entry| entry.is_dir && parse_name(&entry.name).is_some());

    let results = parallel_map(entries, threads, |entry| {
        let folder = format!("{LOGS}/{}", entry.name);
        sync_files_in(dir, &folder)?;
        let previous_end = damage_mark(dir, &folder)?.and_then(|mark| mark.previous_end);
        mark_damaged(dir, &folder, why, previous_end)
    });
    results.into_iter().collect()
}

/// Syncs every file of a log. After a process crash, the bytes of lost frames may still be in the page cache, where
/// recovery would take those below the recovery point for durable.
fn sync_files_in<D: Dir>(dir: &D, folder: &str) -> Result<(), LogError> {
    for entry in dir.list(folder).map_err(at(folder))? {
        let path = format!("{folder}/{}", entry.name);
        if is_journaled(&path) {
            let file = dir.open(&path, OpenMode::Read).map_err(at(&path))?;
            file.sync_data().map_err(at(&path))?;
        }
    }
    Ok(())
}

/// Replays the journal of the data directory `dir`, and starts a new one. `secret` must be random.
///
/// If the journal has lost something, every log is marked as damaged (J9).
///
/// # Errors
/// A disk error. The next attempt starts over.
pub fn open_journal<D: Dir>(
    dir: D,
    options: JournalOptions,
    secret: u128,
) -> Result<JournalDir<D>, LogError> {
    replay(&dir, options.sync_threads)?;
    JournalDir::start(dir, options, secret).map_err(at(JOURNAL_FILE))
}
