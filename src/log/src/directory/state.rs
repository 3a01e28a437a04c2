//! The state of a data directory, which is stored in small files: its start count, the boot ID, whether the last
//! shutdown was clean, and which partitions have a log in it (R9, R14).
//!
//! This works on any [`Dir`], so the simulator runs the same code. The lock and the identity exist only in real
//! directories, and are handled by [`crate::DataDirectory`].

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use quorate_types::{
    BootId, BrokerEpoch, PartitionId, RaftIndex, TopicId, TopicName, TopicPartition,
};
use tracing::warn;
use uuid::Uuid;

use crate::directory::identity::{
    BOOT, CLEAN, HOSTED, SEEN, STARTS, UnreadLogs, begin_directory, increase_start_count,
    read_boot, read_clean_mark, read_hosted, read_seen, remove_clean_mark, write_boot,
    write_clean_mark, write_hosted, write_seen,
};
use crate::error::{LogError, at};
use crate::fs::{Dir, Entry};
use crate::journal::key::create_journal_file;
use crate::recovery::open::RecoveryContext;

pub(crate) const LOGS: &str = "logs";
/// The folder in [`LOGS`] for the logs that a recovery has set aside (OPS-34).
pub(crate) const RECOVERED: &str = "recovered";
const DELETED: &str = ".deleted-";
/// The increment of the start count when the `seen-index` file is missing, which means that the operator is using an
/// older copy of a lost directory. The metadata quorum accepts a node's proposals only from the process with the
/// highest start count. The lost directory's count is unknown, so this must exceed the number of starts in any
/// directory's life.
const UNKNOWN_STARTS: u64 = 1_000_000;

/// A partition that has a directory here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundPartition {
    /// The topic's name as written in the directory name ([`topic_in_path`]).
    pub topic: String,
    /// The partition's ID.
    pub id: TopicPartition,
    /// The path of its directory.
    pub path: String,
}

/// The state of a data directory that one process uses.
pub struct DirectoryState<D: Dir> {
    dir: Arc<D>,
    start: u64,
    boot: BootId,
    same_boot: bool,
    /// The logs to which `same_boot` and `clean_epoch` do not apply, because a start could not read them.
    unread: Mutex<UnreadLogs>,
    clean_epoch: Option<BrokerEpoch>,
    /// See [`Self::mark_logs_opened`].
    logs_opened: AtomicBool,
    /// Whether deleting a partition has failed. If that partition is assigned here again, this process reopens a log
    /// that it has written to but not synced, so recovery must assume that some data exists only in the page cache.
    has_failed_deletion: AtomicBool,
    seen: Option<RaftIndex>,
    hosted: Mutex<BTreeSet<TopicPartition>>,
    recovered_logs: u64,
}

impl<D: Dir> DirectoryState<D> {
    /// Creates the state files of a directory that has no identity yet.
    ///
    /// # Errors
    /// A disk error.
    pub fn begin(dir: &D) -> io::Result<()> {
        create_journal_file(dir)?;
        begin_directory(dir)
    }

    /// Reads the state and increments the start count. `boot` is the machine's current boot ID.
    ///
    /// # Errors
    /// A disk error, or a required file that is missing or damaged.
    pub fn open(dir: Arc<D>, boot: BootId) -> Result<Self, LogError> {
        dir.create_dir(LOGS).map_err(at(LOGS))?;
        dir.sync_dir(".").map_err(at("."))?;
        // The previous process may have created log directories without syncing their parent.
        dir.sync_dir(LOGS).map_err(at(LOGS))?;

        let seen_index = read_seen(&*dir).map_err(at(SEEN))?;
        let increment = if seen_index.is_some() {
            1
        } else {
            warn!("{SEEN} is missing: assuming that this is the newest copy of the directory");
            UNKNOWN_STARTS
        };
        let start = increase_start_count(&*dir, increment).map_err(at(STARTS))?;

        let hosted = read_hosted(&*dir).map_err(at(HOSTED))?;
        if hosted.is_none() {
            warn!("{HOSTED} is missing: assuming that no partition was lost");
        }
        let (same_boot, unread) = match read_boot(&*dir).map_err(at(BOOT))? {
            Some((previous_boot, unread)) if previous_boot == boot => (true, unread),
            _ => (false, UnreadLogs::new()),
        };
        let clean_epoch = read_clean_mark(&*dir).map_err(at(CLEAN))?;
        // The node does not need these logs, so a folder that it cannot read must not keep it from starting.
        let recovered_logs = count_recovered_logs(&*dir).unwrap_or_else(|error| {
            warn!(%error, "cannot count the logs that a recovery has set aside");
            0
        });

        Ok(Self {
            dir,
            start,
            boot,
            same_boot,
            unread: Mutex::new(unread),
            clean_epoch,
            logs_opened: AtomicBool::new(false),
            has_failed_deletion: AtomicBool::new(false),
            seen: seen_index,
            hosted: Mutex::new(hosted.unwrap_or_default()),
            recovered_logs,
        })
    }

