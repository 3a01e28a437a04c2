//! The process of a storage run. It uses the journal as the logs do, and ends at its first error.

use std::io;
use std::sync::Arc;

use quorate_log::{Dir, DirFile, JournalCheckpoint, JournalFile, OpenMode, SyncRequest};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::environment::disk::{NodeDisk, SimDisk, sync_checkpoint};
use crate::storage::files::{ExpectedFiles, FILE_NAMES, NUMBER_LEN, folder_paths, number_of};

/// A step, with the index of the file that it concerns.
#[derive(Debug, Clone, Copy)]
pub(super) enum StorageStep {
    Append(usize),
    BeginFlush(usize),
    RunFlushes,
    /// Takes the next of a checkpoint's three steps.
    Checkpoint,
    Truncate(usize),
    ReplaceFile(usize),
    ReplaceFolder(usize),
    FailNextSync,
    SetDiskFull(bool),
}

impl StorageStep {
    fn draw(rng: &mut StdRng, files: usize) -> Self {
        let file = rng.random_range(0..files);
        match rng.random_range(0..100) {
            0..28 => Self::Append(file),
            28..50 => Self::BeginFlush(file),
            50..70 => Self::RunFlushes,
            70..85 => Self::Checkpoint,
            85..90 => Self::Truncate(file),
            90..95 => Self::ReplaceFile(file),
            95 => Self::ReplaceFolder(file),
            96 => Self::FailNextSync,
            _ => Self::SetDiskFull(rng.random_bool(0.2)),
        }
    }
}

struct OpenFile {
    folder: String,
    path: String,
    number: usize,
    handle: Arc<JournalFile<SimDisk>>,
    has_new_name: bool,
}

/// A flush that has begun. By the time that it runs, its file may have been truncated or replaced.
struct PendingFlush {
    request: SyncRequest<NodeDisk>,
    path: String,
    number: usize,
    len: usize,
}

enum CheckpointPhase {
    Idle,
    Begun(JournalCheckpoint<SimDisk>),
    Synced,
}

pub(super) struct StorageProcess<'a> {
    dir: NodeDisk,
    disk: &'a SimDisk,
    expected: &'a mut ExpectedFiles,
    files: Vec<OpenFile>,
    flushes: Vec<PendingFlush>,
    checkpoint: CheckpointPhase,
}

impl<'a> StorageProcess<'a> {
    pub(super) fn new(dir: NodeDisk, disk: &'a SimDisk, expected: &'a mut ExpectedFiles) -> Self {
        let mut files = Vec::new();
        for folder in folder_paths() {
            for name in FILE_NAMES {
                let path = format!("{folder}/{name}");
                let handle = dir.open(&path, OpenMode::Append);
                files.push(OpenFile {
                    folder: folder.clone(),
                    number: number_of(&disk.bytes_of(&path)).expect("the file has a number"),
                    path,
                    handle: Arc::new(handle.expect("the file exists")),
                    has_new_name: false,
                });
            }
        }

        Self {
            dir,
            disk,
            expected,
            files,
            flushes: Vec::new(),
            checkpoint: CheckpointPhase::Idle,
        }
    }

    pub(super) fn step(&mut self, rng: &mut StdRng) -> io::Result<StorageStep> {
        let step = StorageStep::draw(rng, self.files.len());
        match step {
            StorageStep::Append(index) => self.append(index, rng)?,
            StorageStep::BeginFlush(index) => self.begin_flush(index),
            StorageStep::RunFlushes => self.run_flushes()?,
            StorageStep::Checkpoint => self.continue_checkpoint()?,
            StorageStep::Truncate(index) => self.truncate(index, rng)?,
            StorageStep::ReplaceFile(index) => self.replace_file(index)?,
            StorageStep::ReplaceFolder(index) => self.replace_folder(index)?,
            StorageStep::FailNextSync => self.disk.fail_syncs(1),
            StorageStep::SetDiskFull(is_full) => self.disk.set_full(is_full),
        }
        Ok(step)
    }

