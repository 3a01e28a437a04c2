//! An in-memory disk that fails like a real one.
//!
//! Killing a process loses nothing. A power loss may lose any suffix of a file's unsynced writes, tear one write in the
//! middle, and lose directory entries independently of file contents.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_log::{
    Dir, DirFile, DiskFull, Entry, JournalCheckpoint, JournalContents, JournalDir, JournalOptions,
    OpenMode, SyncRequest,
};
use rand::RngExt;
use rand::rngs::StdRng;

/// The unit in which bytes reach the disk atomically. It is smaller than a real page, because the files are small too.
const PAGE: usize = 64;

/// The size of the blocks of a simulated journal.
pub(crate) const JOURNAL_BLOCK: usize = PAGE;

/// The error number of a sector that the medium cannot read.
pub(crate) const EIO: i32 = 5;

/// A disk as a running process uses it.
pub(crate) type NodeDisk = JournalDir<SimDisk>;

/// Draws limits for a journal that every run reaches.
pub(crate) fn small_journal(rng: &mut StdRng, capacity_bytes: Range<u64>) -> JournalOptions {
    JournalOptions {
        capacity_bytes: rng.random_range(capacity_bytes),
        block_bytes: JOURNAL_BLOCK as u32,
        max_file_bytes: rng.random_range(200..1_000),
        max_copied_bytes: rng.random_range(100..4_000),
        max_live_files: rng.random_range(2..20),
        sync_threads: 1,
    }
}

/// Syncs the files of a checkpoint on this thread.
pub(crate) fn sync_checkpoint(
    disk: &NodeDisk,
    checkpoint: JournalCheckpoint<SimDisk>,
) -> io::Result<()> {
    let run = |request: SyncRequest<NodeDisk>| request.run(disk);
    disk.sync_checkpoint(checkpoint, |requests| {
        requests.into_iter().map(run).collect()
    })
}

type InodeNumber = usize;

enum Write {
    At(usize, Vec<u8>),
    Truncate(usize),
}

#[derive(Default)]
struct InodeData {
    /// The content in the page cache, which processes read.
    cached: Vec<u8>,
    /// The content that survives any power loss.
    durable: Vec<u8>,
    /// Writes since the last sync, in order.
    pending: Vec<Write>,
}

impl InodeData {
    /// Whether the page cache has content that even a successful sync would not write.
    fn has_dropped_writes(&self) -> bool {
        let mut synced = self.durable.clone();
        for write in &self.pending {
            apply(&mut synced, write);
        }
        synced != self.cached
    }
}

enum NameChange {
    Folder(String),
    Link(String, InodeNumber),
    Unlink(String),
    Rename(String, String),
    RenameFolder(String, String),
}

#[derive(Clone, Default)]
struct DirectoryTree {
    folders: BTreeSet<String>,
    files: BTreeMap<String, InodeNumber>,
}

#[derive(Default)]
struct DiskState {
    contents: Vec<InodeData>,
    cached: DirectoryTree,
    durable: DirectoryTree,
    /// Changes to directories that have not been synced yet, in order.
    pending: Vec<NameChange>,
    failing_syncs: u32,
    /// Whether only the reserved space is free.
    is_full: bool,
    /// How many more changes the process makes before it is killed.
    changes_left: Option<u32>,
    /// Whether the process was killed, after which all changes fail.
    is_killed: bool,
    /// See [`SimDisk::take_syncs`].
    syncs: u32,
    flipped_bit: Option<FlippedBit>,
    /// See [`SimDisk::fail_reads_in`].
    unreadable: BTreeSet<InodeNumber>,
}

/// A bit that has flipped while the process runs.
#[derive(Clone, Copy)]
struct FlippedBit {
    inode: InodeNumber,
    byte: usize,
    bit: u32,
    /// Whether the bit has also flipped on the disk, and not only in the page cache.
    is_durable: bool,
}

impl DiskState {
    fn flip(&mut self, flipped: FlippedBit) {
        let content = &mut self.contents[flipped.inode];
        let durable = flipped.is_durable.then_some(&mut content.durable);
        for bytes in [&mut content.cached].into_iter().chain(durable) {
            if let Some(byte) = bytes.get_mut(flipped.byte) {
                *byte ^= 1 << flipped.bit;
            }
        }
    }
}

/// A machine's disk. Clones share its state.
#[derive(Clone, Default)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

