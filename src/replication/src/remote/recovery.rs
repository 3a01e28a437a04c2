//! Finds out from the store what became of a remote log after an image was taken (TS-27).
//!
//! Lost metadata may have added objects, begun runs and deleted old objects. The store may also hold objects that are no
//! part of the log: late writes from before its beginning, dropped plans, planned objects behind a hole, and the objects of
//! another cluster with the same ID.
//!
//! This module only reads.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_metadata::{ObjectName, ObjectRun, RemoteLog, RemoteTotals, TopicFolder, Writers};
use quorate_types::PartitionId;

use crate::remote::object::{ObjectDefect, ObjectHead, ObjectPlan};
use crate::remote::reader::RemoteReader;
use crate::remote::store::{ObjectStore, StoreError};

/// Whether a recovery has the nodes' logs to continue from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalLogs {
    /// They may have records that the store lacks, so the log start must not rise without proof.
    Kept,
    /// Only the store is left (TS-28).
    Lost,
    /// They have continued beside another cluster with the same ID, to which all newer objects belong (TS-31).
    Diverged,
}

/// What the store has of a partition.
#[derive(Debug, Clone)]
pub struct FoundLog {
    /// The remote log.
    pub log: RemoteLog,
    /// The numbers of the objects in that log which the store lacks.
    pub missing: Vec<Range<u64>>,
    /// The number of objects that were left out, because the object after the end of the log is missing.
    pub objects_after_end: usize,
}

/// Returns the remote log as the store has it now. `old_log` is the log in the image from which the cluster is recovered,
/// and `writers` are the IDs under which that cluster has written.
///
/// # Errors
/// [`StoreError`] if the store fails, or if an object at an end of the log or of a run is unreadable. A cluster that is
/// still running may have deleted such an object since the listing, in which case another attempt succeeds.
pub async fn find_remote_log(
    store: &impl ObjectStore,
    partition: PartitionId,
    old_log: &RemoteLog,
    writers: &Writers,
    local_logs: LocalLogs,
) -> Result<FoundLog, StoreError> {
    let mut search = LogSearch {
        store,
        partition,
        writers,
        log: old_log.clone(),
        present: BTreeSet::new(),
    };
    search.log.planned.clear();
    search.list_objects(local_logs).await?;
    let listed = search.present.clone();
    match search.find_end(local_logs).await? {
        // The disks may have the only copy of those records, so the log start stays, and the objects are reported missing.
        Some(doubtful) if local_logs != LocalLogs::Lost => {
            search.log.first = doubtful;
            search.log.dropped_bytes = old_log.stored.bytes;
        }
        _ => search.find_beginning(old_log.next, local_logs).await?,
    }

    let mut log = search.log;
    let old_run = old_log.current_run().id;
    log.runs
        .retain(|run| run.id <= old_run || run.first < log.next);
    Ok(FoundLog {
        missing: missing_numbers(log.numbers(), &listed),
        objects_after_end: listed.range(log.next..).count(),
        log,
    })
}

/// The parts of `numbers` that are not in `present`.
fn missing_numbers(numbers: Range<u64>, present: &BTreeSet<u64>) -> Vec<Range<u64>> {
    let mut missing = Vec::new();
    let mut next = numbers.start;
    for &number in present.range(numbers.clone()).chain([&numbers.end]) {
        if next < number {
            missing.push(next..number);
        }
        next = number + 1;
    }
    missing
}

struct LogSearch<'a, S> {
    store: &'a S,
    partition: PartitionId,
    writers: &'a Writers,
    /// The log as far as it has been found.
    log: RemoteLog,
    /// The numbers of the objects that are in the store under the names that `log` gives them.
    present: BTreeSet<u64>,
}

