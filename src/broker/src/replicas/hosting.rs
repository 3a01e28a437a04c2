//! Opens a node's logs at startup, and afterward carries out the decisions of [`Hosting`] to create and delete logs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_log::{
    DataDirectory, FoundPartition, LogError, PartitionLog, RecoveryReport, clear_damage_mark,
};
use quorate_metadata::DamagedReplica;
use quorate_replication::{Event, Hosting, HostingAction, OpenFailure, Replica, log_options};
use quorate_types::{TopicName, TopicPartition};
use tracing::{error, info, warn};

use crate::Disk;
use crate::replicas::mailbox::{Mail, OpenResult, OpenedLogs};
use crate::replicas::replica_loop::ReplicaLoop;
use crate::replicas::slot::Slot;

/// The broker's registration lists every damaged replica, but describes the damage for at most this many.
const MAX_EXPLAINED: usize = 100;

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

/// Opens logs that are new to this directory, or that could not be opened before. They are durably added to the list of
/// hosted logs before their replicas lead or follow. If a log's directory disappears later, the next start then knows
/// that records were lost, and does not mistake the replica for a new one (R9).
fn open_new(
    directory: &DataDirectory,
    ids: &[TopicPartition],
    paths: Vec<String>,
) -> Result<Vec<OpenResult>, LogError> {
    let logs = PartitionLog::open_all(
        &directory.dir(),
        paths,
        log_options(&TopicSettings::default()),
        directory.recovery_context(),
        || {},
    );
    assert_eq!(logs.len(), ids.len(), "every new log must have a result");

    let open_logs = ids.iter().zip(&logs).filter(|(_, log)| log.is_ok());
    directory.note_hosted(open_logs.map(|(id, _)| *id))?;
    Ok(logs)
}

impl ReplicaLoop {
    /// Opens every partition in the data directory. Returns the damaged replicas (R9), including those whose
    /// directories have disappeared.
    pub(crate) fn open_existing(&mut self) -> Result<Vec<DamagedReplica>, LogError> {
        let mut damaged: Vec<DamagedReplica> = Vec::new();
        let mut add_damaged = |partition, previous_end, is_directory_gone, text: &str| {
            let is_explained = damaged.len() < MAX_EXPLAINED;
            let description = if is_explained { text } else { "" };
            damaged.push(DamagedReplica {
                partition,
                had: previous_end,
                gone: is_directory_gone,
                found: description.to_owned(),
            });
        };

        let mut lost = self.directory.hosted();
        let partitions = self.directory.partitions()?;
        self.progress.begin_recovery(partitions.len());
        let logs = PartitionLog::open_all(
            &self.directory.dir(),
            partitions
                .iter()
                .map(|replica| replica.path.clone())
                .collect(),
            log_options(&TopicSettings::default()),
            self.directory.recovery_context(),
            || self.progress.on_log_opened(),
        );
        assert_eq!(
            logs.len(),
            partitions.len(),
            "every log on disk must have a recovery result"
        );

        for (partition, result) in partitions.into_iter().zip(logs) {
            let FoundPartition {
                topic: name,
                id,
                path,
            } = partition;
            lost.remove(&id);
            let (log, report) = match result {
                Err(failure) if is_damaged_file(&failure) => {
                    let partition = id.partition;
                    error!(topic = %name, %partition, error = %failure, "cannot read the replica's log");
                    let why = failure.to_string();
                    let is_directory_gone = false;
                    add_damaged(id, None, is_directory_gone, &why);
                    self.hosting.add_unreadable(id, self.clock.now(), why);
                    continue;
                }
                result => result?,
            };

            if let Some(why) = &report.damaged {
                error!(topic = %name, partition = %id.partition, why, "replica is damaged");
                let is_directory_gone = false;
                add_damaged(id, report.previous_end, is_directory_gone, why);
                self.damaged.push(path);
            }
            self.host(id, log);
            self.hosting.add_open(id);
        }

        self.directory.note_hosted(self.slots.keys().copied())?;
        self.directory.mark_logs_opened()?;
        for id in lost {
            error!(partition = %id, "replica is damaged: its directory is gone");
            let is_directory_gone = true;
            add_damaged(id, None, is_directory_gone, "its directory is gone");
            self.hosting.add_lost(id);
        }
        Ok(damaged)
    }

    /// Clears the on-disk damage markers of the replicas that the broker's registration has reported as damaged.
    pub(crate) fn clear_damage_markers(&mut self) {
        let damaged = std::mem::take(&mut self.damaged);
        let dir = self.directory.dir();
        if damaged.is_empty() {
            return;
        }

        self.disk_work.write(move || {
            for path in damaged {
                if let Err(error) = clear_damage_mark(&*dir, &path) {
                    warn!(path, %error, "could not clear the damage marker, so the replica will be reported \
                         again at the next start");
                }
            }
        });
    }

    fn host(&mut self, id: TopicPartition, log: PartitionLog<Disk>) {
        log.share_tail(Arc::clone(&self.tails));
        let hosted = self.hosted.insert(id, log.reader());
        let replica = Replica::new(self.me, id, log, self.timing, Arc::clone(&self.counters));
        self.slots
            .insert(id, Slot::new(replica, hosted, self.deferred.change_count()));
        self.touched_replicas.insert(id);
    }

