//! Stores the Raft log and the vote durably in sled (M13).
//!
//! On Linux, sled's `flush` only starts the write-back. This module therefore syncs a second handle to sled's file
//! after opening it and after every flush that must be durable. sled also moves large pages to separate files, which
//! it never syncs, so entries are split into chunks that keep pages below that size.
//!
//! When sled opens a file, it silently treats the first corrupt byte as the end of its log. The vote and the last
//! entry that other members rely on, together called the *promise*, are therefore also recorded in a second file
//! ([`PromiseFile`]). Opening fails if sled has an older vote or lacks that entry.

use std::cmp::Ordering;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::codec::raft_json::AsJson;
use crate::codec::{self, decode_entry};
use crate::ids::{Entry, RaftLogId, Vote};
use crate::store::promise_file::{PROMISE_FILE, Promise, PromiseFile};
use crate::store::sled_guard::{SledFailure, run_guarded};
use crate::store::sled_tail::{CONF, SEGMENT, is_unfinished, small_file_damage};

/// The maximum size of a stored value. sled splits a page that has more than 16 values, and moves a page larger than
/// `SEGMENT / 4` to a separate file.
pub(crate) const CHUNK_BYTES: usize = 16 << 10;
const CACHE_BYTES: u64 = 4 << 20;
/// How long opening waits for sled's threads to release the file lock.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of keys that [`Disk::remove_purged`] removes at a time. sled reads and rewrites their pages, which
/// delays the next sync.
pub(crate) const PURGE_BATCH: usize = 16;

/// How much is written between two syncs, unless one batch is larger. See [`Disk::apply_batch`].
const MAX_UNSYNCED_BYTES: usize = SEGMENT / 16;
/// What a key counts toward that limit in addition to its value.
const KEY_OVERHEAD: usize = 128;

/// A directory that makes sled's recovery fail. See [`recover_page_table`].
const OBSTACLE: &str = "blobs/9223372036854775807";
/// A copy of the page table, which exists while sled replaces that table.
pub(crate) const SPARE_TABLE: &str = "spare-table";

const VOTE: &[u8] = b"vote";
const COMMITTED: &[u8] = b"committed";
const PURGED: &[u8] = b"purged";

pub(crate) struct Disk {
    db: sled::Db,
    log: sled::Tree,
    /// The single values that are stored beside the log: the vote, the last committed id and the last purged id.
    marks: sled::Tree,
    file: File,
    /// The size of the values that were added or removed since the last sync.
    unsynced_bytes: AtomicUsize,
    /// `None` in a read-only copy.
    promised: Option<Mutex<PromiseFile>>,
    /// The number of sled's newest segment at the last sync.
    #[cfg(test)]
    synced_segment: AtomicUsize,
    /// Lets tests simulate crashes.
    #[cfg(test)]
    pub(crate) power: Option<Arc<crate::fault_tests::power::Power>>,
}

/// The vote and the log ids that the store holds.
#[derive(Debug, Default)]
pub(crate) struct LogMarks {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<RaftLogId>,
    pub(crate) purged: Option<RaftLogId>,
    pub(crate) last: Option<RaftLogId>,
}

fn sled_error(source: sled::Error) -> io::Error {
    match source {
        sled::Error::Io(error) => error,
        error => io::Error::other(error),
    }
}

