//! Reads what a recovery needs from the object store: the clusters' metadata backups (TS-26), and the objects that were
//! written after a backup (TS-27). It never changes the store.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_metadata::{MAX_SNAPSHOT_BYTES, MetadataImage, RemoteLog, StoredClaim, Topic, Writers};
use quorate_quorum::{Backup, RecoverError};
use quorate_replication::{FoundLog, LocalLogs, RemoteReader, find_remote_log, latest_claim};
use quorate_store::{ObjectStore, Store, StoreError};
use quorate_types::{ClusterId, Offset, PartitionId, Timestamp, UnsupportedFormat};

use crate::failure::Failure;
use crate::output;

/// The headline of every failure in this module.
const REFUSAL: &str = "cannot recover from the object store; nothing was changed";
/// The number of partitions that are examined at a time.
const CONCURRENCY: usize = 32;
/// How often a partition is examined if objects vanish meanwhile, because their cluster is still running.
const ATTEMPTS: usize = 3;

/// The object store of the node that is being recovered.
pub(super) struct RecoveryStore(Store);

/// The remote logs of a topic, by partition. Empty unless it has remote storage.
pub(super) fn logs_of(image: &MetadataImage, topic: &Topic) -> Vec<RemoteLog> {
    topic
        .partition_ids()
        .filter_map(|id| image.remote_log(&id))
        .map(|log| RemoteLog::clone(log))
        .collect()
}

/// The empty log of a partition that was added to the topic of `sibling`.
fn added_log(sibling: &RemoteLog) -> RemoteLog {
    let folder = sibling.current_run().folder.clone();
    let id = folder.index;
    RemoteLog::new(folder, id)
}

/// Puts the missing oldest objects of `old` back into a log, which then begins at `start`, and tells the operator.
fn keep_oldest_objects(
    topic: &Topic,
    partition: u32,
    old: &RemoteLog,
    mut log: RemoteLog,
    start: Offset,
) -> RemoteLog {
    output::notice(format!(
        "{name}-{partition}: the store lacks the oldest objects, which have not expired. Consumers stop there until you \
         put them back, or give up their records with `quorate topic delete-records {name} --partition {partition} \
         --unreadable {start}` once the cluster is up.",
        name = topic.name,
    ));

    if log.end() < old.end() {
        log.stored = old.stored;
    }
    log.first = old.first;
    log.dropped_bytes = old.dropped_bytes;
    log.start = start;
    log
}

impl RecoveryStore {
    /// Opens the store at `location`, which is the node's `store` setting.
    pub(super) fn open(location: Option<&str>) -> Result<Self, Failure> {
        let location = location.ok_or_else(|| {
            let why = "the cluster's records are in an object store, but this node has no `store` setting";
            Failure::new(REFUSAL, why).hint("set --store as for `quorate server`, with the same AWS_ variables")
        })?;
        Store::new(location)
            .map(Self)
            .map_err(|error| Failure::new(REFUSAL, error))
    }

    pub(super) fn location(&self) -> &str {
        self.0.location()
    }

    pub(super) fn client(&self) -> &Store {
        &self.0
    }

    pub(super) async fn latest_claim(
        &self,
        cluster: ClusterId,
    ) -> Result<Option<StoredClaim>, Failure> {
        let result = latest_claim(&self.0, cluster).await;
        result.map_err(|error| self.failure(&error))
    }

    pub(super) fn failure(&self, error: &StoreError) -> Failure {
        let hint = match error.path() {
            Some(_) => {
                "put an intact copy of the object in its place, or else remove it, and run this command again"
            }
            None => {
                "check --store and the AWS_ variables, and run this command again when the store is available"
            }
        };
        Failure::new(REFUSAL, format!("{}: {error}", self.location())).hint(hint)
    }

    async fn folders(&self, folder: &str) -> Result<Vec<String>, Failure> {
        self.0
            .folders(folder)
            .await
            .map_err(|error| self.failure(&error))
    }

    /// The clusters that have anything in the store.
    pub(super) async fn clusters(&self) -> Result<Vec<ClusterId>, Failure> {
        let folders = self.folders("").await?;
        Ok(folders
            .iter()
            .filter_map(|name| name.parse().ok())
            .collect())
    }