    /// Lets [`Hosting`] decide, and carries out its decisions.
    pub(crate) fn change_hosting(
        &mut self,
        decide: impl FnOnce(&mut Hosting, Duration, &mut Vec<HostingAction>),
    ) {
        let start = self.clock.now();
        let mut actions = Vec::new();
        decide(&mut self.hosting, start, &mut actions);

        let mut views = Vec::new();
        let mut producers = Vec::new();
        for action in actions {
            match action {
                HostingAction::Open(logs) => self.open_logs(logs),
                HostingAction::Delete(ids, why) => self.remove_replicas(ids, why),
                HostingAction::View(id) => views.push(id),
                HostingAction::ProducerChanged(partition, id) => producers.push((partition, id)),
                HostingAction::Propose {
                    partition,
                    id,
                    command,
                } => self.proposals.propose(partition, id, *command),
            }
        }

        self.on_new_views(views);
        // A producer changes when its transaction is decided, and the replica then writes the transaction marker.
        let markers = producers.len();
        for (partition, id) in producers {
            self.feed(partition, Event::ProducerChanged(id));
        }
        if markers > 0 {
            let elapsed = self.clock.now().saturating_sub(start);
            ::metrics::histogram!("quorate_transaction_marker_duration_seconds")
                .record_many(elapsed, markers);
        }
    }

    /// Opens new logs on other threads, because thousands of them take seconds.
    fn open_logs(&mut self, logs: Vec<(TopicPartition, TopicName)>) {
        // Opening a log runs recovery, which must never touch the files of a live replica.
        for (id, _) in &logs {
            assert!(
                !self.slots.contains_key(id) && !self.is_lent(id),
                "the log of {id} is already open"
            );
        }

        let directory = Arc::clone(&self.directory);
        let mailbox = self.mailbox.clone();
        self.disk_work.write(move || {
            let with_path = |(id, name)| (id, directory.partition_path(&name, &id));
            let (ids, paths): (Vec<_>, Vec<_>) = logs.into_iter().map(with_path).unzip();
            let logs = open_new(&directory, &ids, paths);
            mailbox.notify(Mail::Opened(OpenedLogs { ids, logs }));
        });
    }

    /// Hosts the replicas whose logs have just been opened.
    pub(crate) fn on_opened(&mut self, opened: OpenedLogs) {
        let OpenedLogs { ids, logs } = opened;
        let results: Vec<_> = match logs {
            Err(error) => {
                error!(%error, "cannot create new replicas; retrying");
                let failure = OpenFailure {
                    can_retry: true,
                    reason: error.to_string(),
                };
                ids.iter().map(|id| (*id, Err(failure.clone()))).collect()
            }
            Ok(logs) => ids
                .iter()
                .zip(logs)
                .map(|(id, log)| (*id, self.host_new(*id, log)))
                .collect(),
        };

        self.end_absence(&ids, |hosting, now, out| {
            hosting.on_opened(results, now, out);
        });
    }

    fn host_new(&mut self, id: TopicPartition, result: OpenResult) -> Result<(), OpenFailure> {
        let (can_retry, reason) = match result {
            Ok((log, RecoveryReport { damaged: None, .. })) => {
                assert!(
                    !self.slots.contains_key(&id),
                    "{id} would have two replicas that write to one log"
                );
                self.host(id, log);
                return Ok(());
            }
            // The log now has a damage marker, so the next start will report the replica and host what remains of it.
            Ok((log, report)) => {
                let partition = log.name();
                error!(%partition, "replica is damaged; restart this node to recover it");
                (false, report.damaged.unwrap_or_default())
            }
            Err(error) => {
                error!(partition = %id, %error, "cannot create the replica; retrying");
                (true, error.to_string())
            }
        };
        Err(OpenFailure { can_retry, reason })
    }

    /// Stops hosting these replicas, then marks their logs as deleted on another thread.
    pub(crate) fn remove_replicas(&mut self, mut ids: BTreeSet<TopicPartition>, why: &'static str) {
        let mut logs = Vec::new();
        ids.retain(|id| {
            self.deferred.written_at.remove(id);
            let Some(mut slot) = self.slots.remove(id) else {
                // A replica that is lent to another thread is removed when it returns.
                let absence = self.absent.get_mut(id);
                let is_postponed = absence.is_some_and(|absence| absence.remove_later(why));
                return !is_postponed;
            };

            self.hosted.remove(id);
            self.streams.beats.remove(id);
            info!(partition = %slot.replica.log().name(), why, "replica removed");
            let mut actions = Vec::new();
            slot.replica.abandon(&mut actions);
            for action in actions {
                self.carry_out(*id, action);
            }
            slot.hosted.retire();
            let log = slot.replica.log();
            logs.push((log.ticket_canceller(), log.reader()));
            true
        });
        if ids.is_empty() {
            return;
        }

        let directory = Arc::clone(&self.directory);
        let mailbox = self.mailbox.clone();
        self.disk_work.write(move || {
            for (cancel_tickets, reader) in logs {
                cancel_tickets();
                // An idle client may hold a reader for hours, and the space of an open file is not freed (R14).
                reader.close_files();
            }
            if let Err(error) = directory.mark_deleted(&ids) {
                error!(%error, "could not rename the directory of a removed replica");
            }
            mailbox.notify(Mail::Deleted(ids.into_iter().collect()));
        });
    }
}
