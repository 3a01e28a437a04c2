//! Creates, changes and removes remote logs (TS-6, TS-20, TS-24, TS-25).

use std::sync::Arc;

use quorate_config::Retention;
use quorate_types::{
    Bug, ByteSize, ErrorCode, LeaderEpoch, PartitionId, RaftIndex, TopicPartition, is_injected,
};

use crate::apply::PendingImage;
use crate::command::group::RefusedItem;
use crate::command::remote::{AlterRemoteLog, RemoteChange, RestoreTopic, StoreChange};
use crate::command::{CreateTopic, Outcome};
use crate::event::EventKind;
use crate::event::cause::{Reason, truncated};
use crate::image::partition::Registration;
use crate::image::store::remote_log::{MAX_PLANNED_OBJECTS, RemoteLog, TopicFolder};
use crate::image::store::state::{DeletedTopic, DeletionId, StoreAccess, TopicRemains};
use crate::image::topic::Topic;
use crate::limits::stored_size::{MAX_TOPIC_BYTES, topic_bytes};

/// Applies the change of the log entry `index` to a remote log. Returns `false` if the change is based on another state.
fn change_log(
    log: &mut RemoteLog,
    change: &RemoteChange,
    retention: Retention,
    index: RaftIndex,
) -> bool {
    let old_start = log.max_local_start();
    match *change {
        RemoteChange::ReportWaiting { next, since } => {
            if next != log.next {
                return false;
            }
            log.waiting_since.get_or_insert(since);
        }
        RemoteChange::Plan {
            next,
            start,
            ref objects,
        } => {
            let previous = std::iter::once(&log.stored).chain(objects);
            let is_valid = next == log.next
                && log.planned.is_empty()
                && (1..=MAX_PLANNED_OBJECTS).contains(&objects.len())
                && objects
                    .iter()
                    .zip(previous)
                    .all(|(totals, previous)| totals.follow(previous));
            if !is_valid {
                return false;
            }
            log.start = log.start.max(start);
            log.planned.clone_from(objects);
        }
        RemoteChange::ConfirmUpload { next, count, .. } => {
            if next != log.next || !(1..=log.planned.len()).contains(&count) {
                return false;
            }
            log.stored = log.planned[count - 1];
            log.planned.drain(..count);
            log.next += count as u64;
        }
        RemoteChange::BeginRun { next } => {
            if next != log.next || log.planned.is_empty() {
                return false;
            }
            log.begin_run(log.current_run().folder.clone(), index);
        }
        RemoteChange::Skip(ref objects) => return log.skip(objects),
        RemoteChange::DeleteRecords { start } => log.start = log.start.max(start),
        RemoteChange::Expire {
            start,
            retention_ms,
            retention_bytes,
        } => {
            if retention.ms != retention_ms || retention.bytes != retention_bytes {
                return false;
            }
            log.start = log.start.max(start);
        }
        RemoteChange::DropObjects {
            first,
            dropped_bytes,
        } => {
            if !(log.first + 1..=log.next).contains(&first) {
                return false;
            }
            log.first = first;
            log.dropped_bytes = dropped_bytes;
            log.skipped.retain(|skipped| skipped.numbers.end > first);
        }
        RemoteChange::ConfirmDeletion { bytes } => log.deleted_bytes = log.deleted_bytes.max(bytes),
        RemoteChange::RemoveRuns { first } => {
            let next_index = log
                .runs
                .partition_point(|run| run.first <= first.min(log.first));
            log.runs.drain(..next_index.saturating_sub(1));
        }
    }

    // The records that have been waiting are stored or deleted.
    if log.planned.is_empty()
        && (log.max_local_start() > old_start
            || matches!(change, RemoteChange::ConfirmUpload { .. }))
    {
        log.waiting_since = None;
    }
    true
}

/// Why a topic loses its remote logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retirement {
    /// The topic can be restored from them for `store-grace`.
    TopicDeleted,
    /// The topic no longer uses the store, so they cannot be restored.
    SwitchedOff,
}