/// A file on a [`SimDisk`].
pub struct SimFile {
    disk: SimDisk,
    inode: InodeNumber,
}

/// Normalizes a path: `./a` becomes `a`, and `.` becomes the empty path of the root.
fn normalize(path: &str) -> &str {
    match path.strip_prefix("./") {
        Some(rest) => rest,
        None if path == "." => "",
        None => path,
    }
}

fn folder_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}

fn is_within(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder)
        .is_some_and(|rest| rest.starts_with('/'))
}

fn apply(content: &mut Vec<u8>, write: &Write) {
    match write {
        Write::Truncate(len) => content.truncate(*len),
        Write::At(at, bytes) => {
            let end = at + bytes.len();
            if content.len() < end {
                content.resize(end, 0);
            }
            content[*at..end].copy_from_slice(bytes);
        }
    }
}

impl NameChange {
    fn is_in(&self, folder: &str) -> bool {
        let path = match self {
            Self::Folder(path)
            | Self::Link(path, _)
            | Self::Unlink(path)
            | Self::Rename(path, _)
            | Self::RenameFolder(path, _) => path,
        };
        folder_of(path) == folder
    }

    fn apply(&self, names: &mut DirectoryTree) {
        match self {
            Self::Folder(path) => {
                names.folders.insert(path.clone());
            }
            Self::Link(path, inode) => {
                names.files.insert(path.clone(), *inode);
            }
            Self::Unlink(path) => {
                names.files.remove(path);
            }
            Self::Rename(from, to) => {
                if let Some(inode) = names.files.remove(from) {
                    names.files.insert(to.clone(), inode);
                }
            }
            Self::RenameFolder(from, to) => {
                if names.folders.remove(from) {
                    names.folders.insert(to.clone());
                }
                let paths: Vec<String> = names
                    .files
                    .keys()
                    .filter(|path| is_within(path, from))
                    .cloned()
                    .collect();
                for path in paths {
                    if let Some(inode) = names.files.remove(&path) {
                        names.files.insert(moved_path(&path, from, to), inode);
                    }
                }
            }
        }
    }

    /// Adapts a pending change to a renamed folder.
    fn move_to(&mut self, from: &str, to: &str) {
        let paths: &mut [&mut String] = match self {
            Self::Folder(a) | Self::Link(a, _) | Self::Unlink(a) => &mut [a],
            Self::Rename(a, b) => &mut [a, b],
            Self::RenameFolder(..) => &mut [],
        };
        for path in paths {
            if is_within(path, from) {
                **path = moved_path(path, from, to);
            }
        }
    }
}

fn moved_path(path: &str, from: &str, to: &str) -> String {
    format!("{to}{}", &path[from.len()..])
}

impl DiskState {
    fn change(&mut self, change: NameChange) {
        change.apply(&mut self.cached);
        self.pending.push(change);
    }

    /// Counts a change, and fails if the process is killed before it.
    fn begin_change(&mut self) -> io::Result<()> {
        self.is_killed |= self.changes_left == Some(0);
        if self.is_killed {
            return Err(io::Error::other("the process was killed"));
        }
        self.changes_left = self.changes_left.map(|left| left - 1);
        Ok(())
    }

    fn begin_sync(&mut self) -> io::Result<()> {
        self.begin_change()?;
        self.syncs += 1;
        if self.failing_syncs > 0 {
            self.failing_syncs -= 1;
            return Err(io::Error::other("simulated failure of a sync"));
        }
        Ok(())
    }
}

impl SimDisk {
    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the next `count` syncs fail. Like the kernel, a failed sync drops the dirty pages.
    pub fn fail_syncs(&self, count: u32) {
        self.state().failing_syncs = count;
    }

    /// Lets all reads of a folder's files fail with `EIO`, until [`Self::allow_reads`].
    pub(crate) fn fail_reads_in(&self, folder: &str) {
        let mut state = self.state();
        let files = state.cached.files.iter();
        let files = files.filter(|(path, _)| is_within(path, folder));
        state.unreadable = files.map(|(_, inode)| *inode).collect();
    }

    pub(crate) fn allow_reads(&self) {
        self.state().unreadable.clear();
    }

    /// Kills the process that uses the disk at the change after the next `changes`.
    pub fn kill_after(&self, changes: u32) {
        self.state().changes_left = Some(changes);
    }

