//! Reads and checks the metadata of a stopped node without changing it.
//!
//! sled 0.34 has no read-only mode, and its recovery writes to the file that it opens. `DATA/metadata` is therefore
//! copied to a temporary directory (`TMPDIR`), and the copy is opened instead.

mod log;
pub(crate) mod summary;
#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc;

use quorate_log::{Findings, Severity};
use tempfile::TempDir;

use crate::ids::{RaftId, StoredMembership};
use crate::inspect::log::{LogCheck, describe_entry};
use crate::inspect::summary::{MetadataEntry, MetadataMember, MetadataSummary, NodeMetadata};
use crate::store::disk::{Disk, LogMarks, SPARE_TABLE, remove_unfinished};
use crate::store::promise_file::{self, PROMISE_FILE, PromiseFile};
use crate::store::sled_guard::run_guarded;
use crate::store::sled_tail::{
    CONF, Tail, TailKind, find_ignored_tail, is_unfinished, small_file_damage,
};
use crate::store::snapshots::Snapshots;
use crate::store::state_machine::{StateMachine, to_log_id};

const MAX_COPY_BYTES: u64 = 4 << 30;
/// The number of entries by which the reader thread may run ahead of [`MetadataEntries`].
const READ_AHEAD: usize = 64;
/// The approximate size of the entries that are read at a time in order to apply them.
const APPLY_BYTES: usize = 1 << 20;
const DB_FILE: &str = "metadata/log/db";
const UNFINISHED: &str = "was being written when the node stopped: the next start removes it";