impl PendingImage<'_> {
    pub(crate) fn alter_remote_logs(&mut self, changes: &[AlterRemoteLog]) -> Outcome {
        let refusals = (0..).zip(changes).filter_map(|(group, alter)| {
            let code = self.alter_remote_log(alter).err()?;
            Some(RefusedItem {
                group,
                item: 0,
                code,
            })
        });
        Outcome::ItemResults {
            refused: refusals.collect(),
        }
    }

    fn alter_remote_log(&mut self, alter: &AlterRemoteLog) -> Result<(), ErrorCode> {
        let id = alter.partition;
        let (Some(registration), Some(log)) =
            (self.image.partition(&id), self.image.remote_log(&id))
        else {
            return Err(ErrorCode::UnknownTopicOrPartition);
        };
        let is_current =
            registration.leader_epoch == alter.leader_epoch && log.current_run().id == alter.run;
        if !is_current && !is_injected(Bug::AnyRemoteLeaderEpoch) {
            return Err(ErrorCode::FencedLeaderEpoch);
        }

        let mut log = RemoteLog::clone(log);
        let retention = self.settings(id).retention();
        if !change_log(&mut log, &alter.change, retention, self.at.index) {
            return Err(ErrorCode::InvalidUpdateVersion);
        }
        self.image.store.logs.insert(id, Arc::new(log));

        if let RemoteChange::ConfirmUpload {
            missing: Some((from, to)),
            ..
        } = alter.change
        {
            let cause = "an earlier leader deleted them under the previous settings";
            self.emit(
                self.subject(id),
                EventKind::RecordsNotUploaded(from, to),
                cause,
            );
        }
        if let RemoteChange::Skip(objects) = &alter.change {
            let kind = EventKind::RecordsSkipped(objects.before.end, objects.after.end);
            let cause = "their objects were missing or damaged, and an operator gave them up";
            self.emit(self.subject(id), kind, cause);
        }
        Ok(())
    }

    /// Drops a partition's planned objects after an unclean election, whose leader may lack their records. An earlier
    /// leader may still write them, so their names are not used again (TS-20).
    pub(crate) fn drop_planned_objects(&mut self, id: TopicPartition) {
        if let Some(log) = self.image.store.logs.get_mut(&id)
            && !log.planned.is_empty()
        {
            let log = Arc::make_mut(log);
            if is_injected(Bug::KeepRun) {
                return log.planned.clear();
            }
            log.begin_run(log.current_run().folder.clone(), self.at.index);
        }
    }

    /// Checks that a topic may start or stop using the object store. `old` is `None` for a new topic.
    ///
    /// # Errors
    /// The refusal.
    pub(crate) fn check_remote_storage(
        &self,
        old: Option<&Topic>,
        new: &Topic,
    ) -> Result<(), Outcome> {
        let refuse = |message| Outcome::refused(ErrorCode::InvalidConfig, message);
        let was_enabled = old.is_some_and(|old| old.settings.remote_storage);

        if new.settings.remote_storage && !was_enabled {
            let check = self.image.check_store();
            check.map_err(|why| refuse(format!("remote.storage.enable: {why}")))?;

            // Switching it off again keeps a copy of the topic in the image, which must fit too.
            let headroom = self
                .image
                .topic_accounts
                .bytes
                .headroom(&new.tenant, MAX_TOPIC_BYTES);
            if topic_bytes(new) > headroom {
                let message = format!(
                    "the cluster's metadata has no room for more remote logs of {}",
                    new.tenant
                );
                return Err(Outcome::refused(ErrorCode::PolicyViolation, message));
            }
        }

        if was_enabled && !new.settings.remote_storage && !new.accepts_deletion_of_remote_logs() {
            let logs = new
                .partition_ids()
                .filter_map(|id| self.image.remote_log(&id));
            let size = ByteSize(logs.map(|log| log.size()).sum());
            return Err(refuse(format!(
                "remote.storage.enable: switching it off deletes the {size} that {} has in the object store; to \
                 accept that, also set remote.log.delete.on.disable=true",
                new.name
            )));
        }
        Ok(())
    }

    fn new_folder(&self, topic: &Topic) -> Option<TopicFolder> {
        Some(TopicFolder {
            cluster_id: self.image.cluster_id?,
            topic: topic.name.clone(),
            index: self.at.index,
            is_owned: true,
        })
    }

    /// Gives each partition of a topic with `remote.storage.enable` a remote log, unless it has one.
    pub(crate) fn create_remote_logs(&mut self, topic: &Topic) {
        if !topic.settings.remote_storage {
            return;
        }

        let first_log = topic
            .partition_ids()
            .next()
            .and_then(|id| self.image.remote_log(&id));
        let folder = first_log.map(|log| log.current_run().folder.clone());
        let Some(folder) = folder.or_else(|| self.new_folder(topic)) else {
            return;
        };
        let log = Arc::new(RemoteLog::new(folder, self.at.index));
        for id in topic.partition_ids() {
            self.image
                .store
                .logs
                .entry(id)
                .or_insert_with(|| Arc::clone(&log));
        }
    }

    /// Removes a topic's remote logs from its partitions, and keeps them until their objects are deleted. The topic's
    /// tenant is charged for them until then.
    pub(crate) fn retire_remote_logs(&mut self, topic: &Topic, cause: Retirement) {
        if !topic.settings.remote_storage {
            return;
        }

        let store = &mut self.image.store;
        let logs: Vec<_> = topic
            .partition_ids()
            .filter_map(|id| store.logs.remove(&id))
            .collect();
        let registrations = || {
            topic
                .partition_ids()
                .filter_map(|id| self.image.partition(&id))
        };
        let leader_epochs = registrations().map(|registration| registration.leader_epoch);
        let factor = registrations()
            .next()
            .map_or(1, |first| first.replication_factor());

        let remains = TopicRemains {
            logs,
            replication_factor: factor as u32,
            leader_epoch: leader_epochs.max().unwrap_or_default(),
            uptime: self.image.cluster_uptime,
            deleted_at: self.time,
            is_restorable: cause == Retirement::TopicDeleted
                && !self.image.settings.store_grace.is_zero(),
            defaults: self.image.topic_defaults.merged(),
        };
        let deleted = DeletedTopic {
            topic: topic.clone(),
            remains,
        };
        self.image.topic_accounts.replace_deleted(None, Some(topic));
        self.image
            .store
            .deleted
            .insert((self.at.index, topic.id), Arc::new(deleted));
    }

    /// Makes the topics that were deleted at least `store-grace` ago permanently unrestorable.
    pub(crate) fn end_grace_periods(&mut self) {
        for (id, deleted) in self.image.store.deleted.clone() {
            let age = self.image.cluster_uptime.since(deleted.remains.uptime);
            if deleted.remains.is_restorable && age >= self.image.settings.store_grace {
                let mut deleted = Arc::unwrap_or_clone(deleted);
                deleted.remains.is_restorable = false;
                self.image.store.deleted.insert(id, Arc::new(deleted));
            }
        }
    }

    fn forget_deleted(&mut self, id: &DeletionId) {
        if let Some(deleted) = self.image.store.deleted.remove(id) {
            self.image
                .topic_accounts
                .replace_deleted(Some(&deleted.topic), None);
        }
    }

    pub(crate) fn restore_topic(&mut self, restore: &RestoreTopic) -> Outcome {
        let deleted = self.image.store.deleted.get(&restore.deletion);
        let Some(deleted) = deleted
            .filter(|deleted| deleted.remains.is_restorable)
            .cloned()
        else {
            let message =
                "the topic was restored already, or was deleted more than `store-grace` ago";
            return Outcome::refused(ErrorCode::UnknownTopicOrPartition, message);
        };

        let brokers = self
            .image
            .brokers
            .values()
            .filter(|broker| broker.mark.stays());
        let outcome = self.create_topic(&CreateTopic {
            name: restore.name.clone(),
            topic_id: restore.topic_id,
            partitions: deleted.topic.partitions,
            replication_factor: deleted
                .remains
                .replication_factor
                .min(brokers.count() as u32),
            seed: restore.seed,
            config: self.restored_overrides(&deleted),
            assignment: Vec::new(),
            tenant: restore.tenant.clone(),
        });
        if matches!(outcome, Outcome::Refused(_)) {
            return outcome;
        }

        self.forget_deleted(&restore.deletion);
        for (number, log) in (0..).zip(&deleted.remains.logs) {
            let id = TopicPartition::new(restore.topic_id, PartitionId::new(number));
            self.restore_partition(id, log, deleted.remains.leader_epoch);
        }
        outcome
    }

    /// Makes a new partition continue a remote log whose records have leader epochs up to `last_epoch`.
    fn restore_partition(&mut self, id: TopicPartition, log: &RemoteLog, last_epoch: LeaderEpoch) {
        let (Some(registration), Some(new_log)) =
            (self.image.partition(&id), self.image.remote_log(&id))
        else {
            return;
        };

        let mut log = log.clone();
        log.begin_run(new_log.current_run().folder.clone(), self.at.index);

        // The leader starts its log at the remote end. The other replicas must reset theirs to follow it, which members of
        // the ISR never do.
        let mut registration = Registration::clone(registration);
        registration.leader_epoch = registration.leader_epoch.max(last_epoch).next();
        for node in registration.isr.split_off(registration.isr.len().min(1)) {
            registration.add_copy(node);
        }

        self.image.store.logs.insert(id, Arc::new(log));
        self.update_partition(id, registration, Reason::Created);
    }

    pub(crate) fn alter_store(&mut self, change: &StoreChange) -> Outcome {
        let store = &mut self.image.store;
        match change {
            StoreChange::SetMarker { .. } if store.marker.is_some() && store.is_in_use() => {
                return Outcome::refused(
                    ErrorCode::InvalidRequest,
                    "the store is in use, so its marker stays",
                );
            }
            StoreChange::SetMarker { marker } => store.marker = Some(*marker),
            StoreChange::ReportAccess { node, access: None } => {
                store.access.remove(node);
            }
            StoreChange::ReportAccess { node, .. } if !self.image.brokers.contains_key(node) => {
                return Outcome::refused(
                    ErrorCode::BrokerIdNotRegistered,
                    format!("node {node} does not exist"),
                );
            }
            StoreChange::ReportAccess {
                node,
                access: Some(access),
            } => {
                store.access.insert(*node, access.truncated());
            }
            StoreChange::AlterOwnership { version, change } => {
                let ownership = &mut store.ownership;
                if *version != ownership.version
                    || !ownership.apply(*change, self.at.index, self.image.cluster_uptime)
                {
                    return Outcome::refused(
                        ErrorCode::InvalidUpdateVersion,
                        "another node has changed the claim to the store",
                    );
                }
            }
            StoreChange::RemoveDeletedTopic { deletion } => {
                if store
                    .deleted
                    .get(deletion)
                    .is_some_and(|deleted| deleted.remains.is_restorable)
                {
                    return Outcome::refused(
                        ErrorCode::InvalidRequest,
                        "the topic can still be restored",
                    );
                }
                self.forget_deleted(deletion);
            }
        }
        Outcome::Done
    }

    /// Moves all further objects to folders of the new cluster, after a recovery (TS-27).
    pub(crate) fn recover_remote_logs(&mut self) {
        self.image.store.marker = None;
        self.image.store.access.clear();
        self.image.store.ownership = self.image.store.ownership.recovered();

        for (id, log) in self.image.store.logs.clone() {
            let topic = self.image.topic(id.topic_id);
            if let Some(folder) = topic.and_then(|topic| self.new_folder(topic)) {
                let mut log = Arc::unwrap_or_clone(log);
                log.begin_run(folder, self.at.index);
                self.image.store.logs.insert(id, Arc::new(log));
            }
        }
    }
}

impl StoreAccess {
    /// The report as the image stores it, with its texts limited in length.
    #[must_use]
    pub fn truncated(&self) -> Self {
        Self {
            location: truncated(&self.location).to_string(),
            marker: self.marker,
            checked_at: self.checked_at,
            problem: self
                .problem
                .as_deref()
                .map(|problem| truncated(problem).to_string()),
        }
    }
}