    /// The directory tree that contains the logs.
    pub fn dir(&self) -> &Arc<D> {
        &self.dir
    }

    /// The number of times that the directory has been opened, including this time.
    pub fn start(&self) -> u64 {
        self.start
    }

    /// The current boot of the machine.
    pub fn boot_id(&self) -> BootId {
        self.boot
    }

    /// The broker epoch of the last run, if that ended with a clean shutdown (R9).
    pub fn clean_shutdown_epoch(&self) -> Option<BrokerEpoch> {
        self.clean_epoch
    }

    /// The last metadata log position that had been recorded in the directory when it was opened (see
    /// [`Self::note_seen`]). `None` if the directory must be accepted without checking whether it is an outdated copy
    /// (R9).
    pub fn seen_index_at_open(&self) -> Option<RaftIndex> {
        self.seen
    }

    /// Whether the directory turned out to be an outdated copy: it has logs, but has seen no metadata under its current
    /// ID (R9).
    pub fn was_older_copy(&self) -> bool {
        self.seen == Some(RaftIndex::ZERO) && !self.hosted.lock().is_empty()
    }

    /// The number of logs that were in `logs/recovered/` when the directory was opened (OPS-34).
    pub fn recovered_logs(&self) -> u64 {
        self.recovered_logs
    }

    /// Durably records that this node has seen the metadata log up to `index`. An outdated copy of the directory, such
    /// as a backup, can then be recognized by its lower index (R9). Must be called with the broker epoch, which is such
    /// an index, before the broker becomes a leader or follower.
    ///
    /// # Errors
    /// A disk error.
    pub fn note_seen(&self, index: RaftIndex) -> Result<(), LogError> {
        write_seen(&*self.dir, index).map_err(at(SEEN))
    }

    /// What recovery needs to know about the last run that had this partition's log open.
    pub fn recovery_context(&self, id: &TopicPartition) -> RecoveryContext {
        if let Some(&same_boot) = self.unread.lock().get(id) {
            return RecoveryContext {
                same_boot,
                was_clean: false,
            };
        }

        RecoveryContext {
            same_boot: self.same_boot || self.has_failed_deletion.load(Ordering::Acquire),
            was_clean: self.clean_epoch.is_some() && !self.logs_opened.load(Ordering::Acquire),
        }
    }

    /// Durably records that all logs except the `unreadable` ones have been recovered and synced during this boot, and
    /// removes the `clean-shutdown` file (R9). Must be called before the first append. If the process dies before this
    /// call, the next process sees the same [`RecoveryContext`] as this one did.
    ///
    /// # Errors
    /// A disk error.
    pub fn mark_logs_opened(&self, unreadable: &[TopicPartition]) -> Result<(), LogError> {
        self.logs_opened.store(true, Ordering::Release);

        let entry = |id: &TopicPartition| (*id, self.recovery_context(id).same_boot);
        let new_unread = unreadable.iter().map(entry).collect();
        let mut unread = self.unread.lock();
        if !self.same_boot || new_unread != *unread {
            write_boot(&*self.dir, self.boot, &new_unread).map_err(at(BOOT))?;
            *unread = new_unread;
        }

        remove_clean_mark(&*self.dir).map_err(at(CLEAN))
    }

