//! Applies retention to a leader's remote log, and deletes the objects that are no longer part of it (TS-21, TS-23).
//!
//! The order is always the same: the log start rises in the image, then the image drops the objects below it, and only then
//! are they deleted from the store.

use std::time::Duration;

use quorate_config::Retention;
use quorate_metadata::{
    MAX_PLANNED_OBJECTS, ObjectName, RemoteChange, RemoteLog, RemoteTotals, TopicFolder,
};
use quorate_types::{Bug, Offset, RaftIndex, Timestamp, is_injected};

use crate::cleanup::retention::{check_delay, find_expired};
use crate::remote::host::{RemoteError, RemoteHost, RemoteState};
use crate::remote::object::ObjectHead;
use crate::remote::reader::RemoteReader;
use crate::remote::store::{ObjectStore, StoreError};

/// How long after a deletion the folder is listed again, to find objects that earlier leaders have written late.
pub const LATE_WRITE_WAIT: Duration = Duration::from_secs(10 * 60);
/// The maximum number of objects that are listed and deleted at a time.
const DELETION_BATCH: usize = 1_000;
/// An expiry that has passed, so that the next check by age comes as soon as it may.
const LONG_AGO: Timestamp = Timestamp::from_millis(0);

/// The deletion of the objects that one image has made obsolete.
#[derive(Debug, Clone, Copy)]
struct Sweep {
    /// The remote log's `first` and its current run.
    version: (u64, RaftIndex),
    /// When to repeat it. `None` once it has been repeated.
    repeat_at: Option<Duration>,
}

/// Removes the old objects of one partition during one leader epoch.
#[derive(Debug, Default)]
pub struct RemoteCleaner {
    /// The head of the oldest object, with its path and the time at which it was read.
    oldest: Option<(String, ObjectHead, Duration)>,
    /// The limits for which a check by age is scheduled, and its time.
    age_check: Option<(Retention, Duration)>,
    sweep: Option<Sweep>,
}

/// When records of this time expire by age.
fn expiry_after(time: Timestamp, retention: Retention) -> Option<Timestamp> {
    let retention_ms = i64::try_from(retention.ms?).unwrap_or(i64::MAX);
    Some(Timestamp::from_millis(
        time.millis().saturating_add(retention_ms),
    ))
}

/// When the records up to an object expire by age.
fn expiry_of(totals: &RemoteTotals, retention: Retention) -> Option<Timestamp> {
    expiry_after(totals.retention_time, retention)
}

/// Whether retention keeps the object that ends at `totals`, in a partition that has received `total_bytes` so far.
pub(crate) fn is_kept(
    totals: &RemoteTotals,
    retention: Retention,
    time: Option<Timestamp>,
    total_bytes: u64,
) -> bool {
    let is_old = expiry_of(totals, retention).is_some_and(|expiry| Some(expiry) < time);
    let is_excess = retention
        .bytes
        .is_some_and(|limit| total_bytes.saturating_sub(totals.bytes) >= limit);
    !is_old && !is_excess
}

impl RemoteCleaner {
    /// The head of the oldest object, if this leader has read it.
    pub fn oldest(&self) -> Option<&ObjectHead> {
        self.oldest.as_ref().map(|(_, head, _)| head)
    }

