//! A node's data directory: its lock, its identity and its partitions.

mod close_all;
mod format_6;
pub(crate) mod identity;
mod open_all;
pub(crate) mod recovered;
mod removal;
pub(crate) mod replay;
pub(crate) mod space;
pub(crate) mod state;
pub(crate) mod stopped;
#[cfg(test)]
mod tests;

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use parking_lot::Mutex;
use quorate_types::{BootId, BrokerEpoch, ClusterId, DirectoryId, Incarnation, NodeId, RaftIndex};
use tracing::warn;
use uuid::Uuid;

use crate::directory::identity::{FORMAT, META, Meta};
use crate::directory::removal::RemovalThread;
use crate::directory::replay::open_journal;
use crate::directory::space::DiskSpace;
use crate::directory::state::DirectoryState;
use crate::error::{LogError, at};
use crate::fs::os::{Delays, OsDir, SlowDir};
use crate::journal::dir::JournalDir;
use crate::journal::key::JOURNAL_FILE;
use crate::journal::options::JournalOptions;
use crate::recovery::scrub::ScrubProgress;

pub(crate) const LOCK: &str = ".lock";

/// The journal takes at most the disk's size divided by this number.
const JOURNAL_DIVISOR: u64 = 32;

/// The directory tree of a running node.
pub type Disk = JournalDir<SlowDir<OsDir>>;

/// An open data directory. The process holds its lock until this is dropped or released.
pub struct DataDirectory {
    dir: Arc<Disk>,
    root: std::path::PathBuf,
    meta: Mutex<Meta>,
    incarnation: Incarnation,
    directory_state: DirectoryState<Disk>,
    space: Arc<DiskSpace>,
    removal: OnceLock<RemovalThread>,
    lock: Mutex<Option<Flock<File>>>,
}

impl DataDirectory {
    /// Opens or creates the directory, locks it, replays its journal, and increments its start count. `delays` slow
    /// it down for tests.
    ///
    /// # Errors
    /// [`LogError::Directory`] if another process uses the directory, if it belongs to another
    /// node, or if it cannot be written.
    pub fn open(root: &Path, node: NodeId, delays: Delays) -> Result<Self, LogError> {
        let display_path = root.display().to_string();
        let directory_error = |reason: String| LogError::Directory {
            path: display_path.clone(),
            reason,
        };

        fs::create_dir_all(root)
            .map_err(|error| directory_error(format!("cannot be created: {error}")))?;
        let lock = lock(root)?;

        let files = OsDir::new(root);
        let space = Arc::clone(files.space());
        let dir = SlowDir::new(files, delays);

        let meta = match fs::read_to_string(root.join(META)) {
            Ok(text) => {
                Meta::from_text(&text).map_err(|why| directory_error(format!("{META}: {why}")))?
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                DirectoryState::begin(&dir)
                    .map_err(|error| directory_error(format!("cannot be written: {error}")))?;
                let directory = DirectoryId::from(Uuid::new_v4());
                // The cluster's level is not known yet, and a node of an earlier release may have to take over.
                let meta = Meta {
                    version: FORMAT.oldest,
                    node,
                    directory,
                    cluster: None,
                };
                meta.write(&dir)
                    .map_err(|error| directory_error(format!("cannot be written: {error}")))?;
                meta
            }
            Err(error) => return Err(directory_error(format!("{META}: {error}"))),
        };

        if meta.node != node {
            return Err(directory_error(format!(
                "belongs to node {}, but this is node {node}; give each node its own directory",
                meta.node
            )));
        }

        let mut options = JournalOptions::default();
        if let Some(space) = space.measure() {
            options.capacity_bytes = options.capacity_bytes.min(space.size / JOURNAL_DIVISOR);
        }
        let dir = open_journal(dir, options, Uuid::new_v4().as_u128())
            .map_err(|error| directory_error(format!("cannot be recovered: {error}")))?;
        let dir = Arc::new(dir);

        let directory_state =
            DirectoryState::open(Arc::clone(&dir), boot_id()).map_err(|error| match error {
                // The source already says what is wrong and what to do.
                LogError::Io { source, .. } => directory_error(source.to_string()),
                error => error,
            })?;

        let random = Uuid::new_v4().as_u64_pair().0;
        Ok(Self {
            dir,
            root: root.to_owned(),
            meta: Mutex::new(meta),
            incarnation: Incarnation {
                start: directory_state.start(),
                random,
            },
            directory_state,
            space,
            removal: OnceLock::new(),
            lock: Mutex::new(Some(lock)),
        })
    }

    /// The path of the directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The directory tree that contains the logs.
    pub fn dir(&self) -> Arc<Disk> {
        Arc::clone(&self.dir)
    }

    /// The list of the directory's logs, and what their recovery needs to know.
    pub fn state(&self) -> &DirectoryState<Disk> {
        &self.directory_state
    }

    /// The disk space for the directory.
    pub fn space(&self) -> &DiskSpace {
        &self.space
    }

    /// The directory's random ID.
    pub fn directory_id(&self) -> DirectoryId {
        self.meta.lock().directory
    }

    /// Identifies this run of the process.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The current boot of the machine.
    pub fn boot_id(&self) -> BootId {
        self.directory_state.boot_id()
    }

