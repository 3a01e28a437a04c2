//! What the journal knows about each segment and checkpoint file that is open for appending. All handles of one path
//! share this state (J5).

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_types::{Bug, is_injected};

use crate::fs::DirFile;
use crate::journal::frame::FrameBuilder;
use crate::journal::options::JournalOptions;

/// The tracked files by path.
pub(super) struct FileTable<F> {
    options: JournalOptions,
    /// No `TrackedFile` may be dropped while this is locked, because that locks it again.
    paths: Mutex<BTreeMap<Arc<str>, Weak<TrackedFile<F>>>>,
    /// The total size of all [`FileState::copy`].
    copied_bytes: AtomicUsize,
}

impl<F: DirFile> FileTable<F> {
    pub(super) fn new(options: JournalOptions) -> Self {
        Self {
            options,
            paths: Mutex::default(),
            copied_bytes: AtomicUsize::new(0),
        }
    }

    /// The tracked file at `path`. If there is none, tracks the one that `open` returns. Its current content counts as
    /// durable, because the previous writer has flushed it, or else recovery syncs it directly (R13).
    pub(super) fn get_or_open(
        self: &Arc<Self>,
        path: &str,
        open: impl FnOnce() -> io::Result<F>,
    ) -> io::Result<Arc<TrackedFile<F>>> {
        let existing = self.paths.lock().get(path).and_then(Weak::upgrade);
        if let Some(file) = existing {
            return Ok(file);
        }

        let inner = open()?;
        let len = inner.len()?;
        let mut paths = self.paths.lock();
        if let Some(file) = paths.get(path).and_then(Weak::upgrade) {
            return Ok(file);
        }

        let file = Arc::new(TrackedFile {
            path: path.into(),
            inner,
            sync_lock: Mutex::new(()),
            state: Mutex::new(FileState {
                len,
                durable_len: len,
                ..FileState::default()
            }),
            table: Arc::clone(self),
        });
        paths.insert(Arc::clone(&file.path), Arc::downgrade(&file));
        Ok(file)
    }

    /// The tracked files at these paths, and in the directories with these paths.
    pub(super) fn find(&self, paths: &[&str]) -> Vec<Arc<TrackedFile<F>>> {
        let table = self.paths.lock();
        let mut files = Vec::new();
        for path in paths {
            files.extend(table.get(*path).and_then(Weak::upgrade));
            if is_injected(Bug::NoDirectoryRelease) {
                continue;
            }

            let prefix = format!("{path}/");
            let within = table
                .range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded))
                .take_while(|(path, _)| path.starts_with(&prefix));
            files.extend(within.filter_map(|(_, file)| file.upgrade()));
        }
        files
    }

    /// Stops tracking what was at `path` or in that directory. The handles that remain bypass the journal, because
    /// their entries would be replayed into whichever file has the name later.
    pub(super) fn on_unlinked(&self, path: &str) {
        let prefix = format!("{path}/");
        let mut table = self.paths.lock();
        let within = table
            .range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded))
            .map(|(path, _)| path)
            .take_while(|path| path.starts_with(&prefix));
        let lost_paths: Vec<_> = within.cloned().collect();
        let lost_paths = lost_paths.iter().map(|path| &**path).chain([path]);
        let files: Vec<_> = lost_paths
            .filter_map(|path| table.remove(path)?.upgrade())
            .collect();
        drop(table);

        if !is_injected(Bug::StaleHandle) {
            files.iter().for_each(|file| file.bypass_journal());
        }
    }
}

#[derive(Default)]
struct FileState {
    len: u64,
    /// The content below this position is on disk, either in the file or in a frame.
    durable_len: u64,
    /// The bytes of the last appends, none of which is durable, and their total size.
    copy: Vec<Bytes>,
    copy_len: usize,
    /// The length when the last direct sync began. If the copy starts here, it is complete once that sync has ended.
    syncing_len: u64,
    /// The end of the last entry, or 0 if a direct sync has covered it.
    journaled_len: u64,
    /// Whether something has happened that only a direct sync makes durable, such as a truncation.
    needs_sync: bool,
    /// Counts those events, so that a sync which began earlier does not count for them.
    version: u64,
    /// The number of [`Hold`]s.
    holds: u32,
    /// Whether the file never uses the journal again.
    bypasses_journal: bool,
    /// The number of the last frame with an entry for the file, if the file is live.
    last_frame: Option<u64>,
}

impl FileState {
    fn can_use_journal(&self) -> bool {
        let has_whole_copy = self.len == self.durable_len + self.copy_len as u64;
        has_whole_copy && !self.needs_sync && self.holds == 0 && !self.bypasses_journal
    }
}

/// How much of a file a sync covers if it starts now.
#[derive(Clone, Copy)]
pub(super) struct SyncMark {
    len: u64,
    version: u64,
}

pub(super) struct TrackedFile<F> {
    pub(super) path: Arc<str>,
    pub(super) inner: F,
    /// Held during a direct sync. The kernel reports an error only once, so of two overlapping syncs, one could succeed
    /// although the data is lost (J7).
    pub(super) sync_lock: Mutex<()>,
    state: Mutex<FileState>,
    table: Arc<FileTable<F>>,
}

impl<F> TrackedFile<F> {
    /// Drops the oldest appends from the copy until it has at most `len` bytes.
    fn shrink_copy(&self, state: &mut FileState, len: usize) {
        let previous_len = state.copy_len;
        state.copy.retain(|part| {
            let is_kept = state.copy_len <= len;
            if !is_kept {
                state.copy_len -= part.len();
            }
            is_kept
        });
        state.copy.shrink_to_fit();

        let removed = previous_len - state.copy_len;
        self.table
            .copied_bytes
            .fetch_sub(removed, Ordering::Relaxed);
    }
}