    /// Whether the process was killed by [`Self::kill_after`].
    pub fn is_killed(&self) -> bool {
        self.state().is_killed
    }

    /// Lets a new process use the disk after a kill.
    pub fn revive(&self) {
        let mut state = self.state();
        state.is_killed = false;
        state.changes_left = None;
    }

    /// Returns the number of syncs since the last call.
    pub fn take_syncs(&self) -> u32 {
        std::mem::take(&mut self.state().syncs)
    }

    /// Fills the disk, or frees space again.
    pub fn set_full(&self, is_full: bool) {
        self.state().is_full = is_full;
    }

    /// An independent copy, like a backup of a stopped machine.
    pub fn copy(&self) -> Self {
        let state = self.state();
        let copy = |content: &InodeData| InodeData {
            cached: content.cached.clone(),
            durable: content.cached.clone(),
            pending: Vec::new(),
        };
        Self(Arc::new(Mutex::new(DiskState {
            contents: state.contents.iter().map(copy).collect(),
            cached: state.cached.clone(),
            durable: state.cached.clone(),
            pending: Vec::new(),
            ..DiskState::default()
        })))
    }

    /// Cuts the power: keeps a random part of the unsynced writes, of which one may be torn at any page.
    pub fn lose_power(&self, rng: &mut StdRng) {
        let mut state = self.state();
        state.failing_syncs = 0;
        let pending = std::mem::take(&mut state.pending);
        let surviving_count = rng.random_range(0..=pending.len());
        for change in &pending[..surviving_count] {
            change.apply(&mut state.durable);
        }

        let folders = state.durable.folders.clone();
        state.durable.files.retain(|path, _| {
            let folder = folder_of(path);
            folder.is_empty() || folders.contains(folder)
        });
        state.cached = state.durable.clone();

        for content in &mut state.contents {
            let pending = std::mem::take(&mut content.pending);
            if pending.is_empty() {
                // After a failed sync the dropped pages are in the cache only.
                if content.cached != content.durable {
                    content.cached.clone_from(&content.durable);
                }
                continue;
            }

            let surviving_count = rng.random_range(0..=pending.len());
            for write in &pending[..surviving_count] {
                apply(&mut content.durable, write);
            }

            if let Some(Write::At(at, bytes)) = pending.get(surviving_count) {
                // The write in progress: any of its pages may have reached the disk.
                let size = rng.random_range(0..=bytes.len());
                for (page, written) in bytes[..size].chunks(PAGE).enumerate() {
                    let position = at + page * PAGE;
                    let surviving_bytes = if rng.random_bool(0.7) { written } else { &[] };
                    apply(
                        &mut content.durable,
                        &Write::At(position, surviving_bytes.to_vec()),
                    );
                }
            }
            content.cached.clone_from(&content.durable);
        }
    }

    /// Visits the name and durable content of a folder's files in the order of their names, starting at `from`.
    pub fn visit_durable_files(
        &self,
        folder: &str,
        from: &str,
        mut visit: impl FnMut(&str, &[u8]),
    ) {
        let state = self.state();
        if !state.durable.folders.contains(folder) {
            return;
        }

        let first = format!("{folder}/{from}");
        for (path, inode) in state.durable.files.range(first..) {
            if !is_within(path, folder) {
                return;
            }
            visit(&path[folder.len() + 1..], &state.contents[*inode].durable);
        }
    }

    /// Like [`Self::visit_durable_files`], but with the durable frames of the journal laid over the files.
    pub(crate) fn visit_durable_files_with_journal(
        &self,
        folder: &str,
        from: &str,
        mut visit: impl FnMut(&str, &[u8]),
    ) {
        let journal = self.durable_journal();
        self.visit_durable_files(folder, from, |name, bytes| {
            let Some(extents) = journal.files.get(&format!("{folder}/{name}")) else {
                return visit(name, bytes);
            };

            let mut bytes = bytes.to_vec();
            for extent in extents {
                apply(
                    &mut bytes,
                    &Write::At(extent.position as usize, extent.data.clone()),
                );
            }
            visit(name, &bytes);
        });
    }

    fn durable_journal(&self) -> JournalContents {
        let state = self.state();
        let mut copy = DiskState::default();
        for name in ["journal", "journal-key"] {
            if let Some(inode) = state.durable.files.get(name) {
                copy.cached
                    .files
                    .insert(name.to_owned(), copy.contents.len());
                copy.contents.push(InodeData {
                    cached: state.contents[*inode].durable.clone(),
                    ..InodeData::default()
                });
            }
        }
        JournalContents::read(&Self(Arc::new(Mutex::new(copy)))).expect("reads do not fail")
    }

