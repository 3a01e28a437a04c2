//! The [`Dir`] that has a journal.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::{Bug, is_injected};

use crate::directory::space::DiskFull;
use crate::fs::{Dir, DirFile, Entry, OpenMode};
use crate::journal::files::{FileTable, Hold};
use crate::journal::options::JournalOptions;
use crate::journal::writer::{Journal, SyncFor, Tracked};
use crate::partition::checkpoint::CHECKPOINT_FILE;
use crate::segment::file::SegmentFile;
use crate::sync::SyncRequest;

pub use crate::journal::writer::CheckpointNeed;

/// Whether appends to this file may go to the journal: it is a segment or a checkpoint file, inside the tree.
pub(crate) fn is_journaled(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    (name == CHECKPOINT_FILE || SegmentFile::Log.offset_in(name).is_some())
        && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

struct JournalShared<D: Dir> {
    journal: Journal<D>,
    table: Arc<FileTable<D::File>>,
}

impl<D: Dir> JournalShared<D> {
    /// Releases the files at these paths and in these directories.
    fn release(&self, paths: &[&str]) -> io::Result<Hold<D::File>> {
        self.journal.release(self.table.find(paths))
    }

    /// Runs an operation after which these paths refer to other files than before, or to none.
    fn change_names(
        &self,
        paths: &[&str],
        change: impl FnOnce(&D) -> io::Result<()>,
    ) -> io::Result<()> {
        let _hold = self.release(paths)?;
        let result = change(&self.journal.dir);
        if result.is_ok() {
            paths.iter().for_each(|path| self.table.on_unlinked(path));
        }
        result
    }
}

/// A directory tree in which [`Self::sync_files`] makes small appends to many files durable with a single sync.
///
/// The caller must run checkpoints (see [`Self::checkpoint_need`]), and must stop using the tree once
/// [`Self::failure`] is set. Create it with [`open_journal`](crate::open_journal).
pub struct JournalDir<D: Dir>(Arc<JournalShared<D>>);

/// A checkpoint that has begun (J4).
pub struct JournalCheckpoint<D: Dir> {
    oldest_needed: u64,
    files: Vec<Tracked<D>>,
}

impl<D: Dir> JournalDir<D> {
    /// Starts an empty journal. The frames of an earlier process must have been replayed.
    pub(crate) fn start(dir: D, options: JournalOptions, secret: u128) -> io::Result<Self> {
        Ok(Self(Arc::new(JournalShared {
            journal: Journal::start(dir, options, secret)?,
            table: Arc::new(FileTable::new(options)),
        })))
    }

    /// Why the node must stop, if a sync of the journal or of a live file has failed. Acknowledged records may then be
    /// in the journal alone, and only the next start can restore them (J7).
    pub fn failure(&self) -> Option<&str> {
        self.0.journal.failure.get().map(String::as_str)
    }

    /// Makes the requests durable: through the journal where possible, and otherwise directly, one after the other.
    /// Returns their results in the same order. An error means what it means for [`DirFile::sync_data`].
    pub fn sync_files(&self, requests: &[&SyncRequest<Self>]) -> Vec<io::Result<()>> {
        let finish = |(request, result): (&&SyncRequest<Self>, _)| match (result, &request.folder) {
            (None, _) => request.run(self),
            (Some(Ok(())), Some(folder)) if is_injected(Bug::JournalNewName) => {
                self.sync_dir(folder)
            }
            (Some(result), _) => result,
        };
        let results = self.write_to_journal(requests);
        requests.iter().zip(results).map(finish).collect()
    }

    /// Writes one frame for the requests that can use the journal. The result for each of the others is `None`.
    pub(crate) fn write_to_journal(
        &self,
        requests: &[&SyncRequest<Self>],
    ) -> Vec<Option<io::Result<()>>> {
        let mut files = Vec::new();
        let mut ranges = Vec::with_capacity(requests.len());
        for request in requests {
            ranges.push(request.can_use_journal().then(|| {
                let start = files.len();
                files.extend(request.files.iter().filter_map(|file| file.tracked()));
                start..files.len()
            }));
        }

        let result = self.0.journal.flush(&files);
        let result_of = |range: std::ops::Range<usize>| match &result {
            Ok(is_durable) => (!is_durable[range].contains(&false)).then_some(Ok(())),
            Err(error) => Some(Err(io::Error::new(error.kind(), error.to_string()))),
        };
        ranges.into_iter().map(|range| result_of(range?)).collect()
    }

    /// How soon a checkpoint should begin. Waits for the frame that is being written, if there is one.
    pub fn checkpoint_need(&self) -> CheckpointNeed {
        self.0.journal.checkpoint_need()
    }

    /// Begins a checkpoint, which makes all frames that exist now unnecessary. Flushes can continue in the meantime.
    pub fn begin_checkpoint(&self) -> JournalCheckpoint<D> {
        let (oldest_needed, files) = self.0.journal.begin_checkpoint();
        JournalCheckpoint {
            oldest_needed,
            files,
        }
    }

    /// Lets `sync` run the requests that sync the checkpoint's files. The next two frames then announce the checkpoint.
    ///
    /// # Errors
    /// A failed sync, which also sets [`Self::failure`].
    pub fn sync_checkpoint(
        &self,
        checkpoint: JournalCheckpoint<D>,
        sync: impl FnOnce(Vec<SyncRequest<Self>>) -> Vec<io::Result<()>>,
    ) -> io::Result<()> {
        let request = |file| SyncRequest {
            files: vec![Arc::new(self.file(Handle::ForCheckpoint(file)))],
            folder: None,
        };
        let results = sync(checkpoint.files.into_iter().map(request).collect());
        results.into_iter().collect::<io::Result<()>>()?;

        self.0
            .journal
            .on_checkpoint_synced(checkpoint.oldest_needed);
        Ok(())
    }

    /// Writes those of the two frames after a checkpoint that flushes have not written yet. This frees the space of the
    /// older frames.
    ///
    /// # Errors
    /// A disk error. Unless it sets [`Self::failure`], the next checkpoint tries again.
    pub fn seal_checkpoint(&self) -> io::Result<()> {
        self.0.journal.seal_checkpoint()
    }

    /// Syncs all live files and leaves an empty journal (J8). Must be called after the last flush.
    ///
    /// # Errors
    /// A disk error. The shutdown is then not clean.
    pub fn close(&self) -> io::Result<()> {
        self.0.journal.close()
    }

    fn file(&self, handle: Handle<D>) -> JournalFile<D> {
        JournalFile {
            shared: Arc::clone(&self.0),
            handle,
        }
    }
}

impl<D: Dir> SyncRequest<JournalDir<D>> {
    /// Whether a frame could make this request durable (J1). Never waits for the disk.
    pub(crate) fn can_use_journal(&self) -> bool {
        // Replay finds a file by its name, so the name must be durable before the file's first entry is.
        (self.folder.is_none() || is_injected(Bug::JournalNewName))
            && self
                .files
                .iter()
                .all(|file| file.tracked().is_some_and(|file| file.can_use_journal()))
    }
}

impl<D: Dir> Dir for JournalDir<D> {
    type File = JournalFile<D>;

    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Self::File> {
        let open = || self.0.journal.dir.open(path, mode);
        let handle = match mode {
            OpenMode::Append if is_journaled(path) => {
                Handle::Appending(self.0.table.get_or_open(path, open)?)
            }
            OpenMode::Overwrite if is_journaled(path) => {
                Handle::Overwriting(open()?, path.to_owned())
            }
            _ => Handle::Plain(open()?),
        };
        Ok(self.file(handle))
    }

    fn threads(&self) -> usize {
        self.0.journal.dir.threads()
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        self.0.journal.dir.create_dir(path)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        self.0.journal.dir.sync_dir(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.change_names(&[from, to], |dir| dir.rename(from, to))
    }

    fn remove_file(&self, path: &str) -> io::Result<()> {
        self.0.change_names(&[path], |dir| dir.remove_file(path))
    }

    fn remove_dir_all(&self, path: &str) -> io::Result<()> {
        self.0.change_names(&[path], |dir| dir.remove_dir_all(path))
    }

    fn list(&self, path: &str) -> io::Result<Vec<Entry>> {
        self.0.journal.dir.list(path)
    }

    fn sync_all(&self, files: &[&Self::File]) -> bool {
        let inner_files: Vec<_> = files.iter().map(|file| file.inner()).collect();
        let tracked: Vec<_> = files.iter().filter_map(|file| file.tracked()).collect();
        self.0.journal.sync_all(&inner_files, &tracked)
    }

    fn prepare_renames(&self, paths: &[&str]) -> io::Result<()> {
        self.0.release(paths).map(drop)
    }

    fn claim_space(&self, bytes: u64) -> Result<(), DiskFull> {
        self.0.journal.dir.claim_space(bytes)
    }
}

enum Handle<D: Dir> {
    Appending(Tracked<D>),
    /// A live file that a checkpoint syncs.
    ForCheckpoint(Tracked<D>),
    /// Writes in place to the file at this path, which may be tracked through another handle.
    Overwriting(D::File, String),
    Plain(D::File),
}

/// A file of a [`JournalDir`].
pub struct JournalFile<D: Dir> {
    shared: Arc<JournalShared<D>>,
    handle: Handle<D>,
}

impl<D: Dir> JournalFile<D> {
    fn tracked(&self) -> Option<&Tracked<D>> {
        match &self.handle {
            Handle::Appending(file) | Handle::ForCheckpoint(file) => Some(file),
            Handle::Overwriting(..) | Handle::Plain(_) => None,
        }
    }

    fn inner(&self) -> &D::File {
        match &self.handle {
            Handle::Appending(file) | Handle::ForCheckpoint(file) => &file.inner,
            Handle::Overwriting(file, _) | Handle::Plain(file) => file,
        }
    }

    /// Changes existing content, which a replay must not undo (J5).
    fn modify(&self, change: impl FnOnce(&D::File) -> io::Result<()>) -> io::Result<()> {
        let files = match &self.handle {
            Handle::Appending(file) | Handle::ForCheckpoint(file) => vec![Arc::clone(file)],
            Handle::Overwriting(_, path) => self.shared.table.find(&[path]),
            Handle::Plain(_) => Vec::new(),
        };
        let hold = self.shared.journal.release(files)?;
        let result = change(self.inner());
        hold.files().iter().for_each(|file| file.on_modified());
        result
    }
}

impl<D: Dir> DirFile for JournalFile<D> {
    fn append(&self, parts: &[&[u8]]) -> io::Result<()> {
        match self.tracked() {
            Some(file) => file.append(parts),
            None => self.modify(|file| file.append(parts)),
        }
    }

    fn append_shared(&self, parts: &[Bytes]) -> io::Result<()> {
        match self.tracked() {
            Some(file) => file.append_shared(parts),
            None => self.modify(|file| file.append_shared(parts)),
        }
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.modify(|file| file.write_at(bytes, at))
    }

    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        self.inner().read_at(buf, at)
    }

    fn len(&self) -> io::Result<u64> {
        self.inner().len()
    }

    fn sync_data(&self) -> io::Result<()> {
        let requester = match self.handle {
            Handle::ForCheckpoint(_) => SyncFor::Journal,
            _ => SyncFor::Owner,
        };
        match self.tracked() {
            Some(file) => self.shared.journal.sync_file(file, requester),
            None => self.inner().sync_data(),
        }
    }

    fn prepare_replacement(&self) -> bool {
        self.tracked().is_none_or(|file| {
            file.bypass_journal();
            !file.is_live()
        })
    }

    fn forget_cached(&self, bytes: u64) {
        self.inner().forget_cached(bytes);
    }

    fn shrink_removed(&self, bytes: u64) -> bool {
        self.inner().shrink_removed(bytes)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.modify(|file| file.truncate(len))
    }
}
