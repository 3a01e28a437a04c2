//! Opens a node's logs at startup, and decides which of its replicas are damaged (R9).

use quorate_log::{
    Dir, DirectoryState, FoundPartition, LogError, LogOptions, PartitionLog, RecoveryReport,
};
use quorate_metadata::DamagedReplica;
use quorate_types::{Offset, TopicPartition};
use tracing::error;

/// The broker's registration lists every damaged replica, but describes the damage for at most this many.
const MAX_EXPLAINED: usize = 100;

pub(super) type OpenResult<D> = Result<(PartitionLog<D>, RecoveryReport), LogError>;

/// What recovery has found of one replica.
pub enum RecoveredLog<D: Dir> {
    /// The log has every record that it has acknowledged.
    Intact(PartitionLog<D>),
    /// The log may have lost records, and has a damage mark.
    Damaged(PartitionLog<D>),
    /// The log cannot be opened, for this reason.
    Unreadable(String),
    /// The log's directory has disappeared.
    Lost,
}

/// The replicas in a data directory.
pub struct Recovery<D: Dir> {
    /// Pass each to [`ReplicaHost::add_recovered`](crate::ReplicaHost::add_recovered) of the loop that owns it.
    pub logs: Vec<(TopicPartition, RecoveredLog<D>)>,
    /// The replicas that are not intact, which the broker's registration must report.
    pub damaged: Vec<DamagedReplica>,
}

/// Whether the error affects only this replica's files, so that the node can continue without them.
fn is_damaged_file(error: &LogError) -> bool {
    /// The medium cannot read a sector.
    const EIO: i32 = 5;
    match error {
        LogError::Corrupt { .. } => true,
        LogError::Io { source, .. } => source.raw_os_error() == Some(EIO),
        _ => false,
    }
}

/// Opens logs, and durably adds them to the list of hosted logs before their replicas lead or follow. If a log's
/// directory disappears later, the next start then knows that records were lost, and does not mistake the replica for a
/// new one (R9).
pub(super) fn open_hosted<D: Dir>(
    directory: &DirectoryState<D>,
    paths: impl Iterator<Item = (TopicPartition, String)>,
    options: LogOptions,
    on_opened: impl Fn() + Sync,
) -> Result<Vec<OpenResult<D>>, LogError> {
    let with_context = |(id, path)| (id, (path, directory.recovery_context(&id)));
    let (ids, paths): (Vec<TopicPartition>, Vec<_>) = paths.map(with_context).unzip();
    let logs = PartitionLog::open_all(directory.dir(), paths, options, on_opened);
    assert_eq!(logs.len(), ids.len(), "every log must have a result");

    let open_logs = ids.iter().zip(&logs).filter(|(_, log)| log.is_ok());
    directory.note_hosted(open_logs.map(|(id, _)| *id))?;
    Ok(logs)
}

impl<D: Dir> Recovery<D> {
    /// Opens `partitions`, which must be all that are in the directory. Blocks on the disk, and calls `on_opened` after
    /// each log.
    ///
    /// # Errors
    /// A disk error that does not concern only one replica. The node must not start then.
    pub fn run(
        directory: &DirectoryState<D>,
        partitions: Vec<FoundPartition>,
        options: LogOptions,
        on_opened: impl Fn() + Sync,
    ) -> Result<Self, LogError> {
        let paths = partitions
            .iter()
            .map(|partition| (partition.id, partition.path.clone()));
        let results = open_hosted(directory, paths, options, on_opened)?;

        let mut recovery = Self {
            logs: Vec::new(),
            damaged: Vec::new(),
        };
        let mut lost_ids = directory.hosted();
        let mut unreadable_ids = Vec::new();
        for (FoundPartition { topic, id, .. }, result) in partitions.into_iter().zip(results) {
            lost_ids.remove(&id);
            let (log, report) = match result {
                Err(error) if is_damaged_file(&error) => {
                    error!(%topic, partition = %id.partition, %error, "cannot read the replica's log");
                    let why = error.to_string();
                    recovery.add_damaged(id, RecoveredLog::Unreadable(why.clone()), None, &why);
                    unreadable_ids.push(id);
                    continue;
                }
                result => result?,
            };

            match &report.damaged {
                None => recovery.logs.push((id, RecoveredLog::Intact(log))),
                Some(why) => {
                    error!(%topic, partition = %id.partition, why, "replica is damaged");
                    recovery.add_damaged(id, RecoveredLog::Damaged(log), report.previous_end, why);
                }
            }
        }

        directory.mark_logs_opened(&unreadable_ids)?;
        for id in lost_ids {
            error!(partition = %id, "replica is damaged: its directory is gone");
            recovery.add_damaged(id, RecoveredLog::Lost, None, "its directory is gone");
        }
        Ok(recovery)
    }

    fn add_damaged(
        &mut self,
        partition: TopicPartition,
        log: RecoveredLog<D>,
        previous_end: Option<Offset>,
        why: &str,
    ) {
        let is_explained = self.damaged.len() < MAX_EXPLAINED;
        let description = if is_explained { why } else { "" };
        self.damaged.push(DamagedReplica {
            partition,
            previous_end,
            is_missing: matches!(log, RecoveredLog::Lost),
            description: description.to_owned(),
        });
        self.logs.push((partition, log));
    }
}