fn damaged(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

const ADVICE: &str = "restore the directory or, if the other controllers have a quorum, empty the whole data \
     directory so that the node joins as a new member";

/// If the error indicates corruption, adds the file's path and advice. Other errors may be temporary, and are
/// returned unchanged.
fn with_advice(path: &Path, error: io::Error) -> io::Error {
    use io::ErrorKind::{InvalidData, Other, UnexpectedEof};
    if !matches!(error.kind(), InvalidData | Other | UnexpectedEof)
        || error.raw_os_error().is_some()
    {
        return error;
    }
    damaged(format!("{}: {error}; {ADVICE}", path.display()))
}

/// Converts a [`SledFailure`]. It suggests emptying the directory only for corruption, not for a slow disk.
fn sled_failure(path: &Path, why: &SledFailure) -> io::Error {
    match why {
        SledFailure::TimedOut => io::Error::new(
            io::ErrorKind::TimedOut,
            format!(
                "{}: {why}. Start the node again when the disk is less busy. If this happens every time, the \
                 file is damaged",
                path.display()
            ),
        ),
        SledFailure::Failed(_) => with_advice(path, damaged(why.to_string())),
    }
}

/// Removes page tables that sled was still writing when the process exited. sled renames a page table when it is
/// complete, but would still load an incomplete one as the newest. Also cleans up after an interrupted
/// [`recover_page_table`].
pub(crate) fn remove_unfinished(path: &Path) -> io::Result<()> {
    if path.join(OBSTACLE).exists() {
        std::fs::remove_dir(path.join(OBSTACLE))?;
    }
    for result in std::fs::read_dir(path)? {
        let entry = result?;
        if is_unfinished(&entry.file_name().to_string_lossy()) {
            std::fs::remove_file(entry.path())?;
        }
    }

    if path.join(SPARE_TABLE).exists() && newest_page_table(path)?.is_none() {
        std::fs::rename(path.join(SPARE_TABLE), path.join("snap.0000000000000000"))?;
    }
    Ok(())
}

/// Verifies sled's small files before sled opens them, because its own errors about a corrupt `conf` or `snap.*` do
/// not name the file.
fn check_small_files(path: &Path) -> io::Result<()> {
    for result in std::fs::read_dir(path)? {
        let entry = result?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if (name == CONF || name.starts_with("snap."))
            && let Some(why) = small_file_damage(&name, &std::fs::read(entry.path())?)
        {
            return Err(with_advice(
                &entry.path(),
                damaged(format!("it is damaged: {why}")),
            ));
        }
    }
    Ok(())
}

fn key(index: u64, chunk: u16) -> [u8; 10] {
    let mut key = [0; 10];
    key[..8].copy_from_slice(&index.to_be_bytes());
    key[8..].copy_from_slice(&chunk.to_be_bytes());
    key
}

fn index_of(key: &[u8]) -> io::Result<u64> {
    match key.first_chunk::<8>() {
        Some(bytes) if key.len() == 10 => Ok(u64::from_be_bytes(*bytes)),
        _ => Err(damaged(format!(
            "the Raft log has a key of {} bytes",
            key.len()
        ))),
    }
}

/// Opens sled, retrying while the file is locked. sled's threads may hold the lock briefly after the last handle is
/// dropped. No other process can hold it, because the data directory has its own lock.
fn open_when_free(config: &sled::Config) -> sled::Result<sled::Db> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match config.open() {
            Err(sled::Error::Io(error))
                if error.to_string().contains("could not acquire lock")
                    && Instant::now() < deadline =>
            {
                std::thread::sleep(RELEASE_POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

fn sled_config(path: &Path) -> sled::Config {
    sled::Config::new()
        .path(path)
        .flush_every_ms(None)
        .cache_capacity(CACHE_BYTES)
        .segment_size(SEGMENT)
}

/// Lets sled write the page table for the current content of its file, and makes that table durable.
///
/// When sled opens a file, it writes a new page table, renames it without syncing the directory, and at once overwrites the
/// segments that this table does not refer to. The previous table needs them, so a power loss that undoes the renaming would
/// leave a file that cannot be read. sled has no hook between the two steps. However, it deletes its newest large pages
/// there, and gives up if one of them is a directory.
pub(crate) fn recover_page_table(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{IsADirectory, PermissionDenied};

    // After a crash of the process, the table would otherwise refer to pages that are only in the page cache.
    File::open(path.join("db"))?.sync_data()?;
    let has_spare = keep_spare_table(path)?;

    let obstacle = path.join(OBSTACLE);
    std::fs::create_dir_all(&obstacle)?;
    // sled would warn that it is deleting a page.
    let result = tracing::dispatcher::with_default(&tracing::Dispatch::none(), || {
        open_when_free(&sled_config(path)).map_err(sled_error)
    });
    std::fs::remove_dir(&obstacle)?;

    // Systems other than Linux report the obstacle as a lack of permission. If the file is empty, sled opens it.
    if let Err(error) = result
        && !matches!(error.kind(), IsADirectory | PermissionDenied)
    {
        return Err(error);
    }
    File::open(path)?.sync_all()?;
    if has_spare {
        std::fs::remove_file(path.join(SPARE_TABLE))?;
    }
    Ok(())
}

/// The page table that sled would load.
fn newest_page_table(path: &Path) -> io::Result<Option<PathBuf>> {
    let mut newest = None;
    for result in std::fs::read_dir(path)? {
        let entry = result?;
        if entry.file_name().to_string_lossy().starts_with("snap.") {
            newest = newest.max(Some(entry.path()));
        }
    }
    Ok(newest)
}

/// Copies the page table to [`SPARE_TABLE`]. sled deletes the table right after it has renamed the next one, and a power
/// loss may undo only the renaming. Returns whether there is a table.
pub(crate) fn keep_spare_table(path: &Path) -> io::Result<bool> {
    let Some(table) = newest_page_table(path)? else {
        return Ok(false);
    };

    // A table that was restored from the spare must be durable before the spare is written again.
    File::open(path)?.sync_all()?;
    let mut spare = File::create(path.join(SPARE_TABLE))?;
    spare.write_all(&std::fs::read(table)?)?;
    spare.sync_all()?;
    File::open(path)?.sync_all()?;
    Ok(true)
}

impl Disk {
    /// Opens or creates the store and syncs what it has read. Fails if the log has a gap, or lacks
    /// a vote or an entry that other members rely on.
    pub(crate) fn open(path: &Path) -> io::Result<(Arc<Self>, LogMarks)> {
        std::fs::create_dir_all(path)?;
        remove_unfinished(path)?;
        // The first start may have ended while sled was writing its settings. They are always the same.
        if path.join(CONF).exists() && !path.join(PROMISE_FILE).exists() {
            std::fs::remove_file(path.join(CONF))?;
        }
        check_small_files(path)?;

        let file = path.join("db");
        let path = path.to_owned();
        match run_guarded(move || Self::open_unguarded(&path)) {
            Ok(result) => result,
            Err(why) => Err(sled_failure(&file, &why)),
        }
    }

    fn open_unguarded(path: &Path) -> io::Result<(Arc<Self>, LogMarks)> {
        let db = path.join("db");
        if db.exists() {
            recover_page_table(path).map_err(|error| with_advice(&db, error))?;
        }
        let (mut disk, marks) = Self::open_sled(path).map_err(|error| with_advice(&db, error))?;

        // sled writes `conf` once and never syncs it.
        File::open(path.join(CONF))?.sync_all()?;
        File::open(path)?.sync_all()?;
        if let Some(parent) = path.parent().filter(|parent| parent.is_dir()) {
            File::open(parent)?.sync_all()?;
        }

        let promise = path.join(PROMISE_FILE);
        if let Some(promised) =
            PromiseFile::read(&promise).map_err(|error| with_advice(&promise, error))?
        {
            disk.check_promise(&marks, &promised)
                .map_err(|error| with_advice(&db, error))?;
        } else if marks.vote.is_some() || marks.last.is_some() {
            tracing::warn!(
                file = %promise.display(),
                "the file that records the last vote and entry is missing; assuming that the Raft log is complete"
            );
        }

        let current = Promise {
            vote: marks.vote,
            last: marks.last,
        };
        disk.promised = Some(Mutex::new(PromiseFile::create(&promise, current)?));
        File::open(path)?.sync_all()?;
        Ok((Arc::new(disk), marks))
    }

    fn open_sled(path: &Path) -> io::Result<(Self, LogMarks)> {
        let db = open_when_free(&sled_config(path)).map_err(sled_error)?;

        let disk = Self {
            log: db.open_tree("log").map_err(sled_error)?,
            marks: db.open_tree("marks").map_err(sled_error)?,
            file: File::options()
                .read(true)
                .write(true)
                .open(path.join("db"))?,
            unsynced_bytes: AtomicUsize::new(0),
            promised: None,
            #[cfg(test)]
            synced_segment: AtomicUsize::new(0),
            #[cfg(test)]
            power: crate::fault_tests::power::find(path),
            db,
        };

        disk.sync()?;
        let marks = disk.recover()?;
        Ok((disk, marks))
    }

    /// Checks that the store has the promised vote or a newer one, and the promised last entry
    /// unless that was purged.
    fn check_promise(&self, marks: &LogMarks, promised: &Promise) -> io::Result<()> {
        let or_none = |what: Option<String>| what.unwrap_or_else(|| "none".to_owned());
        // Votes for different members in the same term are not comparable, which is also an error.
        let order = marks.vote.partial_cmp(&promised.vote);
        if order.is_none_or(Ordering::is_lt) {
            return Err(damaged(format!(
                "this member has cast the vote {}, but the file holds {}, so it could vote twice in a term",
                or_none(promised.vote.map(|vote| vote.to_string())),
                or_none(marks.vote.map(|vote| vote.to_string())),
            )));
        }

        let Some(last) = promised.last else {
            return Ok(());
        };
        if marks
            .purged
            .is_some_and(|purged| purged.index >= last.index)
        {
            return Ok(());
        }

        let entries = self.read(last.index, last.index + 1, usize::MAX)?;
        if entries.first().is_some_and(|entry| entry.log_id == last) {
            return Ok(());
        }
        Err(damaged(format!(
            "this member has acknowledged the Raft log up to {last}, but the file ends at {}",
            or_none(marks.last.map(|last| last.to_string())),
        )))
    }

    /// Performs the same check as [`Self::open`]. It also completes an interrupted purge, so call it only on a copy.
    pub(crate) fn recover_and_check(&self, promised: &Promise) -> io::Result<()> {
        let marks = self.recover()?;
        self.check_promise(&marks, promised)
    }

    /// Opens a copy for reading, without checking or syncing it. Never call this on the original, because sled's
    /// recovery writes to the file.
    pub(crate) fn open_copy(path: &Path) -> io::Result<Self> {
        let db = open_when_free(&sled_config(path)).map_err(sled_error)?;

        Ok(Self {
            log: db.open_tree("log").map_err(sled_error)?,
            marks: db.open_tree("marks").map_err(sled_error)?,
            file: File::open(path.join("db"))?,
            unsynced_bytes: AtomicUsize::new(0),
            promised: None,
            #[cfg(test)]
            synced_segment: AtomicUsize::new(0),
            #[cfg(test)]
            power: None,
            db,
        })
    }

    /// Reads the vote and the committed and purged log ids. `last` is not stored, and is left as `None`.
    pub(crate) fn marks(&self) -> io::Result<LogMarks> {
        Ok(LogMarks {
            vote: self.mark(VOTE)?,
            committed: self.mark(COMMITTED)?,
            purged: self.mark(PURGED)?,
            last: None,
        })
    }

    /// Calls `visit` with each entry's index, size in bytes and decoded content, until it returns
    /// false. Only one entry is in memory at a time.
    pub(crate) fn for_each_entry(
        &self,
        mut visit: impl FnMut(u64, usize, io::Result<Entry>) -> bool,
    ) -> io::Result<()> {
        let mut current: Option<(u64, Vec<u8>)> = None;
        let mut visit_bytes = |index, chunks: Vec<u8>| {
            let size = chunks.len();
            visit(index, size, decode_entry(Bytes::from(chunks)))
        };

        for pair in self.log.iter() {
            let (key, value) = pair.map_err(sled_error)?;
            let index = index_of(&key)?;
            match &mut current {
                Some((current_index, chunks)) if *current_index == index => {
                    chunks.extend_from_slice(&value)
                }
                _ => {
                    if let Some((current_index, chunks)) = current.replace((index, value.to_vec()))
                        && !visit_bytes(current_index, chunks)
                    {
                        return Ok(());
                    }
                }
            }
        }

        if let Some((current_index, chunks)) = current {
            visit_bytes(current_index, chunks);
        }
        Ok(())
    }

    fn mark<T: AsJson>(&self, name: &[u8]) -> io::Result<Option<T>> {
        self.marks
            .get(name)
            .map_err(sled_error)?
            .map(|bytes| codec::from_json(&bytes))
            .transpose()
    }

    /// Finishes an interrupted purge, checks that the log has no gap, and finds its last entry.
    fn recover(&self) -> io::Result<LogMarks> {
        let purged: Option<RaftLogId> = self.mark(PURGED)?;
        if let Some(purged) = purged {
            // The purged id is stored before any entry is removed, so entries up to it may be left over.
            while self.remove_purged(purged.index)? {}
        }

        let mut last_index = None;
        let mut expected = purged.map(|purged| purged.index + 1);
        for pair in self.log.iter().keys() {
            let index = index_of(&pair.map_err(sled_error)?)?;
            if last_index == Some(index) {
                continue;
            }
            if expected.is_some_and(|next| next != index) {
                return Err(damaged(format!(
                    "the Raft log has a gap: entry {index} follows {last_index:?}, purged {purged:?}"
                )));
            }
            last_index = Some(index);
            expected = Some(index + 1);
        }

        let last = match last_index {
            Some(index) => self
                .read(index, index + 1, usize::MAX)?
                .last()
                .map(|entry| entry.log_id),
            None => purged,
        };
        Ok(LogMarks {
            vote: self.mark(VOTE)?,
            committed: self.mark(COMMITTED)?,
            purged,
            last,
        })
    }

    /// Reads entries in `from..end` until they total `max_bytes`. Returns at least one entry if the range has any.
    pub(crate) fn read(&self, from: u64, end: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut current: Option<(u64, Vec<u8>)> = None;

        for pair in self.log.range(key(from, 0)..key(end, 0)) {
            let (entry_key, value) = pair.map_err(sled_error)?;
            let index = index_of(&entry_key)?;
            match &mut current {
                Some((current_index, chunks)) if *current_index == index => {
                    chunks.extend_from_slice(&value)
                }
                _ => {
                    if let Some((_, chunks)) = current.take() {
                        entries.push(decode_entry(Bytes::from(chunks))?);
                    }
                    if bytes >= max_bytes {
                        return Ok(entries);
                    }
                    current = Some((index, value.to_vec()));
                }
            }
            bytes += value.len();
        }

        if let Some((_, chunks)) = current {
            entries.push(decode_entry(Bytes::from(chunks))?);
        }
        Ok(entries)
    }

    /// Adds all entries atomically. They are durable after [`Self::sync`].
    pub(crate) fn append(&self, entries: &[Entry]) -> io::Result<()> {
        let mut batch = sled::Batch::default();
        let mut size = 0;
        for entry in entries {
            let bytes = codec::encode_entry(entry);
            size += bytes.len() + KEY_OVERHEAD;
            for (position, chunk) in bytes.chunks(CHUNK_BYTES).enumerate() {
                let number = u16::try_from(position)
                    .map_err(|_| damaged(format!("an entry of {} bytes", bytes.len())))?;
                batch.insert(&key(entry.log_id.index, number), chunk);
            }
        }

        self.apply_batch(batch, size)?;
        if let (Some(promised), Some(last)) = (&self.promised, entries.last()) {
            promised.lock().on_append(last.log_id);
        }
        Ok(())
    }

    pub(crate) fn set_vote(&self, vote: &Vote) -> io::Result<()> {
        self.set_mark(VOTE, codec::to_json(vote))?;
        if let Some(promised) = &self.promised {
            promised.lock().on_vote(*vote);
        }
        Ok(())
    }

    pub(crate) fn set_committed(&self, committed: &Option<RaftLogId>) -> io::Result<()> {
        match committed {
            Some(log_id) => self.set_mark(COMMITTED, codec::to_json(log_id)),
            None => self.marks.remove(COMMITTED).map(drop).map_err(sled_error),
        }
    }

    fn set_mark(&self, name: &[u8], value: Vec<u8>) -> io::Result<()> {
        self.marks.insert(name, value).map(drop).map_err(sled_error)
    }

    /// Removes all entries from index `from` on, atomically.
    pub(crate) fn truncate(&self, from: u64) -> io::Result<()> {
        if let Some(promised) = &self.promised {
            let preceding = match from.checked_sub(1) {
                Some(index) => self.read(index, from, usize::MAX)?,
                None => Vec::new(),
            };
            let last_kept = preceding.last().map(|entry| entry.log_id);
            promised.lock().on_truncate(from, last_kept)?;
        }

        let mut batch = sled::Batch::default();
        let mut size = 0;
        for pair in self.log.range(key(from, 0)..) {
            let (key, value) = pair.map_err(sled_error)?;
            batch.remove(key);
            size += value.len() + KEY_OVERHEAD;
        }
        self.apply_batch(batch, size)
    }

    /// Records that all entries up to `purged` are no longer part of the log. Once that record is durable,
    /// [`Self::remove_purged`] may remove them.
    pub(crate) fn set_purged(&self, purged: &RaftLogId) -> io::Result<()> {
        self.set_mark(PURGED, codec::to_json(purged))
    }

    /// Removes one batch of the entries up to `index`. Returns whether more may remain.
    pub(crate) fn remove_purged(&self, index: u64) -> io::Result<bool> {
        let mut batch = sled::Batch::default();
        let mut count = 0;
        let mut size = 0;
        for pair in self.log.range(..key(index + 1, 0)).take(PURGE_BATCH) {
            let (key, value) = pair.map_err(sled_error)?;
            batch.remove(key);
            count += 1;
            size += value.len() + KEY_OVERHEAD;
        }
        self.apply_batch(batch, size)?;
        Ok(count == PURGE_BATCH)
    }

    /// Applies a batch that adds or removes `size` bytes. It first syncs the earlier batches if they and this one might
    /// fill a segment.
    ///
    /// sled considers a batch durable once it has started its write-back, and records that in the header of the next
    /// segment. Its recovery fails if such a header refers to a segment that a power loss has dropped. This takes two new
    /// segments between two syncs, and more than one batch. The limit is an estimate, which allows for sled writing each
    /// byte 16 times as it rewrites pages.
    fn apply_batch(&self, batch: sled::Batch, size: usize) -> io::Result<()> {
        let unsynced = self.unsynced_bytes.load(Relaxed);
        if unsynced > 0 && unsynced + size > MAX_UNSYNCED_BYTES {
            self.sync_file()?;
        }

        self.unsynced_bytes.fetch_add(size, Relaxed);
        self.log.apply_batch(batch).map_err(sled_error)
    }

    fn sync_file(&self) -> io::Result<()> {
        self.unsynced_bytes.store(0, Relaxed);
        self.db.flush().map_err(sled_error)?;
        self.file.sync_data()?;
        #[cfg(test)]
        self.synced_segment
            .store(tests::newest_header(&self.file).segment, Relaxed);
        Ok(())
    }

    /// Makes everything written before the call durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        #[cfg(test)]
        if let Some(power) = &self.power {
            power.before_sync()?;
        }

        self.sync_file()?;
        #[cfg(test)]
        if let Some(power) = &self.power {
            power.after_sync()?;
        }

        match &self.promised {
            Some(promised) => promised.lock().on_synced(),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::store::sled_tail::header_lsn;
    use crate::store::tests::entry;

    #[derive(Default)]
    pub(super) struct SegmentHeader {
        pub(super) segment: usize,
        /// The segment up to which sled considered its log durable when it began this one.
        durable_segment: usize,
    }

    pub(super) fn newest_header(file: &File) -> SegmentHeader {
        let mut newest = SegmentHeader::default();
        let mut header = [0; 20];
        let mut position = 0;
        while file.read_exact_at(&mut header, position).is_ok() {
            position += SEGMENT as u64;
            if let Some(lsn) = header_lsn(&header)
                && lsn as usize / SEGMENT > newest.segment
            {
                let durable = i64::from_le_bytes(header[12..].try_into().unwrap()) ^ i64::MAX;
                newest = SegmentHeader {
                    segment: lsn as usize / SEGMENT,
                    durable_segment: durable.max(0) as usize / SEGMENT,
                };
            }
        }
        newest
    }

    #[test]
    fn sled_never_takes_an_unsynced_segment_for_durable() {
        for size in [300, 8_000, 300_000] {
            let directory = tempfile::tempdir().unwrap();
            let (disk, _) = Disk::open(directory.path()).unwrap();
            let check = || {
                let durable_segment = newest_header(&disk.file).durable_segment;
                let synced_segment = disk.synced_segment.load(Relaxed);
                assert!(durable_segment <= synced_segment, "entries of {size} bytes");
            };

            let count = (4 * SEGMENT / (size + 1_000)) as u64;
            for index in 0..count {
                disk.append(&[entry(index, size)]).unwrap();
                check();
            }
            while disk.remove_purged(count).unwrap() {
                check();
            }
        }
    }

    #[test]
    fn only_damage_leads_to_the_advice_to_empty_the_directory() {
        let late = sled_failure(Path::new("db"), &SledFailure::TimedOut);
        assert_eq!(late.kind(), io::ErrorKind::TimedOut);
        assert!(!late.to_string().contains("empty"), "{late}");
        let broken = sled_failure(Path::new("db"), &SledFailure::Failed("gone".to_owned()));
        assert!(broken.to_string().contains(ADVICE), "{broken}");
    }
}
