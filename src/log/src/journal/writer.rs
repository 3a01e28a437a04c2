//! Writes frames, and decides when a file stops being live: after a checkpoint (J4), a release (J5), or when the journal
//! is emptied (J8).

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_types::{Bug, is_injected};
use tracing::{error, warn};

use crate::fs::{Dir, DirFile, OpenMode};
use crate::journal::files::{Hold, TrackedFile};
use crate::journal::frame::FrameBuilder;
use crate::journal::key::{JOURNAL_FILE, JournalKey, create_journal_file};
use crate::journal::options::JournalOptions;
use crate::journal::ring::Ring;
use crate::parallel::parallel_map;
use crate::sync::SYNC_ALL_ABOVE;

/// The largest frame buffer that is kept for reuse.
const MAX_KEPT_BUFFER: usize = 2 << 20;

pub(super) type Tracked<D> = Arc<TrackedFile<<D as Dir>::File>>;

/// How soon the journal needs a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckpointNeed {
    /// Nothing has been flushed to the journal since the last one began.
    None,
    /// Within a few seconds.
    Soon,
    /// Half of the journal has been filled since the last one began.
    Urgent,
}

/// The result of writing a frame.
#[derive(PartialEq, Eq)]
enum FrameOutcome {
    Durable,
    /// Nothing was written.
    NoRoom,
    /// A start may or may not find the frame.
    WriteFailed,
}

struct WriterState<D: Dir> {
    key: JournalKey,
    ring: Ring,
    live: BTreeMap<Arc<str>, Tracked<D>>,
    /// Whether no frame may be written until the journal has been emptied. After a failed write of a frame or a key,
    /// it is unknown what a start would find.
    must_empty: bool,
    needs_checkpoint: bool,
    bytes_since_checkpoint: u64,
    /// The buffer of the last frame. Allocating a large one for each frame costs page faults.
    buffer: Vec<u8>,
}

impl<D: Dir> WriterState<D> {
    fn new_frame(&mut self) -> FrameBuilder {
        FrameBuilder::new(std::mem::take(&mut self.buffer))
    }

    /// Only the files that have an entry in the frame with this number or a later one remain live.
    fn retire_before(&mut self, number: u64) {
        self.live.retain(|_, file| {
            let is_live = file.last_frame() >= Some(number);
            if !is_live {
                file.set_last_frame(None);
            }
            is_live
        });
    }
}

/// The requester of the sync of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncFor {
    Owner,
    Journal,
}

pub(super) struct Journal<D: Dir> {
    pub(super) dir: D,
    options: JournalOptions,
    file: D::File,
    /// Held while a frame is written and synced, so that only the newest frame can be torn (J9).
    writer: Mutex<WriterState<D>>,
    /// Held while the journal is emptied.
    emptying: Mutex<()>,
    /// The failed sync after which nothing may count as durable anymore (J7).
    pub(super) failure: OnceLock<String>,
}

impl<D: Dir> Journal<D> {
    /// Discards all frames of an earlier process, which must have been replayed.
    pub(super) fn start(dir: D, options: JournalOptions, secret: u128) -> io::Result<Self> {
        create_journal_file(&dir)?;
        let mut key = JournalKey {
            secret,
            block_bytes: options.block_bytes,
        };
        if is_injected(Bug::KeepJournalKey) {
            key = JournalKey::read(&dir)?.unwrap_or(key);
        }
        key.write(&dir)?;

        let file = dir.open(JOURNAL_FILE, OpenMode::Overwrite)?;
        file.truncate(0)?;
        let writer = WriterState {
            key,
            ring: Ring::new(options.capacity_bytes),
            live: BTreeMap::new(),
            must_empty: false,
            needs_checkpoint: false,
            bytes_since_checkpoint: 0,
            buffer: Vec::new(),
        };
        Ok(Self {
            dir,
            options,
            file,
            writer: Mutex::new(writer),
            emptying: Mutex::new(()),
            failure: OnceLock::new(),
        })
    }

    fn check_usable(&self) -> io::Result<()> {
        match self.failure.get() {
            Some(failure) => Err(io::Error::other(failure.clone())),
            None => Ok(()),
        }
    }

    /// Records a failure that stops the node, and passes the error on.
    fn fail(&self, what: &str, error: io::Error) -> io::Error {
        self.failure.get_or_init(|| {
            error!(%error, "cannot sync {what}, so the node must stop");
            format!(
                "cannot sync {what}: {error}; check the disk and start the node again, which restores the \
                 acknowledged records from the journal"
            )
        });
        error
    }

