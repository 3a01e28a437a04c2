//! Opens a data directory, a partition's directory or a segment for inspection, without writing anything, not even the
//! lock file. It takes the node's lock in shared mode, so that no node can start on the data in the meantime.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use quorate_types::TopicPartition;

use crate::directory::LOCK;
use crate::directory::identity::{META, Meta, MetaError};
use crate::directory::replay::read_journal;
use crate::directory::state::{LOGS, parse_name};
use crate::error::{LogError, at};
use crate::fs::Dir;
use crate::fs::os::OsDir;
use crate::inspect::finding::{Findings, Severity};
use crate::journal::contents::JournalContents;
use crate::journal::key::JOURNAL_FILE;
use crate::journal::restored::RestoredDir;
use crate::partition::checkpoint::{CHECKPOINT_FILE, Positions};
use crate::segment::file::SegmentFile;

/// What a path refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OfflineTarget {
    /// A node's data directory.
    DataDirectory,
    /// A partition's directory, relative to the root.
    Partition(String),
    /// A segment: its partition's directory, relative to the root, and its first offset.
    Segment(String, quorate_types::Offset),
}

/// A partition's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfflinePartition {
    /// Relative to the root.
    pub path: String,
    /// The topic's name as written in the directory name ([`crate::topic_in_path`]), and the
    /// partition. `None` if the name is not a partition's.
    pub id: Option<(String, TopicPartition)>,
}

/// An opened inspection target. It holds the lock until it is dropped.
#[derive(Debug)]
pub struct Offline {
    root: PathBuf,
    dir: RestoredDir<OsDir>,
    /// The damage to the journal, if the target is a data directory.
    journal_loss: Option<String>,
    target: OfflineTarget,
    _lock: Option<Flock<File>>,
}

fn directory_error(path: &Path, reason: impl Into<String>) -> LogError {
    LogError::Directory {
        path: path.display().to_string(),
        reason: reason.into(),
    }
}

fn is_data_directory(path: &Path) -> bool {
    path.join(META).is_file() || (path.join(LOGS).is_dir() && path.join("metadata").is_dir())
}

/// Fails if a data directory belongs to another build. A file that is damaged or missing is left to the inspection.
fn check_directory_format(data_dir: &Path) -> Result<(), LogError> {
    match fs::read_to_string(data_dir.join(META)).map(|text| Meta::from_text(&text)) {
        Ok(Err(MetaError::Format(format))) => Err(format.into()),
        _ => Ok(()),
    }
}

/// Like [`check_directory_format`], for a partition that was copied out of its data directory.
fn check_partition_format(folder: &Path) -> Result<(), LogError> {
    let checkpoint = fs::read(folder.join(CHECKPOINT_FILE)).unwrap_or_default();
    Ok(Positions::check_format(&checkpoint)?)
}

impl Offline {
    /// Determines what `path` refers to, and locks the data directory that it is or belongs to.
    ///
    /// # Errors
    /// [`LogError::Directory`] if the path does not exist or cannot be read, if a node is running
    /// on it, or if it is not a data directory, a partition's directory or a segment.
    /// [`LogError::Format`] if it belongs to another build.
    pub fn open(path: &Path) -> Result<Self, LogError> {
        let canonical = fs::canonicalize(path).map_err(|error| {
            directory_error(
                path,
                match error.kind() {
                    io::ErrorKind::NotFound => "does not exist".to_owned(),
                    _ => format!("cannot be read: {error}"),
                },
            )
        })?;

        let unreadable =
            |error: io::Error| directory_error(path, format!("cannot be read: {error}"));
        let (folder, segment) = if canonical.is_dir() {
            fs::read_dir(&canonical).map_err(unreadable)?;
            (path.to_owned(), None)
        } else {
            File::open(&canonical).map_err(unreadable)?;
            let name = canonical.file_name().unwrap_or_default().to_string_lossy();
            let Some(base) = SegmentFile::Log.offset_in(&name) else {
                return Err(directory_error(
                    path,
                    "is not a segment (20 digits and .log); specify a data directory, a partition directory or \
                     a segment",
                ));
            };
            let folder = path.parent().filter(|folder| *folder != Path::new(""));
            (folder.unwrap_or(Path::new(".")).to_owned(), Some(base))
        };

        if segment.is_none() && is_data_directory(&canonical) {
            check_directory_format(path)?;
            let lock = lock(path)?;
            let journal = read_journal(&OsDir::new(path))?;
            return Ok(Self::new(
                folder,
                OfflineTarget::DataDirectory,
                journal,
                lock,
            ));
        }
        if segment.is_none() && !is_partition(&canonical).map_err(unreadable)? {
            return Err(directory_error(
                path,
                "is neither a data directory (there is no meta.properties) nor a partition's \
                 directory (there is no segment): check the path",
            ));
        }

        // Lock the enclosing data directory, unless the partition was copied out of it.
        let canonical = fs::canonicalize(&folder).map_err(unreadable)?;
        let logs_dir = canonical.parent().filter(|logs| logs.ends_with(LOGS));
        let data_dir = logs_dir
            .and_then(Path::parent)
            .filter(|data_dir| is_data_directory(data_dir));
        match data_dir {
            Some(data_dir) => check_directory_format(data_dir)?,
            None => check_partition_format(&canonical)?,
        }
        let lock = data_dir.map(lock).transpose()?.flatten();
        let journal = match data_dir {
            Some(data_dir) => read_journal_of_partition(data_dir, &canonical)?,
            None => JournalContents::default(),
        };

        let target = match segment {
            Some(base) => OfflineTarget::Segment(".".to_owned(), base),
            None => OfflineTarget::Partition(".".to_owned()),
        };
        Ok(Self::new(folder, target, journal, lock))
    }