impl<F: DirFile> TrackedFile<F> {
    pub(super) fn append(&self, parts: &[&[u8]]) -> io::Result<()> {
        self.inner
            .append(parts)
            .inspect_err(|_| self.on_modified())?;

        let size = parts.iter().map(|part| part.len()).sum();
        self.on_appended(size, |copy| copy.push(parts.concat().into()));
        Ok(())
    }

    pub(super) fn append_shared(&self, parts: &[Bytes]) -> io::Result<()> {
        self.inner
            .append_shared(parts)
            .inspect_err(|_| self.on_modified())?;

        let size = parts.iter().map(Bytes::len).sum();
        self.on_appended(size, |copy| copy.extend_from_slice(parts));
        Ok(())
    }

    /// Counts appended bytes, and calls `keep` to add them to the copy if the journal may need them.
    fn on_appended(&self, size: usize, keep: impl FnOnce(&mut Vec<Bytes>)) {
        let FileTable {
            options,
            copied_bytes,
            ..
        } = &*self.table;
        let mut state = self.state.lock();
        let copy_start = state.len - state.copy_len as u64;
        let is_useful =
            copy_start <= state.durable_len.max(state.syncing_len) && !state.bypasses_journal;
        let fits = state.copy_len + size <= options.max_file_bytes
            && copied_bytes.load(Ordering::Relaxed) + size <= options.max_copied_bytes;
        state.len += size as u64;

        if is_useful && fits {
            copied_bytes.fetch_add(size, Ordering::Relaxed);
            state.copy_len += size;
            keep(&mut state.copy);
        } else {
            self.shrink_copy(&mut state, 0);
        }
    }

    /// Records that the content has changed other than by a successful append.
    pub(super) fn on_modified(&self) {
        let len = self.inner.len();
        let mut state = self.state.lock();
        match len {
            Ok(len) => state.len = len,
            Err(_) => state.bypasses_journal = true,
        }
        state.durable_len = 0;
        state.syncing_len = 0;
        self.shrink_copy(&mut state, 0);
        state.needs_sync = true;
        state.version += 1;
    }

    /// Makes the next flush a direct sync, because a sync has failed or an entry was not written.
    pub(super) fn require_sync(&self) {
        let mut state = self.state.lock();
        state.needs_sync = true;
        state.version += 1;
    }

    pub(super) fn bypass_journal(&self) {
        self.state.lock().bypasses_journal = true;
    }

    pub(super) fn begin_sync(&self) -> SyncMark {
        let mut state = self.state.lock();
        state.syncing_len = state.len;
        SyncMark {
            len: state.len,
            version: state.version,
        }
    }

    pub(super) fn on_synced(&self, mark: SyncMark) {
        let mut state = self.state.lock();
        if state.version == mark.version {
            state.needs_sync = false;
            state.durable_len = state.durable_len.max(mark.len);
            if mark.len >= state.journaled_len {
                state.journaled_len = 0;
            }

            let unsynced = state.len - state.durable_len;
            self.shrink_copy(&mut state, unsynced as usize);
        }
    }

    /// Whether any content may be durable only in the journal.
    pub(super) fn has_unsynced_entries(&self) -> bool {
        self.state.lock().journaled_len > 0
    }

    /// Whether a frame could make all content durable (J1).
    pub(super) fn can_use_journal(&self) -> bool {
        self.state.lock().can_use_journal()
    }

    /// Moves the content that is not durable yet into the frame with this number, which makes the file live. Returns
    /// `false` if the file needs a direct sync instead.
    pub(super) fn add_to_frame(&self, frame: &mut FrameBuilder, number: u64) -> bool {
        let mut state = self.state.lock();
        if !state.can_use_journal() {
            return false;
        }
        if state.copy.is_empty() {
            return true;
        }

        let position = state.durable_len;
        state.durable_len = state.len;
        state.journaled_len = state.len;
        state.last_frame = Some(number);
        let data = std::mem::take(&mut state.copy);
        let size = std::mem::take(&mut state.copy_len);
        drop(state);

        self.table.copied_bytes.fetch_sub(size, Ordering::Relaxed);
        frame.add_append(&self.path, position, &data);
        true
    }

    /// The number of the last frame with an entry for this file, or `None` if it is not live.
    pub(super) fn last_frame(&self) -> Option<u64> {
        self.state.lock().last_frame
    }

    pub(super) fn is_live(&self) -> bool {
        self.last_frame().is_some()
    }

    /// Only the holder of the writer's lock may call this.
    pub(super) fn set_last_frame(&self, number: Option<u64>) {
        self.state.lock().last_frame = number;
    }
}

impl<F> Drop for TrackedFile<F> {
    fn drop(&mut self) {
        let copied = self.state.get_mut().copy_len;
        self.table.copied_bytes.fetch_sub(copied, Ordering::Relaxed);

        let mut paths = self.table.paths.lock();
        let entry = paths.get(&self.path);
        if entry.is_some_and(|file| file.strong_count() == 0) {
            paths.remove(&self.path);
        }
    }
}

/// Keeps files out of new frames until it is dropped.
pub(super) struct Hold<F>(Vec<Arc<TrackedFile<F>>>);

impl<F> Hold<F> {
    pub(super) fn new(files: Vec<Arc<TrackedFile<F>>>) -> Self {
        for file in &files {
            file.state.lock().holds += 1;
        }
        Self(files)
    }

    pub(super) fn files(&self) -> &[Arc<TrackedFile<F>>] {
        &self.0
    }
}

impl<F> Drop for Hold<F> {
    fn drop(&mut self) {
        for file in &self.0 {
            file.state.lock().holds -= 1;
        }
    }
}