    /// Syncs a file directly. A failure stops the node if the file is live, or if the journal itself has asked for the
    /// sync, because the file's owner would then never see the error (J7).
    pub(super) fn sync_file(&self, file: &Tracked<D>, requester: SyncFor) -> io::Result<()> {
        let is_for_journal = requester == SyncFor::Journal;
        let _guard = file.sync_lock.lock();
        self.check_usable()?;
        if is_for_journal && !file.has_unsynced_entries() {
            return Ok(());
        }

        let mark = file.begin_sync();
        let Err(error) = file.inner.sync_data() else {
            file.on_synced(mark);
            return Ok(());
        };

        // From here on, the file cannot become live.
        file.require_sync();
        if is_for_journal && is_injected(Bug::IgnoreLiveSyncError) {
            Ok(())
        } else if is_for_journal || file.is_live() {
            Err(self.fail(&file.path, error))
        } else {
            Err(error)
        }
    }

    /// See [`Dir::sync_all`]. `tracked` are those of the `files` that are tracked.
    pub(super) fn sync_all(&self, files: &[&D::File], tracked: &[&Tracked<D>]) -> bool {
        let marks: Vec<_> = tracked.iter().map(|file| file.begin_sync()).collect();
        let is_synced = self.dir.sync_all(files) && self.check_usable().is_ok();
        if is_synced {
            for (file, mark) in tracked.iter().zip(marks) {
                file.on_synced(mark);
            }
        }
        is_synced
    }

    fn sync_live_files(&self, files: Vec<&Tracked<D>>) -> io::Result<()> {
        let inner_files: Vec<_> = files.iter().map(|file| &file.inner).collect();
        if files.len() > SYNC_ALL_ABOVE && self.sync_all(&inner_files, &files) {
            return Ok(());
        }

        let sync = |file| self.sync_file(file, SyncFor::Journal);
        let results = parallel_map(files, self.options.sync_threads, sync);
        results.into_iter().collect()
    }

    fn write_frame(
        &self,
        writer: &mut WriterState<D>,
        frame: FrameBuilder,
    ) -> io::Result<FrameOutcome> {
        self.check_usable()?;
        if writer.must_empty {
            return Ok(FrameOutcome::NoRoom);
        }

        let ring = &mut writer.ring;
        let bytes = frame.finish(writer.key, ring.next_number(), ring.oldest_needed());
        let size = bytes.len() as u64;
        let Some(position) = ring.place(size, |growth| self.dir.claim_space(growth).is_ok()) else {
            return Ok(FrameOutcome::NoRoom);
        };

        if let Err(error) = self.file.write_at(&bytes, position) {
            warn!(%error, "cannot write to the journal, so logs are synced directly for a few seconds");
            writer.must_empty = true;
            return Ok(FrameOutcome::WriteFailed);
        }
        let result = self.file.sync_data();
        result.map_err(|error| self.fail(JOURNAL_FILE, error))?;

        if bytes.capacity() <= MAX_KEPT_BUFFER {
            writer.buffer = bytes;
        }

        let previous_oldest = ring.oldest_retained();
        ring.on_written(position..position + size);
        let oldest = ring.oldest_retained();
        writer.bytes_since_checkpoint += size;
        if oldest > previous_oldest {
            writer.retire_before(oldest);
        }
        Ok(FrameOutcome::Durable)
    }

    fn write_empty_frame(&self, writer: &mut WriterState<D>) -> io::Result<FrameOutcome> {
        let frame = writer.new_frame();
        self.write_frame(writer, frame)
    }

    /// Writes one frame with everything that is not durable in these files. Returns for each file whether it is durable
    /// now. The others need a direct sync.
    pub(super) fn flush(&self, files: &[&Tracked<D>]) -> io::Result<Vec<bool>> {
        let mut writer = self.writer.lock();
        self.check_usable()?;

        let number = writer.ring.next_number();
        let mut frame = writer.new_frame();
        let mut added = Vec::with_capacity(files.len());
        let mut is_durable = Vec::with_capacity(files.len());
        for &file in files {
            let previous_frame = file.last_frame();
            let previous_len = frame.len();
            let may_be_live =
                previous_frame.is_some() || writer.live.len() < self.options.max_live_files;
            is_durable.push(may_be_live && file.add_to_frame(&mut frame, number));

            if frame.len() > previous_len {
                added.push((file, previous_frame));
                if previous_frame.is_none() {
                    writer.live.insert(Arc::clone(&file.path), Arc::clone(file));
                }
            }
        }
        if frame.is_empty() {
            return Ok(is_durable);
        }

        let outcome = self.write_frame(&mut writer, frame)?;
        writer.needs_checkpoint |= writer.must_empty || !writer.ring.is_empty();
        if outcome == FrameOutcome::Durable {
            return Ok(is_durable);
        }

        for (file, previous_frame) in added {
            file.require_sync();
            if outcome == FrameOutcome::NoRoom {
                file.set_last_frame(previous_frame);
                if previous_frame.is_none() {
                    writer.live.remove(&file.path);
                }
            }
        }
        Ok(vec![false; files.len()])
    }