    /// Identifies this directory during the current boot of the machine. A copy or a volume snapshot of it has another ID.
    pub fn host_id(&self) -> u64 {
        // Without the directory's metadata, it has to count as a copy.
        let file = fs::metadata(self.root()).map_or((0, self.incarnation.random), |root| {
            (root.dev(), root.ino())
        });
        let identity = format!("{} {file:?}", self.boot_id());
        crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, identity.as_bytes())
    }

    /// The broker epoch of the last run, if that ended with a clean shutdown (R9).
    pub fn clean_shutdown_epoch(&self) -> Option<BrokerEpoch> {
        self.directory_state.clean_shutdown_epoch()
    }

    /// The *seen index*: the metadata log index that [`Self::note_seen`] last saved here, as read at startup. A restored
    /// backup has a lower index than the cluster expects. `None` means that this comparison is skipped, because the
    /// `seen-index` file is missing: an operator removes it to have an older copy accepted (R9).
    pub fn seen_index_at_open(&self) -> Option<RaftIndex> {
        self.directory_state.seen_index_at_open()
    }

    /// Whether the logs here were written under an earlier directory ID, which was replaced because the directory was an
    /// outdated copy, such as a restored backup (R9).
    pub fn was_older_copy(&self) -> bool {
        self.directory_state.was_older_copy()
    }

    /// The number of logs that were in `logs/recovered/` at startup (OPS-34).
    pub fn recovered_logs(&self) -> u64 {
        self.directory_state.recovered_logs()
    }

    /// Durably records that the directory has seen the metadata log up to `index` (R9).
    ///
    /// # Errors
    /// A disk error.
    pub fn note_seen(&self, index: RaftIndex) -> Result<(), LogError> {
        self.directory_state.note_seen(index)
    }

    /// Durably assigns a new ID to the directory, because it has lost data that it acknowledged under the old one. Its
    /// seen index is reset to zero.
    ///
    /// # Errors
    /// A disk error.
    pub fn change_id(&self, directory: DirectoryId) -> Result<(), LogError> {
        self.note_seen(RaftIndex::ZERO)?;
        let mut meta = self.meta.lock();
        let new_meta = Meta { directory, ..*meta };
        new_meta.write(&*self.dir).map_err(at(META))?;
        *meta = new_meta;
        Ok(())
    }

    /// Durably brings the directory to the format of a feature level, unless it has that or a newer one. Call it before
    /// anything of that level is stored or acted on (OPS-24).
    ///
    /// # Errors
    /// A disk error. The call can be repeated, also after a crash.
    pub fn migrate(&self, level: u32) -> Result<(), LogError> {
        format_6::migrate(&*self.dir, &mut self.meta.lock(), level).map_err(at(META))
    }

    /// The progress of the background check of closed segments.
    pub fn scrub_progress(&self) -> ScrubProgress {
        ScrubProgress::read(&*self.dir)
    }

    /// Saves the progress of that check, so that it resumes after a restart.
    ///
    /// # Errors
    /// A disk error.
    pub fn note_scrubbed(&self, progress: ScrubProgress) -> Result<(), LogError> {
        progress.write(&*self.dir)
    }

    /// Releases the lock, so that another process can open the directory. Nothing may be written through this value
    /// afterward.
    pub fn release(&self) {
        self.lock.lock().take();
    }

    /// The cluster that the directory belongs to, if known yet.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.meta.lock().cluster
    }

    /// Durably records which cluster the directory belongs to.
    ///
    /// # Errors
    /// [`LogError::Directory`] if it belongs to another cluster.
    pub fn set_cluster_id(&self, cluster: ClusterId) -> Result<(), LogError> {
        let mut meta = self.meta.lock();
        match meta.cluster {
            Some(current) if current == cluster => Ok(()),
            Some(current) => Err(LogError::Directory {
                path: self.root.display().to_string(),
                reason: format!("belongs to cluster {current}, not to {cluster}"),
            }),
            None => {
                let new_meta = Meta {
                    cluster: Some(cluster),
                    ..*meta
                };
                new_meta.write(&*self.dir).map_err(at(META))?;
                *meta = new_meta;
                Ok(())
            }
        }
    }

    /// Empties the journal and marks a clean shutdown. Must be called after the last flush.
    ///
    /// # Errors
    /// A disk error.
    pub fn mark_clean_shutdown(&self, epoch: BrokerEpoch) -> Result<(), LogError> {
        self.dir.close().map_err(at(JOURNAL_FILE))?;
        self.directory_state.mark_clean_shutdown(epoch)
    }

    /// Starts removing the directories of deleted partitions in the background, `grace` after their
    /// deletion.
    pub fn remove_deleted_after(&self, grace: Duration) {
        match RemovalThread::start(self.dir(), grace) {
            Ok(thread) => {
                // If a thread is already running, it is kept, and the new one exits.
                let _ = self.removal.set(thread);
            }
            Err(error) => {
                warn!(%error, "cannot start a thread to remove deleted partitions, so they remain on disk");
            }
        }
    }

    /// Schedules the removal of the directories that [`DirectoryState::mark_deleted`] has renamed (R14).
    pub fn on_deleted(&self) {
        if let Some(removal) = self.removal.get() {
            removal.wake();
        }
    }
}

fn lock(root: &Path) -> Result<Flock<File>, LogError> {
    let directory_error = |reason| LogError::Directory {
        path: root.display().to_string(),
        reason,
    };
    let path = root.join(LOCK);
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(|error| directory_error(format!("cannot be written: {error}")))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| {
        directory_error(format!(
            "is used by another process ({error}); stop that process or choose another directory"
        ))
    })
}

fn boot_id() -> BootId {
    let boot_id = quorate_os::boot_id().and_then(|text| text.parse().ok());
    // Without a boot ID, every start counts as a new boot, which is the safe assumption.
    boot_id.unwrap_or_else(|| BootId::from(Uuid::new_v4()))
}
