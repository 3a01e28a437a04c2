//! A model of the files of a storage run, which says what they may contain after a restart.

use std::collections::BTreeMap;
use std::io;

use quorate_log::{Dir, DirFile, OpenMode};
use quorate_types::TopicId;

use crate::environment::disk::SimDisk;

pub(super) const FILE_NAMES: [&str; 2] = ["00000000000000000000.log", "checkpoint"];

/// Each file starts with its number, which is never truncated.
pub(super) const NUMBER_LEN: usize = 4;

pub(super) fn folder_paths() -> [String; 2] {
    let topic = TopicId::from_bytes([7; 16]);
    [0, 1].map(|partition| format!("logs/t-{partition}.{topic}"))
}

pub(super) struct ExpectedFile {
    /// All bytes that were written. Appended bytes are never 0, which stands for a byte that has not reached the disk.
    pub(super) content: Vec<u8>,
    /// The length of the prefix that a flush has made durable.
    pub(super) flushed_len: usize,
    /// The content before a truncation that may not be durable.
    pub(super) before_truncation: Vec<u8>,
}

#[derive(Default)]
pub(super) struct ExpectedFiles {
    /// Indexed by file number.
    pub(super) files: Vec<ExpectedFile>,
    /// The number of the oldest file that each path may refer to. A path that is not listed may be missing.
    pub(super) durable_names: BTreeMap<String, usize>,
}

pub(super) fn number_of(content: &[u8]) -> Option<usize> {
    Some(u32::from_be_bytes(*content.first_chunk()?) as usize)
}

impl ExpectedFiles {
    /// Creates a new file with durable content at `path`, whose name is not durable yet.
    pub(super) fn create<D: Dir>(&mut self, dir: &D, path: &str) -> io::Result<usize> {
        let number = self.files.len();
        let content = (number as u32).to_be_bytes();
        self.files.push(ExpectedFile {
            content: content.to_vec(),
            flushed_len: NUMBER_LEN,
            before_truncation: Vec::new(),
        });

        let temp_path = format!("{path}.{number}.tmp");
        let file = dir.open(&temp_path, OpenMode::Append)?;
        file.append(&[&content])?;
        file.sync_data()?;
        dir.rename(&temp_path, path)?;
        Ok(number)
    }

    /// Compares the files of a folder with the model. `may_lack_bytes` excuses the loss of flushed bytes.
    pub(super) fn check(
        &self,
        disk: &SimDisk,
        folder: &str,
        may_lack_bytes: bool,
    ) -> Result<(), String> {
        for name in FILE_NAMES {
            let path = format!("{folder}/{name}");
            let actual = disk.bytes_of(&path);
            let number = number_of(&actual);
            if number < self.durable_names.get(&path).copied() {
                return Err(format!("J1 {path} is file {number:?}, which was replaced"));
            }
            let Some(file) = number.map(|number| &self.files[number]) else {
                continue;
            };

            let is_wrong = |position: &usize| {
                let byte = actual.get(*position);
                byte != Some(&0)
                    && byte != file.content.get(*position)
                    && byte != file.before_truncation.get(*position)
            };
            if let Some(position) = (0..actual.len()).find(is_wrong) {
                return Err(format!("J5 {path} has a wrong byte at {position}"));
            }

            if !may_lack_bytes && !actual.starts_with(&file.content[..file.flushed_len]) {
                return Err(format!("J6 {path} has silently lost flushed bytes"));
            }
        }
        Ok(())
    }

    /// Takes the disk's contents as the new expected state, creates the missing files, and makes everything durable.
    /// Like the recovery of a log, this rewrites only the bytes that had not been flushed.
    pub(super) fn adopt_disk_state(&mut self, disk: &SimDisk) -> io::Result<()> {
        for folder in folder_paths() {
            disk.create_dir(&folder)?;
            for name in FILE_NAMES {
                let path = format!("{folder}/{name}");
                if disk.bytes_of(&path).is_empty() {
                    self.create(disk, &path)?;
                }

                let actual = disk.bytes_of(&path);
                let number = number_of(&actual).expect("every file starts with its number");
                let flushed_len = self.files[number].flushed_len.min(actual.len());
                let file = disk.open(&path, OpenMode::Overwrite)?;
                file.truncate(actual.len() as u64)?;
                file.write_at(&actual[flushed_len..], flushed_len as u64)?;
                file.sync_data()?;

                self.files[number] = ExpectedFile {
                    flushed_len: actual.len(),
                    content: actual,
                    before_truncation: Vec::new(),
                };
                self.durable_names.insert(path, number);
            }
            disk.sync_dir(&folder)?;
        }
        disk.sync_dir("logs")?;
        disk.sync_dir(".")
    }
}