    /// Whether a failed sync has dropped writes to a file that has entries in the journal. No later sync writes those
    /// bytes, so only a replay can make them durable (J7).
    pub(crate) fn needs_replay_after_failed_sync(&self) -> bool {
        let journal = self.durable_journal();
        let state = self.state();
        journal.files.keys().any(|path| {
            let inode = state.cached.files.get(path);
            inode.is_some_and(|inode| state.contents[*inode].has_dropped_writes())
        })
    }

    /// Whether a power loss would leave this file as it is.
    pub(crate) fn is_synced(&self, path: &str) -> bool {
        let state = self.state();
        state.cached.files.get(path).is_some_and(|inode| {
            let content = &state.contents[*inode];
            content.pending.is_empty() && content.cached == content.durable
        })
    }

    /// Copies the names and durable contents of a folder's files.
    pub fn durable_files(&self, folder: &str) -> Vec<(String, Vec<u8>)> {
        let mut files = Vec::new();
        self.visit_durable_files(folder, "", |name, bytes| {
            files.push((name.to_owned(), bytes.to_vec()));
        });
        files
    }

    /// A file's bytes as processes read them.
    pub fn bytes_of(&self, path: &str) -> Vec<u8> {
        let state = self.state();
        let inode = state.cached.files.get(path);
        inode.map_or_else(Vec::new, |number| state.contents[*number].cached.clone())
    }

    /// Flips one bit of a file, on the disk and in the page cache.
    pub fn flip(&self, path: &str, byte: usize, bit: u32) {
        let mut state = self.state();
        if let Some(inode) = state.cached.files.get(path).copied() {
            let flipped = FlippedBit {
                inode,
                byte,
                bit,
                is_durable: byte < state.contents[inode].durable.len(),
            };
            state.flip(flipped);
            state.flipped_bit = Some(flipped);
        }
    }

    /// Runs `visit` as if the last flipped bit were intact. The replica still counts as having the affected records,
    /// because it can repair them.
    pub(crate) fn without_bit_rot<T>(&self, visit: impl FnOnce() -> T) -> T {
        let flip = || {
            let mut state = self.state();
            if let Some(flipped_bit) = state.flipped_bit {
                state.flip(flipped_bit);
            }
        };
        flip();
        let result = visit();
        flip();
        result
    }

    /// Restores the last flipped bit.
    pub(crate) fn undo_bit_rot(&self) {
        let mut state = self.state();
        if let Some(flipped_bit) = state.flipped_bit.take() {
            state.flip(flipped_bit);
        }
    }

    /// Stops tracking the flipped bit, because it is repaired or counts as damage that the next start finds.
    pub(crate) fn forget_bit_rot(&self) {
        self.state().flipped_bit = None;
    }
}

impl Dir for SimDisk {
    type File = SimFile;