    /// Marks a clean shutdown. Must be called after the last flush.
    ///
    /// # Errors
    /// A disk error.
    pub fn mark_clean_shutdown(&self, epoch: BrokerEpoch) -> Result<(), LogError> {
        write_clean_mark(&*self.dir, epoch).map_err(at(CLEAN))
    }

    /// The partitions with a directory here. Directories with other names are ignored.
    ///
    /// # Errors
    /// A disk error.
    pub fn partitions(&self) -> Result<Vec<FoundPartition>, LogError> {
        let mut partitions = Vec::new();
        for entry in self.dir.list(LOGS).map_err(at(LOGS))? {
            let path = format!("{LOGS}/{}", entry.name);
            if let Some((topic, id)) = parse_name(&entry.name) {
                partitions.push(FoundPartition { topic, id, path });
            } else if deleted_at(&entry.name).is_none() && entry.name != RECOVERED {
                warn!(path, "ignoring an entry that is not a partition directory");
            }
        }
        Ok(partitions)
    }

    /// The partitions that have, or had, a log here.
    pub fn hosted(&self) -> BTreeSet<TopicPartition> {
        self.hosted.lock().clone()
    }

    /// Durably records that these partitions have a log here, which this process has opened. If such a log is missing
    /// later, its replica is reported as damaged (R9). Must be called before any of their replicas on this node becomes
    /// a leader or follower.
    ///
    /// # Errors
    /// A disk error, in which case none of the logs may be used.
    pub fn note_hosted(
        &self,
        ids: impl IntoIterator<Item = TopicPartition>,
    ) -> Result<(), LogError> {
        let mut hosted = self.hosted.lock();
        let mut unread = self.unread.lock();
        let mut new_hosted = hosted.clone();
        let mut new_unread = unread.clone();
        for id in ids {
            new_hosted.insert(id);
            new_unread.remove(&id);
        }

        if new_unread != *unread {
            write_boot(&*self.dir, self.boot, &new_unread).map_err(at(BOOT))?;
            *unread = new_unread;
        }
        if new_hosted != *hosted {
            // Make the logs' directories durable before the list that mentions them.
            self.dir.sync_dir(LOGS).map_err(at(LOGS))?;
            write_hosted(&*self.dir, &new_hosted).map_err(at(HOSTED))?;
            *hosted = new_hosted;
        }
        Ok(())
    }

    /// The path of a partition's directory.
    pub fn partition_path(&self, topic: &TopicName, id: &TopicPartition) -> String {
        let name = topic_in_path(topic.as_str());
        format!("{LOGS}/{name}-{}.{}", id.partition, id.topic_id)
    }

    /// Durably renames the partitions' directories, so that they are never opened again (R14). This takes one write of
    /// the list of hosted partitions and one directory sync, for any number of partitions.
    ///
    /// # Errors
    /// A disk error. If one directory cannot be renamed, the others still are.
    pub fn mark_deleted(&self, ids: &BTreeSet<TopicPartition>) -> Result<(), LogError> {
        let result = self.rename_deleted(ids);
        self.has_failed_deletion
            .fetch_or(result.is_err(), Ordering::AcqRel);
        result
    }

    fn rename_deleted(&self, ids: &BTreeSet<TopicPartition>) -> Result<(), LogError> {
        let mut hosted = self.hosted.lock();
        let new_hosted: BTreeSet<_> = hosted.difference(ids).copied().collect();
        if new_hosted != *hosted {
            write_hosted(&*self.dir, &new_hosted).map_err(at(HOSTED))?;
            *hosted = new_hosted;
        }

        let mut folders = Vec::new();
        for entry in self.dir.list(LOGS).map_err(at(LOGS))? {
            if let Some((_, id)) = parse_name(&entry.name).filter(|(_, id)| ids.contains(id)) {
                folders.push((id, format!("{LOGS}/{}", entry.name)));
            }
        }
        let paths: Vec<_> = folders.iter().map(|(_, path)| path.as_str()).collect();
        self.dir.prepare_renames(&paths).map_err(at(LOGS))?;

        let mut result = Ok(());
        let mut has_renamed = false;
        for (id, path) in folders {
            let new_path = format!("{LOGS}/{}", deleted_name(&id));
            match self.dir.rename(&path, &new_path).map_err(at(&path)) {
                Ok(()) => has_renamed = true,
                Err(error) => result = result.and(Err(error)),
            }
        }

        if has_renamed {
            self.dir.sync_dir(LOGS).map_err(at(LOGS))?;
        }
        result
    }
}