    /// Makes sure that no start replays an entry for these files, so that they may be changed for as long as the
    /// returned value exists (J5). Waits for the disk only if one of them is live.
    pub(super) fn release(&self, files: Vec<Tracked<D>>) -> io::Result<Hold<D::File>> {
        let hold = Hold::new(files);
        let live_files = || hold.files().iter().filter(|file| file.is_live());
        if live_files().next().is_none() || is_injected(Bug::NoRelease) {
            return Ok(hold);
        }
        if !is_injected(Bug::ReleaseUnsynced) {
            self.sync_live_files(live_files().collect())?;
        }

        let mut writer = self.writer.lock();
        // Another thread may have released a file in the meantime, and a new file may have its path by now.
        let files: Vec<_> = live_files().collect();
        let mut frame = writer.new_frame();
        for file in &files {
            frame.add_release(&file.path);
        }

        // Without a second frame, damage to the release would look like a torn write and bring the entries back.
        let mut outcome = self.write_frame(&mut writer, frame)?;
        if outcome == FrameOutcome::Durable && !is_injected(Bug::ReleaseUnsealed) {
            outcome = self.write_empty_frame(&mut writer)?;
        }
        if outcome != FrameOutcome::Durable {
            drop(writer);
            self.empty()?;
            return Ok(hold);
        }

        for file in files {
            file.set_last_frame(None);
            writer.live.remove(&file.path);
        }
        Ok(hold)
    }

    /// Syncs all live files and takes a new key, which needs no room in the journal (J8). In the meantime, flushes are
    /// synced directly.
    fn empty(&self) -> io::Result<()> {
        let _guard = self.emptying.lock();
        let mut writer = self.writer.lock();
        writer.must_empty = true;
        let files: Vec<_> = writer.live.values().cloned().collect();
        drop(writer);
        self.sync_live_files(files.iter().collect())?;

        let mut writer = self.writer.lock();
        self.check_usable()?;
        if !is_injected(Bug::KeepJournalKey) {
            // Clients never learn a secret, so the next one is as unpredictable as the first.
            writer.key.secret = writer.key.secret.wrapping_add(1);
        }
        writer.key.write(&self.dir)?;

        writer.must_empty = false;
        writer.ring.clear();
        writer.retire_before(u64::MAX);
        Ok(())
    }

    pub(super) fn checkpoint_need(&self) -> CheckpointNeed {
        let writer = self.writer.lock();
        if !writer.needs_checkpoint {
            CheckpointNeed::None
        } else if writer.bytes_since_checkpoint >= self.options.capacity_bytes / 2 {
            CheckpointNeed::Urgent
        } else {
            CheckpointNeed::Soon
        }
    }

    /// Returns the number of the next frame and the live files. Once these are synced, no earlier frame is needed.
    pub(super) fn begin_checkpoint(&self) -> (u64, Vec<Tracked<D>>) {
        let mut writer = self.writer.lock();
        writer.needs_checkpoint = false;
        writer.bytes_since_checkpoint = 0;
        let files = writer.live.values().cloned().collect();
        (writer.ring.next_number(), files)
    }

    pub(super) fn on_checkpoint_synced(&self, oldest_needed: u64) {
        let mut writer = self.writer.lock();
        writer.ring.advance_oldest_needed(oldest_needed);
    }

    /// Writes empty frames until two frames have announced the last checkpoint.
    pub(super) fn seal_checkpoint(&self) -> io::Result<()> {
        loop {
            let mut writer = self.writer.lock();
            if !writer.must_empty && writer.ring.oldest_retained() >= writer.ring.oldest_needed() {
                return Ok(());
            }
            if self.write_empty_frame(&mut writer)? != FrameOutcome::Durable {
                drop(writer);
                return self.empty();
            }
        }
    }

    /// Empties the journal and frees its space. No flush may be running.
    pub(super) fn close(&self) -> io::Result<()> {
        self.empty()?;
        self.writer.lock().ring = Ring::new(0);
        self.file.truncate(0)?;
        self.file.sync_data()
    }
}