    /// Up to `limit` readable backups of a cluster, newest first. Those of a copy that has lost the store to its original
    /// are left out (TS-31).
    ///
    /// The inner error means that another build has written them. An earlier backup is no substitute for one that is too new,
    /// because the objects since then may be too.
    pub(super) async fn backups(
        &self,
        cluster: ClusterId,
        limit: usize,
    ) -> Result<Result<Vec<Backup>, UnsupportedFormat>, Failure> {
        let listing = self
            .0
            .list(&Backup::folder(cluster), None, usize::MAX)
            .await;
        let mut paths = listing.map_err(|error| self.failure(&error))?;

        if let Some(claim) = self.latest_claim(cluster).await?
            && claim.writers != Writers::default()
        {
            let is_foreign = |path: &mut String| {
                Backup::writer_of(path).is_some_and(|writer| !claim.writers.contains(writer))
            };
            for path in paths.extract_if(.., is_foreign) {
                output::notice(format!(
                    "Skipping {path}: another cluster with the same ID has written it"
                ));
            }
        }

        let mut backups = Vec::new();
        while backups.len() < limit
            && let Some(path) = paths.pop()
        {
            let file = match self.0.get(&path, 0..MAX_SNAPSHOT_BYTES).await {
                Ok(file) => file,
                // A running cluster has replaced it since the listing.
                Err(StoreError::Missing(_)) => continue,
                Err(error) => return Err(self.failure(&error)),
            };
            match Backup::decode(&file) {
                Ok(backup) if backup.cluster == cluster => backups.push(backup),
                Ok(backup) => output::notice(format!(
                    "Skipping {path}: it is a backup of cluster {}",
                    backup.cluster
                )),
                Err(RecoverError::BackupFormat(format)) => return Ok(Err(format)),
                Err(error) => output::notice(format!("Skipping {path}: {error}")),
            }
        }
        Ok(Ok(backups))
    }

    /// Returns `image` with the remote logs that the store has now.
    pub(super) async fn update_remote_logs(
        &self,
        image: &MetadataImage,
        local_logs: LocalLogs,
    ) -> Result<MetadataImage, Failure> {
        let cluster = self.check_belongs_to(image).await?;
        let ownership = &image.store().ownership;
        let claim = self.latest_claim(cluster).await?;
        let mut writers = ownership.writers.clone();
        if local_logs != LocalLogs::Diverged {
            self.report_later_folders(image).await?;
            if let Some(claim) = &claim {
                writers = writers.union(&claim.writers);
            }
        }
        // Then the cluster has not run for long after this image, which therefore knows what was deleted on purpose.
        let is_image_current = claim.is_some_and(|claim| ownership.has_made(&claim));

        let mut topics = Vec::new();
        for topic in image
            .topics()
            .values()
            .filter(|topic| topic.settings.remote_storage)
        {
            topics.push((
                topic,
                self.with_added_partitions(logs_of(image, topic)).await?,
            ));
        }
        for deleted in image
            .store()
            .deleted
            .values()
            .filter(|deleted| deleted.remains.is_restorable)
        {
            let logs = deleted.remains.logs.iter().map(|log| RemoteLog::clone(log));
            topics.push((&deleted.topic, logs.collect()));
        }

        let mut updated = BTreeMap::new();
        for (topic, old_logs) in topics {
            let searches = (0..).zip(&old_logs).map(|(number, log)| {
                self.find_log(PartitionId::new(number), log, &writers, local_logs)
            });
            let results: Vec<FoundLog> = stream::iter(searches)
                .buffered(CONCURRENCY)
                .try_collect()
                .await?;

            let mut logs = Vec::new();
            for ((number, old), result) in (0..).zip(&old_logs).zip(results) {
                let reader = RemoteReader {
                    store: &self.0,
                    partition: PartitionId::new(number),
                    log: &result.log,
                    writers: &writers,
                };
                self.report_gaps(topic, &reader, &result).await?;

                let mut start = self.start_of_unexpired_objects(topic, &reader, old).await?;
                if local_logs != LocalLogs::Lost && is_image_current && result.log.first > old.first
                {
                    start = start.or(Some(old.start));
                }
                logs.push(match start {
                    Some(start) => keep_oldest_objects(topic, number, old, result.log, start),
                    None => result.log,
                });
            }

            for ((number, old), new) in (0..)
                .zip(&old_logs)
                .zip(&logs)
                .filter(|((_, old), new)| new.start > old.start)
            {
                output::notice(format!(
                    "{}-{number} starts at offset {} instead of {}, because the earlier records have been deleted.",
                    topic.name, new.start, old.start
                ));
            }
            let is_empty = |logs: &[RemoteLog]| logs.iter().all(|log| log.numbers().is_empty());
            if is_empty(&logs) && !is_empty(&old_logs) {
                output::notice(format!(
                    "The store no longer has any object of topic {}. Since this metadata was written, the records have \
                     expired, the topic was deleted, or its remote storage was switched off.",
                    topic.name
                ));
            }
            updated.insert(topic.id, logs);
        }
        Ok(image.with_remote_logs(updated, writers, Timestamp::now()))
    }

    /// Names the objects that are missing from the middle or the end of a log.
    async fn report_gaps(
        &self,
        topic: &Topic,
        reader: &RemoteReader<'_, Store>,
        result: &FoundLog,
    ) -> Result<(), Failure> {
        let name = &topic.name;
        let partition = reader.partition;
        for numbers in &result.missing {
            let gap = reader.gap_around(numbers.clone()).await;
            let offsets = gap.map_err(|error| self.failure(&error))?.offsets();
            let from = offsets.start.max(reader.log.start);
            if from >= offsets.end {
                continue;
            }

            let mut objects = reader.log.path(partition, numbers.start);
            if numbers.end - numbers.start > 1 {
                objects += &format!(" to {}", reader.log.path(partition, numbers.end - 1));
            }
            output::notice(format!(
                "{name}-{partition}: offsets {from} to {} are missing, because the store lacks {objects}. Consumers stop \
                 there until you put that back, or give up these records with `quorate topic delete-records {name} \
                 --partition {partition} --unreadable {from}` once the cluster is up.",
                offsets.end.get() - 1
            ));
        }

        if result.objects_after_end > 0 {
            output::notice(format!(
                "{name}-{partition} ends at offset {}, because the store lacks the next object. That leaves out {}.",
                reader.log.end(),
                output::counted(
                    result.objects_after_end as u64,
                    "later object",
                    "later objects"
                )
            ));
        }
        Ok(())
    }