/// The entries of a folder that may not exist.
pub(crate) fn list_if_exists<D: Dir>(dir: &D, path: &str) -> Result<Vec<Entry>, LogError> {
    match dir.list(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        result => result.map_err(at(path)),
    }
}

/// The number of logs in `logs/recovered/`.
fn count_recovered_logs<D: Dir>(dir: &D) -> Result<u64, LogError> {
    let parent = format!("{LOGS}/{RECOVERED}");
    let mut count = 0;
    for folder in list_if_exists(dir, &parent)?
        .iter()
        .filter(|entry| entry.is_dir)
    {
        let entries = list_if_exists(dir, &format!("{parent}/{}", folder.name))?;
        count += entries.iter().filter(|entry| entry.is_dir).count() as u64;
    }
    Ok(count)
}

/// The directory name for a deleted partition: `<partition>.<topic id>.deleted-<ms since 1970>-<random>`.
fn deleted_name(id: &TopicPartition) -> String {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = since_1970.unwrap_or_default().as_millis();
    let random = Uuid::new_v4();
    format!("{}.{}{DELETED}{now}-{random}", id.partition, id.topic_id)
}

/// The deletion time in the name of a deleted partition's directory, in ms since 1970, or `None` for any other name. A
/// topic's name may contain the same text, but the name of its directory ends differently.
pub(crate) fn deleted_at(name: &str) -> Option<u64> {
    let (id, suffix) = name.split_once(DELETED)?;
    let (partition, topic_id) = id.split_once('.')?;
    let (millis, random) = suffix.split_once('-')?;
    partition.parse::<u32>().ok()?;
    topic_id.parse::<TopicId>().ok()?;
    random.parse::<Uuid>().ok()?;
    millis.parse().ok()
}

/// The maximum length of a topic's name within a directory name. File systems allow 255 characters, and the longest
/// partition number, the topic ID and the separators need the rest.
const TOPIC_MAX: usize = 255 - "-4294967295.".len() - 32;
/// The character that marks a shortened topic name. No valid topic name contains it.
const TRUNCATION_MARK: char = '~';

/// A topic's name as it appears in the names of its partitions' directories, shortened if it is too long. The topic ID
/// keeps the directory names unique.
pub fn topic_in_path(topic: &str) -> Cow<'_, str> {
    match topic.get(..TOPIC_MAX - 1) {
        Some(start) if topic.len() > TOPIC_MAX => format!("{start}{TRUNCATION_MARK}").into(),
        _ => topic.into(),
    }
}