    fn append(&mut self, index: usize, rng: &mut StdRng) -> io::Result<()> {
        let file = &self.files[index];
        let len = rng.random_range(1..30);
        let bytes: Vec<u8> = (0..len).map(|_| rng.random_range(1..=255)).collect();
        self.expected.files[file.number].content.extend(&bytes);
        file.handle.append(&[&bytes])
    }

    fn begin_flush(&mut self, index: usize) {
        let file = &mut self.files[index];
        // Like a log, a file has at most one flush in flight.
        if self.flushes.iter().any(|flush| flush.path == file.path) {
            return;
        }

        let has_new_name = std::mem::take(&mut file.has_new_name);
        self.flushes.push(PendingFlush {
            request: SyncRequest {
                files: vec![Arc::clone(&file.handle)],
                folder: has_new_name.then(|| file.folder.clone()),
            },
            path: file.path.clone(),
            number: file.number,
            len: self.expected.files[file.number].content.len(),
        });
    }

    fn run_flushes(&mut self) -> io::Result<()> {
        let flushes = std::mem::take(&mut self.flushes);
        let requests: Vec<_> = flushes.iter().map(|flush| &flush.request).collect();
        for (flush, result) in flushes.iter().zip(self.dir.sync_files(&requests)) {
            result?;
            let file = &mut self.expected.files[flush.number];
            file.flushed_len = file.flushed_len.max(flush.len);
            if flush.request.folder.is_some()
                && let Some(number) = self.expected.durable_names.get_mut(&flush.path)
            {
                *number = flush.number.max(*number);
            }
        }
        Ok(())
    }

    fn continue_checkpoint(&mut self) -> io::Result<()> {
        self.checkpoint = match std::mem::replace(&mut self.checkpoint, CheckpointPhase::Idle) {
            CheckpointPhase::Idle => CheckpointPhase::Begun(self.dir.begin_checkpoint()),
            CheckpointPhase::Begun(checkpoint) => {
                sync_checkpoint(&self.dir, checkpoint)?;
                CheckpointPhase::Synced
            }
            CheckpointPhase::Synced => {
                self.dir.seal_checkpoint()?;
                CheckpointPhase::Idle
            }
        };
        Ok(())
    }

    fn truncate(&mut self, index: usize, rng: &mut StdRng) -> io::Result<()> {
        let file = &self.files[index];
        let expected = &mut self.expected.files[file.number];
        let len = rng.random_range(NUMBER_LEN..=expected.content.len());
        expected.before_truncation = expected.content.clone();
        expected.content.truncate(len);
        expected.flushed_len = expected.flushed_len.min(len);

        for flush in &mut self.flushes {
            if flush.number == file.number {
                flush.len = flush.len.min(len);
            }
        }

        file.handle.truncate(len as u64)?;
        file.handle.sync_data()?;
        expected.before_truncation.clear();
        Ok(())
    }

    fn replace_file(&mut self, index: usize) -> io::Result<()> {
        let file = &mut self.files[index];
        file.number = self.expected.create(&self.dir, &file.path)?;
        file.handle = Arc::new(self.dir.open(&file.path, OpenMode::Append)?);
        file.has_new_name = true;
        Ok(())
    }

    /// Deletes the file's log and creates it again, as happens when a replica is moved away and back.
    fn replace_folder(&mut self, index: usize) -> io::Result<()> {
        let folder = self.files[index].folder.clone();
        let names = &mut self.expected.durable_names;
        names.retain(|path, _| !path.starts_with(&folder));
        let deleted_path = format!("logs/deleted-{}", self.expected.files.len());
        self.dir.rename(&folder, &deleted_path)?;
        self.dir.sync_dir("logs")?;
        self.dir.create_dir(&folder)?;
        self.dir.sync_dir("logs")?;

        for index in 0..self.files.len() {
            if self.files[index].folder == folder {
                self.replace_file(index)?;
            }
        }
        Ok(())
    }
}