    /// The log start that keeps the oldest objects in the log, if they are gone although nothing shows that they were deleted
    /// on purpose. The store may be an incomplete copy, and the cluster would otherwise delete their records from its disks,
    /// and the objects as soon as they are put back.
    async fn start_of_unexpired_objects(
        &self,
        topic: &Topic,
        reader: &RemoteReader<'_, Store>,
        old: &RemoteLog,
    ) -> Result<Option<Offset>, Failure> {
        let new = reader.log;
        // A log that has become shorter is uploaded again from the disks.
        if new.first <= old.first || new.end() < old.end() {
            return Ok(None);
        }

        let mut last_gone = new.stored;
        let mut start = old.start;
        if !new.numbers().is_empty() {
            let failure = |error| self.failure(&error);
            last_gone = match reader.head(new.first).await {
                Ok(head) => head.plan.before,
                // The log already begins with a gap.
                Err(StoreError::Missing(_)) => return Ok(None),
                Err(error) => return Err(failure(error)),
            };
            match reader.head(new.next - 1).await {
                Ok(head) => start = start.max(head.plan.log_start),
                Err(StoreError::Missing(_)) => {}
                Err(error) => return Err(failure(error)),
            }
        }

        let retention = topic.settings.retention();
        let age = Timestamp::now()
            .millis()
            .saturating_sub(last_gone.retention_time.millis());
        let is_old = retention
            .ms
            .is_some_and(|limit| u64::try_from(age).is_ok_and(|age| age > limit));
        if last_gone.end <= start || is_old || retention.bytes.is_some() {
            return Ok(None);
        }

        Ok(Some(start))
    }

    /// Refuses a store that the cluster has never used, in which all of its objects would seem to be deleted. Returns the
    /// cluster's ID.
    pub(super) async fn check_belongs_to(
        &self,
        image: &MetadataImage,
    ) -> Result<ClusterId, Failure> {
        let clusters = self.clusters().await?;
        let mut own_ids: Vec<ClusterId> = image.cluster_id().into_iter().collect();
        if image.store().marker.is_none() {
            // The cluster is itself the result of a recovery, and has written nothing yet.
            let runs = image.store().logs.values().flat_map(|log| &log.runs);
            own_ids.extend(runs.map(|run| run.folder.cluster_id));
            own_ids.extend(
                image
                    .former_clusters()
                    .iter()
                    .map(|former| former.cluster_id),
            );
        }
        if let Some(cluster) = image.cluster_id()
            && own_ids.iter().any(|id| clusters.contains(id))
        {
            return Ok(cluster);
        }

        let why = format!(
            "{} has nothing of cluster {}",
            self.location(),
            output::or_dash(image.cluster_id())
        );
        Err(Failure::new(REFUSAL, why).hint("set --store to the store that the cluster has used"))
    }

    /// Names the topics that got their remote storage after the image. Nothing is known about them but their names.
    pub(super) async fn report_later_folders(&self, image: &MetadataImage) -> Result<(), Failure> {
        let cluster = output::or_dash(image.cluster_id());
        for folder in self.folders(&cluster).await? {
            if let Some((topic, index)) = folder.rsplit_once('.')
                && index
                    .parse()
                    .is_ok_and(|index: u64| index > image.applied().index.get())
            {
                output::notice(format!(
                    "The objects in {cluster}/{folder} are left out, because topic {topic} began to use them after this \
                     metadata was written. `quorate log dump` can read their files."
                ));
            }
        }
        Ok(())
    }

    /// Extends a topic's logs to the last partition that has objects.
    async fn with_added_partitions(
        &self,
        mut logs: Vec<RemoteLog>,
    ) -> Result<Vec<RemoteLog>, Failure> {
        let Some(added) = logs.first().map(added_log) else {
            return Ok(logs);
        };

        let folders = self.folders(&added.current_run().folder.path()).await?;
        let numbers = folders.iter().filter_map(|name| name.parse::<u16>().ok());
        let count = numbers
            .map(|number| usize::from(number) + 1)
            .fold(logs.len(), usize::max);
        logs.resize(count, added);
        Ok(logs)
    }

    async fn find_log(
        &self,
        partition: PartitionId,
        old_log: &RemoteLog,
        writers: &Writers,
        local_logs: LocalLogs,
    ) -> Result<FoundLog, Failure> {
        let mut attempt = 1;
        loop {
            match find_remote_log(&self.0, partition, old_log, writers, local_logs).await {
                Err(StoreError::Missing(_)) if attempt < ATTEMPTS => attempt += 1,
                result => return result.map_err(|error| self.failure(&error)),
            }
        }
    }
}