    fn open(&self, path: &str, mode: OpenMode) -> io::Result<SimFile> {
        let path = normalize(path);
        let mut state = self.state();
        let inode = match (state.cached.files.get(path).copied(), mode) {
            (Some(inode), _) => inode,
            (None, OpenMode::Read | OpenMode::Overwrite) => {
                return Err(io::ErrorKind::NotFound.into());
            }
            (None, OpenMode::Append) => {
                let folder = folder_of(path);
                if !folder.is_empty() && !state.cached.folders.contains(folder) {
                    return Err(io::ErrorKind::NotFound.into());
                }
                state.begin_change()?;
                let inode = state.contents.len();
                state.contents.push(InodeData::default());
                state.change(NameChange::Link(path.to_owned(), inode));
                inode
            }
        };
        drop(state);
        Ok(SimFile {
            disk: self.clone(),
            inode,
        })
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        let path = normalize(path);
        let mut state = self.state();
        state.begin_change()?;
        for (at, _) in path.match_indices('/').chain([(path.len(), "")]) {
            if !state.cached.folders.contains(&path[..at]) {
                state.change(NameChange::Folder(path[..at].to_owned()));
            }
        }
        Ok(())
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        let path = normalize(path);
        let mut state = self.state();
        state.begin_sync()?;
        let pending = std::mem::take(&mut state.pending);
        // This model identifies folders by name, so the rename that has freed this name must become durable first.
        let frees_name = |change: &NameChange| matches!(change, NameChange::RenameFolder(from, _) if from == path);
        let parent = if pending.iter().any(frees_name) {
            path.rsplit_once('/')
        } else {
            None
        };
        for change in pending {
            if change.is_in(path) || parent.is_some_and(|(folder, _)| change.is_in(folder)) {
                change.apply(&mut state.durable);
            } else {
                state.pending.push(change);
            }
        }
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let from = normalize(from);
        let to = normalize(to);
        let mut state = self.state();
        state.begin_change()?;

        if state.cached.folders.contains(from) {
            for change in &mut state.pending {
                change.move_to(from, to);
            }
            state.change(NameChange::RenameFolder(from.to_owned(), to.to_owned()));
        } else if state.cached.files.contains_key(from) {
            state.change(NameChange::Rename(from.to_owned(), to.to_owned()));
        } else {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(())
    }

    fn remove_file(&self, path: &str) -> io::Result<()> {
        let path = normalize(path);
        let mut state = self.state();
        if !state.cached.files.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.begin_change()?;
        state.change(NameChange::Unlink(path.to_owned()));
        Ok(())
    }

    fn remove_dir_all(&self, _path: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn list(&self, path: &str) -> io::Result<Vec<Entry>> {
        let path = normalize(path);
        let state = self.state();
        let prefix = match path {
            "" => String::new(),
            _ => format!("{path}/"),
        };
        let child = |full_path: &str| {
            let name = full_path.strip_prefix(&prefix)?;
            (!name.is_empty() && !name.contains('/')).then(|| name.to_owned())
        };
        let later_folders = state.cached.folders.range(prefix.clone()..);
        let folders = later_folders.take_while(|full_path| full_path.starts_with(&prefix));
        let later_files = state.cached.files.range(prefix.clone()..);
        let files = later_files.take_while(|(full_path, _)| full_path.starts_with(&prefix));
        let mut entries: Vec<Entry> = folders
            .map(|full_path| (full_path, true))
            .chain(files.map(|(full_path, _)| (full_path, false)))
            .filter_map(|(full_path, is_dir)| child(full_path).map(|name| Entry { name, is_dir }))
            .collect();
        entries.sort();
        Ok(entries)
    }

    /// Threads would make the order of the changes depend on more than the seed.
    fn threads(&self) -> usize {
        1
    }

    fn claim_space(&self, _bytes: u64) -> Result<(), DiskFull> {
        if self.state().is_full {
            Err(DiskFull {
                free: 1,
                reserve: 1,
            })
        } else {
            Ok(())
        }
    }
}

impl DirFile for SimFile {
    fn append(&self, parts: &[&[u8]]) -> io::Result<()> {
        let mut state = self.disk.state();
        state.begin_change()?;
        let content = &mut state.contents[self.inode];
        let write = Write::At(content.cached.len(), parts.concat());
        apply(&mut content.cached, &write);
        content.pending.push(write);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.begin_change()?;
        let content = &mut state.contents[self.inode];
        let write = Write::At(at as usize, bytes.to_vec());
        apply(&mut content.cached, &write);
        content.pending.push(write);
        Ok(())
    }

    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let state = self.disk.state();
        if state.unreadable.contains(&self.inode) {
            return Err(io::Error::from_raw_os_error(EIO));
        }

        let cached = &state.contents[self.inode].cached;
        let from = cached.len().min(at as usize);
        let len = buf.len().min(cached.len() - from);
        buf[..len].copy_from_slice(&cached[from..from + len]);
        Ok(len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state().contents[self.inode].cached.len() as u64)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        let synced = state.begin_sync();
        if state.is_killed {
            return synced;
        }

        let content = &mut state.contents[self.inode];
        let pending = std::mem::take(&mut content.pending);
        if synced.is_ok() {
            for write in &pending {
                apply(&mut content.durable, write);
            }
        }
        synced
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.begin_change()?;
        let content = &mut state.contents[self.inode];
        let write = Write::Truncate(len as usize);
        apply(&mut content.cached, &write);
        content.pending.push(write);
        let is_truncated =
            |flipped: &FlippedBit| flipped.inode == self.inode && flipped.byte >= len as usize;
        state.flipped_bit = state.flipped_bit.filter(|flipped| !is_truncated(flipped));
        Ok(())
    }
}