    fn new(
        root: PathBuf,
        target: OfflineTarget,
        journal: JournalContents,
        lock: Option<Flock<File>>,
    ) -> Self {
        Self {
            dir: RestoredDir::new(OsDir::new(&root), journal.files.into_iter()),
            journal_loss: journal.loss,
            root,
            target,
            _lock: lock,
        }
    }

    /// The root of [`Self::dir`]: the requested directory, or that of the requested segment.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The directory tree, as the next start will find it once it has replayed the journal.
    pub fn dir(&self) -> &RestoredDir<OsDir> {
        &self.dir
    }

    /// Reports damage to the journal, and notes the files that the next start restores from it (J10).
    pub fn verify_journal(&self, findings: &mut Findings) {
        if let Some(loss) = &self.journal_loss {
            let message = format!(
                "{loss}: the next start marks all replicas as damaged, and they catch up from the other replicas"
            );
            findings.add(Severity::Corruption, JOURNAL_FILE, None, None, message);
        }
        for (path, position) in self.dir.incomplete_files() {
            let message = "lacks bytes that are in the journal: the next start restores them";
            findings.add(Severity::Note, path, position, None, message);
        }
    }

    /// What the path refers to.
    pub fn target(&self) -> &OfflineTarget {
        &self.target
    }

    /// The directories that the node would open as partitions, or the requested one.
    ///
    /// # Errors
    /// A disk error.
    pub fn partitions(&self) -> Result<Vec<OfflinePartition>, LogError> {
        let (OfflineTarget::Partition(path) | OfflineTarget::Segment(path, _)) = &self.target
        else {
            let entries = match self.dir.list(LOGS) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                result => result.map_err(at(LOGS))?,
            };
            let partition_dirs = entries
                .iter()
                .filter(|entry| entry.is_dir && parse_name(&entry.name).is_some());
            return Ok(partition_dirs
                .map(|entry| OfflinePartition {
                    path: format!("{LOGS}/{}", entry.name),
                    id: parse_name(&entry.name),
                })
                .collect());
        };

        let canonical = fs::canonicalize(self.root.join(path)).map_err(at(path))?;
        let name = canonical.file_name().unwrap_or_default().to_string_lossy();
        Ok(vec![OfflinePartition {
            path: path.clone(),
            id: parse_name(&name),
        }])
    }
}

/// What the journal of `data_dir` has for the partition in `folder`, with paths that are relative to that folder.
fn read_journal_of_partition(data_dir: &Path, folder: &Path) -> Result<JournalContents, LogError> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let prefix = format!("{LOGS}/{name}/");
    let files = read_journal(&OsDir::new(data_dir))?.files.into_iter();
    let files = files.filter_map(|(path, extents)| {
        let name = path.strip_prefix(&prefix)?;
        Some((format!("./{name}"), extents))
    });
    Ok(JournalContents {
        files: files.collect(),
        loss: None,
    })
}

/// Whether the directory contains a segment or has a partition's name.
fn is_partition(path: &Path) -> io::Result<bool> {
    let has_partition_name = path
        .file_name()
        .is_some_and(|name| parse_name(&name.to_string_lossy()).is_some());
    if has_partition_name {
        return Ok(true);
    }

    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        let base = SegmentFile::Log.offset_in(&name.to_string_lossy());
        if base.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Takes a shared lock on the node's lock file; `None` if there is no lock file.
fn lock(data_dir: &Path) -> Result<Option<Flock<File>>, LogError> {
    let file = match File::open(data_dir.join(LOCK)) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(directory_error(
                data_dir,
                format!("{LOCK} cannot be read: {error}"),
            ));
        }
    };
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Ok(lock) => Ok(Some(lock)),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(directory_error(
            data_dir,
            "is in use by a running node: stop the node, or inspect a copy",
        )),
        Err((_, error)) => Err(directory_error(
            data_dir,
            format!("{LOCK} cannot be locked: {error}"),
        )),
    }
}
