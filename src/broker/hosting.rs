//! Opens the logs of a node at its start, and carries out what [`Hosting`] decides after that.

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
use crate::mailbox::{Mail, OpenResult, OpenedLogs};
use crate::replica_loop::ReplicaLoop;
use crate::slot::Slot;

/// The registration lists every damaged replica, but explains the damage only for this many.
const MAX_EXPLAINED: usize = 100;

/// Whether the disk works and only this replica's files are damaged. The node can go on without them.
fn is_damaged_file(error: &LogError) -> bool {
    /// The medium cannot read a sector.
    const EIO: i32 = 5;
    match error {
        LogError::Corrupt { .. } => true,
        LogError::Io { source, .. } => source.raw_os_error() == Some(EIO),
        _ => false,
    }
}

/// Opens logs that are new in this directory, or could not be opened before. They are listed durably before any of them
/// takes a role. If a directory disappears later, the next start knows that a log was lost and does not take the
/// replica for a new one (R9).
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
    )?;
    let opened = ids.iter().zip(&logs).filter(|(_, log)| log.is_ok());
    directory.note_hosted(opened.map(|(id, _)| *id))?;
    Ok(logs)
}

impl ReplicaLoop {
    /// Opens every partition in the data directory. Returns the damaged replicas (R9), including those whose
    /// directories have disappeared.
    pub(crate) fn open_existing(&mut self) -> Result<Vec<DamagedReplica>, LogError> {
        let mut damaged: Vec<DamagedReplica> = Vec::new();
        let mut add_damaged = |partition, had, gone, text: &str| {
            let explained = damaged.len() < MAX_EXPLAINED;
            let found = if explained { text } else { "" }.to_owned();
            damaged.push(DamagedReplica {
                partition,
                had,
                gone,
                found,
            });
        };
        let mut lost = self.directory.hosted();
        let found = self.directory.partitions()?;
        self.progress.begin_recovery(found.len());
        let logs = PartitionLog::open_all(
            &self.directory.dir(),
            found.iter().map(|replica| replica.path.clone()).collect(),
            log_options(&TopicSettings::default()),
            self.directory.recovery_context(),
            || self.progress.on_log_opened(),
        )?;
        for (
            FoundPartition {
                topic: name,
                id,
                path,
            },
            opened,
        ) in found.into_iter().zip(logs)
        {
            lost.remove(&id);
            let (log, report) = match opened {
                Err(failure) if is_damaged_file(&failure) => {
                    let partition = id.partition;
                    error!(topic = %name, %partition, error = %failure, "cannot read the replica's log");
                    let why = failure.to_string();
                    add_damaged(id, None, false, &why);
                    self.hosting.add_unreadable(id, self.clock.now(), why);
                    continue;
                }
                opened => opened?,
            };
            if let Some(why) = &report.damaged {
                error!(topic = %name, partition = %id.partition, why, "replica is damaged");
                add_damaged(id, report.previous_end, false, why);
                self.damaged.push(path);
            }
            self.host(id, log);
            self.hosting.add_open(id);
        }
        self.directory.note_hosted(self.slots.keys().copied())?;
        self.directory.mark_logs_opened()?;
        for id in lost {
            error!(partition = %id, "replica is damaged: its directory is gone");
            add_damaged(id, None, true, "its directory is gone");
            self.hosting.add_lost(id);
        }
        Ok(damaged)
    }

    /// Clears the damage marks of all replicas that the registration has reported.
    pub(crate) fn on_damage_reported(&mut self) {
        let (damaged, dir) = (std::mem::take(&mut self.damaged), self.directory.dir());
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
            .insert(id, Slot::new(replica, hosted, self.late.change_count()));
        self.touched.insert(id);
    }

    /// Lets [`Hosting`] decide, and carries out its decisions.
    pub(crate) fn change_hosting(
        &mut self,
        decide: impl FnOnce(&mut Hosting, Duration, &mut Vec<HostingAction>),
    ) {
        let (mut actions, began) = (Vec::new(), self.clock.now());
        decide(&mut self.hosting, began, &mut actions);
        let (mut views, mut producers) = (Vec::new(), Vec::new());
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
        let markers = producers.len();
        for (partition, id) in producers {
            self.feed(partition, Event::ProducerChanged(id));
        }
        if markers > 0 {
            let took = self.clock.now().saturating_sub(began);
            ::metrics::histogram!("quorate_transaction_marker_duration_seconds")
                .record_many(took, markers);
        }
    }

    /// Opens new logs on other threads: thousands take seconds.
    fn open_logs(&mut self, logs: Vec<(TopicPartition, TopicName)>) {
        let (directory, mailbox) = (Arc::clone(&self.directory), self.mailbox.clone());
        self.disk_work.write(move || {
            let with_path = |(id, name)| (id, directory.partition_path(&name, &id));
            let (ids, paths): (Vec<_>, Vec<_>) = logs.into_iter().map(with_path).unzip();
            let logs = open_new(&directory, &ids, paths);
            mailbox.notify(Mail::Opened(OpenedLogs { ids, logs }));
        });
    }

    /// Hosts the replicas whose logs are open now.
    pub(crate) fn on_opened(&mut self, opened: OpenedLogs) {
        let OpenedLogs { ids, logs: opening } = opened;
        let results: Vec<_> = match opening {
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

    fn host_new(&mut self, id: TopicPartition, opened: OpenResult) -> Result<(), OpenFailure> {
        let (can_retry, reason) = match opened {
            Ok((log, RecoveryReport { damaged: None, .. })) => {
                self.host(id, log);
                return Ok(());
            }
            // The log has its damage mark: the next start reports the replica and hosts what is left of it.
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

    /// Gives up these replicas, then marks their logs as deleted on another thread.
    pub(crate) fn remove_replicas(&mut self, mut ids: BTreeSet<TopicPartition>, why: &'static str) {
        let mut logs = Vec::new();
        ids.retain(|id| {
            self.late.written_at.remove(id);
            let Some(mut slot) = self.slots.remove(id) else {
                // A step on another thread must end first.
                let known = self.absent.get_mut(id);
                return !known.is_some_and(|absence| absence.remove_later(why));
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
        let (directory, mailbox) = (Arc::clone(&self.directory), self.mailbox.clone());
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