    /// Takes the next step. The result and the rules for calling it are those of [`Uploader::step`](crate::Uploader::step).
    ///
    /// # Errors
    /// [`RemoteError`].
    pub async fn step(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<Option<Duration>, RemoteError> {
        // One part that fails must not keep the others from their work.
        let expiry = self.expire(host, state).await;
        let dropping = self.drop_objects(host, state).await;
        let sweep = self.sweep(host, state).await;

        // A cluster from which this one was copied may delete the oldest object at any time.
        let is_copy = !state.remote.run_of(state.remote.first).folder.is_owned;
        let poll_at = (is_copy || !state.has_store).then(|| state.now + state.interval);
        Ok([expiry?, dropping?, sweep?, poll_at]
            .into_iter()
            .flatten()
            .min())
    }

    /// Raises the log start past the expired records.
    async fn expire(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<Option<Duration>, RemoteError> {
        let remote = &state.remote;
        let retention = state.settings.retention();
        self.age_check.take_if(|(limits, _)| *limits != retention);
        if retention == Retention::default() {
            return Ok(None);
        }

        // As in a local log, ages are checked only every few minutes, so records with old timestamps stay for that long.
        let is_age_due = self.age_check.is_some_and(|(_, at)| at <= state.now);
        let time = if is_age_due {
            state.time.agreed()
        } else {
            None
        };
        let mut total_bytes = remote.stored.bytes;
        if remote.max_local_start() < state.view.log_end {
            total_bytes += host.reader().size_from(remote.max_local_start());
        }
        let is_kept = move |totals: &RemoteTotals| is_kept(totals, retention, time, total_bytes);

        let (start, next_expiry) = if remote.end() <= remote.start || !is_kept(&remote.stored) {
            expire_local_records(host, state, time)
        } else if is_age_due
            || retention
                .bytes
                .is_some_and(|limit| total_bytes - remote.dropped_bytes > limit)
        {
            let head = self.find_oldest(host, state, is_kept).await?;
            (head.plan.before.end, expiry_of(&head.plan.after, retention))
        } else {
            (Offset::ZERO, Some(LONG_AGO))
        };

        if start > remote.log_start(state.view.local_start) {
            let change = RemoteChange::Expire {
                start,
                retention_ms: retention.ms,
                retention_bytes: retention.bytes,
            };
            state.propose(host, change).await?;
        }

        if is_age_due {
            self.age_check = None;
        }
        if self.age_check.is_none()
            && retention.ms.is_some()
            && let Some(expiry) = next_expiry
        {
            let delay = check_delay(expiry, state.time.agreed(), retention.ms);
            self.age_check = Some((retention, state.now + delay));
        }
        Ok(self.age_check.map(|(_, at)| at))
    }

    /// Finds the first object for whose totals `is_past` holds. That is usually the oldest one, whose head is remembered.
    async fn find_oldest(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
        is_past: impl Fn(&RemoteTotals) -> bool,
    ) -> Result<ObjectHead, StoreError> {
        if !state.has_store {
            return Err(StoreError::Failed(
                "this node has not found the cluster's marker".to_owned(),
            ));
        }
        match self.read_oldest(host, state).await {
            Ok(head) if is_past(&head.plan.after) => Ok(head),
            Err(error @ StoreError::Failed(_)) => Err(error),
            _ => search_or_stop_at_unreadable(state.reader(host), is_past).await,
        }
    }

    async fn read_oldest(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<ObjectHead, StoreError> {
        let remote = &state.remote;
        let path = remote.path(state.partition.partition, remote.first);
        let is_owned = remote.run_of(remote.first).folder.is_owned;
        if let Some((known_path, head, read_at)) = &self.oldest
            && *known_path == path
            && (is_owned || state.now < *read_at + state.interval)
        {
            return Ok(*head);
        }

        self.oldest = None;
        let head = state.reader(host).head(remote.first).await?;
        self.oldest = Some((path, head, state.now));
        Ok(head)
    }

    /// Drops the objects that lie below the log start from the image.
    async fn drop_objects(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<Option<Duration>, RemoteError> {
        let remote = &state.remote;
        if remote.numbers().is_empty() {
            self.oldest = None;
            return Ok(None);
        }

        let (first, dropped_bytes) = if remote.end() <= remote.start {
            (remote.next, remote.stored.bytes)
        } else {
            let start = remote.start;
            match self
                .find_oldest(host, state, move |totals| totals.end > start)
                .await
            {
                Ok(head) => (head.plan.number, head.plan.before.bytes),
                Err(StoreError::Missing(_)) if !remote.run_of(remote.first).folder.is_owned => {
                    follow_original(host, state).await?;
                    return Ok(None);
                }
                Err(error) => return Err(error.into()),
            }
        };
        if first <= remote.first {
            return Ok(None);
        }

        state
            .propose(
                host,
                RemoteChange::DropObjects {
                    first,
                    dropped_bytes,
                },
            )
            .await?;
        Ok(Some(state.now))
    }

    /// Deletes the obsolete objects from the store: once when they become obsolete, and once more after late writes.
    async fn sweep(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<Option<Duration>, RemoteError> {
        let remote = &state.remote;
        let run = remote.current_run();
        let is_untouched =
            remote.first == 0 && remote.runs.len() == 1 && run.id == run.folder.index;
        if is_untouched || !state.has_store || state.holds_deletions {
            return Ok(None);
        }

        let version = (remote.first, run.id);
        let last_sweep = self.sweep.filter(|sweep| sweep.version == version);
        if let Some(sweep) = last_sweep
            && sweep.repeat_at.is_none_or(|at| state.now < at)
        {
            return Ok(sweep.repeat_at);
        }

        let mut folders: Vec<_> = remote.runs.iter().map(|run| &run.folder).collect();
        folders.dedup();
        folders.retain(|folder| folder.is_owned);
        let mut result = Ok(());
        for folder in folders {
            result = result.and(delete_obsolete(host, state, folder).await);
        }
        result?;

        if remote.undeleted_size() > 0 {
            let bytes = remote.dropped_bytes;
            state
                .propose(host, RemoteChange::ConfirmDeletion { bytes })
                .await?;
        }

        // A late write to an old run is found for as long as the current run has the same folder.
        let is_repetition = last_sweep.is_some();
        let has_empty_runs = remote
            .runs
            .get(1)
            .is_some_and(|second| second.first <= remote.first);
        if has_empty_runs
            && (is_repetition || remote.runs[0].folder == run.folder || is_long_past(remote))
        {
            state
                .propose(
                    host,
                    RemoteChange::RemoveRuns {
                        first: remote.first,
                    },
                )
                .await?;
        }

        let repeat_at = (!is_repetition).then(|| state.now + LATE_WRITE_WAIT);
        self.sweep = Some(Sweep { version, repeat_at });
        Ok(repeat_at)
    }
}

/// Finds the first object for whose totals `is_past` holds. If that may be one that cannot be read, returns it as an object
/// without records, so that it does not keep the earlier ones from being deleted.
async fn search_or_stop_at_unreadable<S: ObjectStore>(
    reader: RemoteReader<'_, S>,
    is_past: impl Fn(&RemoteTotals) -> bool,
) -> Result<ObjectHead, StoreError> {
    let error = match reader.search(&is_past).await {
        Ok(head) => return Ok(head),
        Err(error) => error,
    };

    if let Some(number) = error.object_number()
        && number > reader.log.first
        && let Ok(mut head) = reader.head(number - 1).await
        && !is_past(&head.plan.after)
    {
        head.plan.number = number;
        head.plan.before = head.plan.after;
        return Ok(head);
    }
    Err(error)
}

/// Whether the log has dropped so many objects of its current run that no write to an earlier run can still be pending. A
/// busy log needs this, because its sweeps follow each other too closely to be repeated.
fn is_long_past(remote: &RemoteLog) -> bool {
    remote.first >= remote.current_run().first + 1_000
}

/// Applies retention to the local segments when no remote record is left, which needs no store. Returns the new log start,
/// and when the next records expire by age.
fn expire_local_records(
    host: &impl RemoteHost,
    state: &RemoteState,
    time: Option<Timestamp>,
) -> (Offset, Option<Timestamp>) {
    let view = &state.view;
    let segments = host.reader().segments(state.time.undisputed());
    // The log may have grown since the view was taken, so its last segment may hold records above the view's end.
    let log_end = if segments.last().is_some_and(|last| last.base > view.log_end) {
        Offset::new(u64::MAX)
    } else {
        view.log_end
    };
    let expired = find_expired(
        &segments,
        log_end,
        view.upload_end,
        state.settings.retention(),
        time,
    );

    let next_expiry = if expired.has_more_uncommitted {
        Some(LONG_AGO)
    } else if let Some(time) = state.time.agreed() {
        // An upload replaces a timestamp in the future with its own time, so its object expires sooner (TS-21).
        let latest = expiry_after(time, state.settings.retention());
        expired.next.min(latest)
    } else {
        expired.next
    };
    (expired.before.max(state.remote.end()), next_expiry)
}

/// Raises the log start of a copied cluster past the objects that the original cluster has deleted (TS-29).
async fn follow_original(host: &impl RemoteHost, state: &RemoteState) -> Result<(), RemoteError> {
    let remote = &state.remote;
    let folder = &remote.run_of(remote.first).folder;
    let folder_path = folder.partition_path(state.partition.partition);
    let paths = host
        .store()
        .list(&folder_path, None, DELETION_BATCH)
        .await?;

    let names = paths.iter().filter_map(|path| ObjectName::from_path(path));
    let oldest_left = names
        .map(|name| name.number)
        .find(|number| *number >= remote.first);
    let later_run = remote
        .runs
        .iter()
        .find(|run| run.first > remote.first && run.folder != *folder);
    let first = oldest_left
        .into_iter()
        .chain(later_run.map(|run| run.first))
        .fold(remote.next, u64::min);

    let start = if first < remote.next {
        state.reader(host).head(first).await?.plan.before.end
    } else {
        remote.end()
    };
    state
        .propose(host, RemoteChange::DeleteRecords { start })
        .await
}

/// Deletes the objects in a folder that lie before the remote log, or belong to a plan that was dropped.
async fn delete_obsolete(
    host: &impl RemoteHost,
    state: &RemoteState,
    folder: &TopicFolder,
) -> Result<(), StoreError> {
    let remote = &state.remote;
    let partition = state.partition.partition;
    if is_injected(Bug::DeleteWithoutListing) {
        let paths = (0..remote.first).map(|number| remote.path(partition, number));
        return host.store().delete(paths.collect()).await;
    }

    let limit = ObjectName {
        number: remote.first + MAX_PLANNED_OBJECTS as u64,
        run: RaftIndex::ZERO,
    };
    let before = limit.path_in(folder, partition);
    let folder_path = folder.partition_path(partition);
    loop {
        let mut paths = host
            .store()
            .list(&folder_path, Some(&before), DELETION_BATCH)
            .await?;
        let is_last_page = paths.len() < DELETION_BATCH;
        paths.retain(|path| {
            ObjectName::from_path(path).is_some_and(|name| remote.is_obsolete(name))
        });
        if paths.is_empty() {
            return Ok(());
        }

        host.store().delete(paths).await?;
        if is_last_page {
            return Ok(());
        }
    }
}