/// Why metadata cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The directory is too large to copy.
    #[error(
        "{path} has {bytes} bytes, but at most {MAX_COPY_BYTES} can be read: only a copy can be \
         read without changing the original"
    )]
    TooLarge {
        /// The metadata directory.
        path: PathBuf,
        /// Its size in bytes.
        bytes: u64,
    },
    /// The copy failed.
    #[error("{path} cannot be copied to a temporary directory: {source}. TMPDIR sets another one")]
    Copy {
        /// The metadata directory.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}

/// A temporary copy of a node's metadata. Dropping it removes the copy.
pub struct MetadataCopy {
    copy: TempDir,
    summary: MetadataSummary,
    /// `None` if the Raft log cannot be read.
    disk: Option<Arc<Disk>>,
}

fn size_of(path: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for result in fs::read_dir(path)? {
        let entry = result?;
        let meta = entry.metadata()?;
        bytes += if meta.is_dir() {
            size_of(&entry.path())?
        } else {
            meta.len()
        };
    }
    Ok(bytes)
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for result in fs::read_dir(from)? {
        let entry = result?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

impl MetadataCopy {
    /// Copies the metadata of the data directory `data`, reads all of it, and adds any problems to `findings`, with
    /// paths relative to `data`.
    ///
    /// # Errors
    /// [`InspectError`] if the copy fails. Damage is a finding, not an error.
    pub fn open(data: &Path, findings: &mut Findings) -> Result<Self, InspectError> {
        Self::open_folder(&data.join("metadata"), &std::env::temp_dir(), findings)
    }

    /// Like [`Self::open`] for the metadata in `folder`. The copy is made in the directory `scratch`.
    pub(crate) fn open_folder(
        folder: &Path,
        scratch: &Path,
        findings: &mut Findings,
    ) -> Result<Self, InspectError> {
        let path = folder.to_owned();
        let copy_error = |source| InspectError::Copy {
            path: path.clone(),
            source,
        };

        let bytes = size_of(&path).map_err(copy_error)?;
        if bytes > MAX_COPY_BYTES {
            return Err(InspectError::TooLarge { path, bytes });
        }

        // The metadata contains the cluster's secret key and the users' keys (SEC-29).
        let copy = tempfile::Builder::new()
            .prefix("quorate-metadata-")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in(scratch)
            .map_err(copy_error)?;
        copy_tree(&path, copy.path()).map_err(copy_error)?;
        let log = copy.path().join("log");
        if log.is_dir() {
            remove_unfinished(&log).map_err(copy_error)?;
        }

        check_files(&path, findings);
        let mut metadata = Self {
            copy,
            summary: MetadataSummary::default(),
            disk: None,
        };
        metadata.read(&path, findings);
        Ok(metadata)
    }

    /// A summary of the metadata.
    pub fn summary(&self) -> &MetadataSummary {
        &self.summary
    }

    /// All entries of the Raft log in order, or none if the log cannot be read.
    pub fn entries(&self) -> MetadataEntries {
        let (sender, receiver) = mpsc::sync_channel(READ_AHEAD);
        if let Some(disk) = self.disk.clone() {
            let thread = std::thread::Builder::new()
                .name("metadata-reader".to_owned())
                .spawn(move || {
                    let result = disk.for_each_entry(|index, bytes, entry| {
                        sender
                            .send(describe_entry(index, bytes as u64, entry))
                            .is_ok()
                    });
                    if let Err(error) = result {
                        tracing::error!(%error, "the metadata log can be read only in part");
                    }
                });
            if let Err(error) = thread {
                tracing::error!(%error, "the thread that reads the metadata log did not start");
            }
        }
        MetadataEntries(receiver)
    }

    /// Applies every entry of the log, whether or not it is known to be committed. Call it only if [`Self::open`] has
    /// found no corruption.
    pub(crate) fn apply_whole_log(&self) -> io::Result<NodeMetadata> {
        let disk = self.disk.as_ref();
        let disk = disk.ok_or_else(|| io::Error::other("the Raft log cannot be read"))?;
        let snapshots = Snapshots::open(self.copy.path().join("snapshots"))?;
        let (mut machine, _view) = StateMachine::open(snapshots)?;

        loop {
            let next = machine.applied().map_or(0, |applied| applied.index + 1);
            let entries = disk.read(next, u64::MAX, APPLY_BYTES)?;
            if entries.is_empty() {
                return Ok(NodeMetadata {
                    image: machine.image().clone(),
                    members: members(machine.membership()),
                });
            }
            for entry in entries {
                machine.apply_entry(entry.log_id, entry.payload, &mut Vec::new())?;
            }
        }
    }

    fn read(&mut self, original: &Path, findings: &mut Findings) {
        let snapshots = self.copy.path().join("snapshots");
        let machine = read_snapshots(&snapshots, &mut self.summary, findings);

        let log = self.copy.path().join("log");
        if !log.join("db").is_file() {
            let what = "is missing, and with it the Raft log and the vote. If meta.properties \
                        names a cluster, the node does not start";
            findings.add(Severity::Corruption, DB_FILE, None, None, what);
            return;
        }
        let Some(machine) = machine else {
            return;
        };

        let log_path = log.clone();
        let disk = match run_guarded(move || Disk::open_copy(&log_path)) {
            Ok(Ok(disk)) => Arc::new(disk),
            Ok(Err(error)) => return report_unreadable(findings, &error.to_string()),
            Err(error) => return report_unreadable(findings, &error.to_string()),
        };

        match find_ignored_tail(&original.join("log").join("db"), &log) {
            Ok(None) => {}
            Ok(Some(tail)) => report_tail(&tail, findings),
            Err(error) => report_unreadable(findings, &error.to_string()),
        }

        let log_disk = disk.clone();
        match run_guarded(move || check_log(&log_disk, machine)) {
            Ok((log, result)) => {
                let snapshot = self.summary.snapshot.take();
                self.summary = MetadataSummary {
                    snapshot,
                    ..log.summary
                };
                for (severity, what) in log.findings {
                    findings.add(severity, DB_FILE, None, None, what);
                }
                if let Err(error) = result {
                    report_unreadable(findings, &error.to_string());
                }
                check_promise_file(&original.join("log").join(PROMISE_FILE), &disk, findings);
                self.disk = Some(disk);
            }
            Err(error) => report_unreadable(findings, &error.to_string()),
        }
    }
}

/// The entries of a Raft log. A thread reads them from the disk.
pub struct MetadataEntries(mpsc::Receiver<MetadataEntry>);

impl Iterator for MetadataEntries {
    type Item = MetadataEntry;

    fn next(&mut self) -> Option<MetadataEntry> {
        self.0.recv().ok()
    }
}

/// Reads the whole log, and applies all entries that are known to be committed to `machine`. Also returns the error,
/// if any, that stopped the scan early.
fn check_log(disk: &Disk, mut machine: StateMachine) -> (LogCheck, io::Result<()>) {
    let mut log = LogCheck::default();
    let result = disk.marks().and_then(|marks| {
        log.summary.set_marks(&marks);
        disk.for_each_entry(|index, bytes, entry| {
            log.check_entry(index, bytes as u64, entry, &marks, &mut machine);
            true
        })?;
        log.finish(&marks, machine.applied());
        Ok(())
    });

    log.summary.members = members(machine.membership());
    log.summary.image = machine.image().clone();
    (log, result)
}

fn report_unreadable(findings: &mut Findings, error: &str) {
    let what = format!("the Raft log cannot be read: {error}. The node does not start");
    findings.add(Severity::Corruption, DB_FILE, 0, None, what);
}

/// Checks that the log has the vote and the last entry that other members rely on. A separate file, the promise file,
/// records both. If the log lacks them, the node does not start.
fn check_promise_file(path: &Path, disk: &Arc<Disk>, findings: &mut Findings) {
    let file = format!("metadata/log/{PROMISE_FILE}");
    let promised = match PromiseFile::read(path) {
        Ok(Some(promised)) => promised,
        Ok(None) => {
            let what = "is missing: the next start assumes that the Raft log is complete";
            return findings.add(Severity::Note, &file, None, None, what);
        }
        Err(error) => {
            let what = format!("{error}. The node does not start");
            return findings.add(Severity::Corruption, &file, 0, None, what);
        }
    };

    let disk = disk.clone();
    let why = match run_guarded(move || disk.recover_and_check(&promised)) {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    let what = format!("{why}. The node does not start");
    findings.add(Severity::Corruption, DB_FILE, None, None, what);
}

fn report_tail(tail: &Tail, findings: &mut Findings) {
    let (severity, what) = match tail.kind {
        TailKind::Dropped(position) => (
            Severity::Corruption,
            format!(
                "the data here cannot be read, but intact data follows from position {position} on. sled \
                 ends its log here: the next start would lose the votes and entries after it"
            ),
        ),
        TailKind::UnfinishedBatch => (
            Severity::TornTail,
            "the last entries are incomplete: the next start drops them".to_owned(),
        ),
        TailKind::Unfinished => (
            Severity::TornTail,
            "the last write is incomplete: the next start drops it".to_owned(),
        ),
    };
    findings.add(severity, DB_FILE, tail.position, None, what);
}

/// Verifies the checksums of sled's settings and page tables and of the promise file. Also reports files that do not
/// belong to the metadata.
fn check_files(path: &Path, findings: &mut Findings) {
    let names = |folder: &str| -> Vec<String> {
        let entries = fs::read_dir(path.join(folder));
        let mut names: Vec<String> = entries
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    };

    for name in names(".") {
        if name != "log" && name != "snapshots" {
            let file = format!("metadata/{name}");
            findings.add(
                Severity::Note,
                &file,
                None,
                None,
                "does not belong to the metadata",
            );
        }
    }

    for name in names("log") {
        let is_expected = ["db", CONF, "blobs", PROMISE_FILE, SPARE_TABLE].contains(&name.as_str())
            || name.starts_with("snap.");
        if !is_expected {
            let file = format!("metadata/log/{name}");
            findings.add(
                Severity::Note,
                &file,
                None,
                None,
                "does not belong to the Raft log",
            );
        }
        if is_unfinished(&name) {
            let file = format!("metadata/log/{name}");
            findings.add(Severity::Note, &file, None, None, UNFINISHED);
            continue;
        }

        let content = match name.as_str() {
            "db" | "blobs" => continue,
            _ => fs::read(path.join("log").join(&name)).unwrap_or_default(),
        };
        if name == PROMISE_FILE
            && let Some((position, why)) = promise_file::find_damage(&content)
        {
            let file = format!("metadata/log/{name}");
            findings.add(Severity::Corruption, &file, position, None, why);
        }
        if let Some(why) = small_file_damage(&name, &content) {
            let file = format!("metadata/log/{name}");
            let what = format!("{why}. The node does not start");
            findings.add(Severity::Corruption, &file, 0, None, what);
        }
    }

    for name in names("snapshots") {
        let what = match name.as_str() {
            "unfinished" => UNFINISHED,
            snapshot if snapshot.starts_with("snapshot-") => continue,
            _ => "is not a snapshot: it is not used",
        };
        let file = format!("metadata/snapshots/{name}");
        findings.add(Severity::Note, &file, None, None, what);
    }
}

/// Checks every snapshot file, and returns a state machine with the newest intact one. `None` if
/// the node could not start with these files.
fn read_snapshots(
    path: &Path,
    summary: &mut MetadataSummary,
    findings: &mut Findings,
) -> Option<StateMachine> {
    const FOLDER: &str = "metadata/snapshots";
    let result = Snapshots::open(path.to_owned()).and_then(|snapshots| {
        for (name, result) in snapshots.check()? {
            let file = format!("{FOLDER}/{name}");
            match result {
                Ok(snapshot) => {
                    let last_log_id = snapshot.meta.last_log_id.as_ref().map(to_log_id);
                    let description = (name, last_log_id, snapshot.image.len() as u64);
                    summary.snapshot.get_or_insert(description);
                }
                Err(error) => {
                    let what = format!("{error}: the next start uses an older snapshot, or none");
                    findings.add(Severity::Corruption, &file, 0, None, what);
                }
            }
        }
        StateMachine::open(snapshots)
    });

    match result {
        Ok((machine, _view)) => Some(machine),
        Err(error) => {
            let what = format!("{error}. The node does not start");
            findings.add(Severity::Corruption, FOLDER, 0, None, what);
            None
        }
    }
}

impl MetadataSummary {
    fn set_marks(&mut self, marks: &LogMarks) {
        self.vote = marks.vote.as_ref().map(ToString::to_string);
        self.committed = marks.committed.as_ref().map(to_log_id);
        self.purged = marks.purged.as_ref().map(to_log_id);
    }
}

fn members(membership: &StoredMembership) -> Vec<MetadataMember> {
    let membership = membership.membership();
    let voters: Vec<RaftId> = membership.voter_ids().collect();
    membership
        .nodes()
        .map(|(id, peer)| MetadataMember {
            id: *id,
            address: peer.address.clone(),
            voter: voters.contains(id),
        })
        .collect()
}