/// Parses the name of a partition's directory: `<topic>-<partition>.<topic id>`.
pub(crate) fn parse_name(name: &str) -> Option<(String, TopicPartition)> {
    let (prefix, topic_id) = name.rsplit_once('.')?;
    let (topic, number) = prefix.rsplit_once('-')?;
    let partition = PartitionId::new(number.parse().ok()?);
    TopicName::new(topic.strip_suffix(TRUNCATION_MARK).unwrap_or(topic)).ok()?;
    let id = TopicPartition::new(topic_id.parse().ok()?, partition);
    Some((topic.to_owned(), id))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;
    use crate::test_dir::TestDir;

    #[test]
    fn every_valid_topic_name_has_its_own_directories() {
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(TestDir::new(root.path()));
        DirectoryState::begin(&*dir).unwrap();
        let directory_state =
            DirectoryState::open(Arc::clone(&dir), BootId::from_bytes([1; 16])).unwrap();
        let longest = "x".repeat(TopicName::MAX_LEN);
        let mut alike = longest.clone();
        alike.replace_range(248.., "y");
        let whole = "x".repeat(TOPIC_MAX);
        let names = [
            longest.as_str(),
            &alike,
            &whole,
            "Orders",
            "orders",
            ".a",
            "-",
            "a.deleted-1",
        ];
        let mut made = BTreeSet::new();
        for (number, name) in names.into_iter().enumerate() {
            let topic = TopicId::from_bytes([number as u8; 16]);
            let id = TopicPartition::new(topic, PartitionId::new(u32::MAX));
            let path = directory_state.partition_path(&TopicName::new(name).unwrap(), &id);
            dir.create_dir(&path).unwrap();
            // Some file systems do not distinguish upper and lower case.
            assert!(made.insert(path.to_lowercase()));
            let partitions = directory_state.partitions().unwrap();
            let found = partitions
                .iter()
                .find(|partition| partition.id == id)
                .unwrap();
            assert_eq!((&found.path, &*found.topic), (&path, &*topic_in_path(name)));
        }
        assert_eq!(topic_in_path(&whole), whole);
        let ids: BTreeSet<_> = directory_state
            .partitions()
            .unwrap()
            .iter()
            .map(|partition| partition.id)
            .collect();
        directory_state.mark_deleted(&ids).unwrap();
        assert!(directory_state.partitions().unwrap().is_empty());
        let left = dir.list(LOGS).unwrap();
        assert!(left.iter().all(|entry| deleted_at(&entry.name).is_some()));
    }

    /// Recovery would take a torn write for damage, and the lost end of a compacted segment for a gap.
    #[test]
    fn a_power_loss_is_remembered_for_a_log_until_it_has_been_opened() {
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(TestDir::new(root.path()));
        DirectoryState::begin(&*dir).unwrap();
        let start =
            |boot| DirectoryState::open(Arc::clone(&dir), BootId::from_bytes([boot; 16])).unwrap();
        let id =
            |number| TopicPartition::new(TopicId::from_bytes([5; 16]), PartitionId::new(number));
        let same_boot =
            |boot| [0, 1].map(|number| start(boot).recovery_context(&id(number)).same_boot);
        start(1).mark_logs_opened(&[]).unwrap();

        start(2).mark_logs_opened(&[id(0)]).unwrap();
        assert_eq!(same_boot(2), [false, true]);
        start(2).mark_logs_opened(&[id(0), id(1)]).unwrap();
        assert_eq!(same_boot(2), [false, true]);
        assert_eq!(same_boot(3), [false, false]);

        // A clean shutdown has not synced the logs that it never opened.
        start(2).mark_clean_shutdown(BrokerEpoch::new(7)).unwrap();
        assert!(!start(2).recovery_context(&id(1)).was_clean);
        assert!(start(2).recovery_context(&id(2)).was_clean);

        start(2).note_hosted([id(0)]).unwrap();
        assert_eq!(same_boot(2), [true, true]);
    }

    #[test]
    fn deleting_many_partitions_takes_two_syncs() {
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(TestDir::new(root.path()));
        DirectoryState::begin(&*dir).unwrap();
        let directory_state =
            DirectoryState::open(Arc::clone(&dir), BootId::from_bytes([1; 16])).unwrap();
        let topic = TopicId::from_bytes([5; 16]);
        let ids = |range: std::ops::Range<u32>| -> BTreeSet<TopicPartition> {
            let id = |number| TopicPartition::new(topic, PartitionId::new(number));
            range.map(id).collect()
        };
        for id in ids(0..9) {
            let name = TopicName::new("t").unwrap();
            dir.create_dir(&directory_state.partition_path(&name, &id))
                .unwrap();
        }
        directory_state.note_hosted(ids(0..9)).unwrap();
        let before = dir.dir_syncs();
        directory_state.mark_deleted(&ids(2..9)).unwrap();
        assert_eq!(directory_state.hosted(), ids(0..2));
        assert_eq!(read_hosted(&*dir).unwrap(), Some(ids(0..2)));
        let partitions = directory_state.partitions().unwrap();
        let left: BTreeSet<_> = partitions
            .into_iter()
            .map(|partition| partition.id)
            .collect();
        assert_eq!(left, ids(0..2));
        // One sync for the list and one for the names.
        assert_eq!(dir.dir_syncs() - before, 2);
    }
}