impl<S: ObjectStore> LogSearch<'_, S> {
    /// Reads an object's head, and adopts the log start that its writer knew.
    async fn plan_of(&mut self, number: u64) -> Result<ObjectPlan, StoreError> {
        let reader = RemoteReader {
            store: self.store,
            partition: self.partition,
            log: &self.log,
            writers: self.writers,
        };
        let plan = reader.head(number).await?.plan;
        self.log.start = self.log.start.max(plan.log_start);
        Ok(plan)
    }

    /// Reads the head of the object with this path. `None` if another cluster has written it.
    async fn own_head(&self, path: String) -> Result<Option<ObjectHead>, StoreError> {
        let bytes = self.store.get(&path, 0..ObjectHead::LEN as u64).await?;
        let head = ObjectHead::decode(&bytes).map_err(|defect| match defect {
            ObjectDefect::Format(format) => StoreError::of_other_build(path, format),
            _ => StoreError::Damaged {
                path,
                reason: defect.to_string(),
            },
        })?;
        Ok(self.writers.contains(head.plan.writer).then_some(head))
    }

    /// Lists the partition's folders, and adds the runs that began after the image.
    async fn list_objects(&mut self, local_logs: LocalLogs) -> Result<(), StoreError> {
        let mut folders: Vec<TopicFolder> =
            self.log.runs.iter().map(|run| run.folder.clone()).collect();
        folders.dedup();

        for folder in folders {
            let paths = self
                .store
                .list(&folder.partition_path(self.partition), None, usize::MAX)
                .await?;
            let names: Vec<ObjectName> = paths
                .iter()
                .filter_map(|path| ObjectName::from_path(path))
                .collect();
            // Later runs in an earlier folder belong to the cluster from which this one was copied.
            if folder == self.log.current_run().folder && local_logs != LocalLogs::Diverged {
                self.add_later_runs(&names).await?;
            }

            let is_in_log = |name: &&ObjectName| {
                let run = self.log.run_of(name.number);
                name.number >= self.log.first && name.run == run.id && run.folder == folder
            };
            self.present
                .extend(names.iter().filter(is_in_log).map(|name| name.number));
        }

        let old_next = self.log.next;
        if local_logs == LocalLogs::Diverged {
            self.present.retain(|number| *number < old_next);
        }
        while let Some(&last) = self.present.range(old_next..).next_back()
            && self
                .own_head(self.log.path(self.partition, last))
                .await?
                .is_none()
        {
            self.present.remove(&last);
        }

        // A skipped object is needed only as long as the store has an earlier one, or the log begins with it.
        for skipped in &self.log.skipped {
            let Range { start, end } = skipped.numbers;
            if start <= self.log.first || self.present.range(..start).next().is_some() {
                self.present.extend(start.max(self.log.first)..end);
            }
        }
        Ok(())
    }

    /// Adds the runs of `names` that the image lacks. `names` are sorted.
    async fn add_later_runs(&mut self, names: &[ObjectName]) -> Result<(), StoreError> {
        let current = self.log.current_run().clone();
        let mut oldest_of_runs = BTreeMap::new();
        for name in names.iter().filter(|name| name.run > current.id) {
            oldest_of_runs.entry(name.run).or_insert(*name);
        }

        for (id, name) in oldest_of_runs {
            // The run's first object may never have been written. The writers of its other objects knew its number.
            let path = name.path_in(&current.folder, self.partition);
            let Some(head) = self.own_head(path).await? else {
                continue;
            };

            let first = head.plan.log_next.max(self.log.next);
            self.log
                .runs
                .retain(|run| run.id <= current.id || run.first < first);
            let folder = current.folder.clone();
            self.log.runs.push(ObjectRun { folder, id, first });
        }
        Ok(())
    }

    /// Finds the last object of the log, and forgets the objects behind it. If the oldest object is preceded by others that
    /// may have expired or may never have been written, returns the number of the first of those.
    async fn find_end(&mut self, local_logs: LocalLogs) -> Result<Option<u64>, StoreError> {
        let old_next = self.log.next;
        let Some(&last) = self.present.last().filter(|last| **last >= old_next) else {
            return Ok(None);
        };

        // All objects before this one have been stored. Those from it on were written concurrently, and any may be missing.
        let mut next = self.plan_of(last).await?.log_next.max(old_next);

        // If the earlier objects are gone too, the missing ones have probably expired, and the log continues behind them.
        let oldest = *self.present.first().unwrap_or(&last);
        let had_objects = next > self.log.first;
        let mut doubtful = None;
        if oldest > next && (had_objects || local_logs == LocalLogs::Lost) {
            let is_deleted = self.plan_of(oldest).await?.before.end <= self.log.start;
            doubtful = (!is_deleted).then_some(next);
            next = oldest;
        }

        while self.present.contains(&next) {
            next += 1;
        }
        self.present.retain(|number| *number < next);

        if let Some(&last) = self.present.last().filter(|last| **last >= old_next) {
            self.log.stored = self.plan_of(last).await?.after;
            self.log.next = last + 1;
        }
        Ok(doubtful)
    }

    /// Finds the oldest object of the log, and raises the log start to it. The image knew the objects before `old_next`.
    async fn find_beginning(
        &mut self,
        old_next: u64,
        local_logs: LocalLogs,
    ) -> Result<(), StoreError> {
        let mut first = self.log.next;
        while first > self.log.first && self.present.contains(&(first - 1)) {
            first -= 1;
        }

        // A late write of a dropped plan may happen to have the number before the oldest object of a later run.
        let run_starts: Vec<u64> = self.log.runs.iter().map(|run| run.first).collect();
        for number in run_starts {
            if number > first.max(old_next)
                && number < self.log.next
                && self.plan_of(number - 1).await?.after != self.plan_of(number).await?.before
            {
                first = number;
                self.present.retain(|other| *other >= number);
            }
        }

        // Objects before a gap are late writes only if their records are known to be deleted. Otherwise the store may have
        // lost an object. The gap then stays in the log, where it is reported, so that nothing else is given up.
        if let Some(&number) = self.present.range(..first).next_back()
            && self.plan_of(number).await?.after.end > self.log.start
        {
            first = *self.present.first().unwrap_or(&number);
        }

        if first == self.log.first {
            return Ok(());
        }
        let before = if first < self.log.next {
            self.plan_of(first).await?.before
        } else if local_logs == LocalLogs::Lost {
            self.log.stored
        } else {
            // Remote storage may have been switched off, which leaves the local records valid. They are uploaded again.
            self.log.stored = RemoteTotals::EMPTY;
            RemoteTotals::EMPTY
        };
        self.log.first = first;
        self.log.dropped_bytes = before.bytes;
        self.log.start = self.log.start.max(before.end);
        Ok(())
    }
}
