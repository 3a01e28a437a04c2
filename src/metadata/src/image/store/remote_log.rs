//! The part of a partition that is in the object store (TS-4, TS-5).
//!
//! A remote log is a sequence of numbered objects with consecutive offset ranges. The image fixes each object's name and
//! range before anybody writes it, so it does not matter which leader writes an object, or how often.

use std::ops::Range;

use quorate_types::{ClusterId, LeaderEpoch, Offset, PartitionId, RaftIndex, Timestamp, TopicName};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The maximum number of objects of one partition that are planned and not yet stored.
pub const MAX_PLANNED_OBJECTS: usize = 4;

/// The maximum number of ranges of skipped objects in one partition.
const MAX_SKIPPED_RANGES: usize = 256;

/// A longer topic name is cut and followed by its hash, because a directory's name can have at most 255 bytes.
const MAX_NAME_IN_PATH: usize = 200;

/// The directory in the object store that holds the objects of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicFolder {
    /// The cluster that has written the objects.
    pub cluster_id: ClusterId,
    /// The name that the topic had then.
    pub topic: TopicName,
    /// The metadata log entry that assigned the folder, so that no folder is used twice.
    pub index: RaftIndex,
    /// Whether this cluster may delete the objects. It may not if they belong to a cluster that it was copied from (TS-29).
    pub is_owned: bool,
}

impl TopicFolder {
    /// The path in the store, without a trailing slash.
    pub fn path(&self) -> String {
        let name = self.topic.as_str();
        let prefix = name.get(..MAX_NAME_IN_PATH).unwrap_or(name);

        // One entry can assign the folders of `Orders` and `orders`, and the store's file system may ignore case.
        if prefix != name || name.contains(char::is_uppercase) {
            let hash = xxh3_64(name.as_bytes());
            format!("{}/{prefix}-{hash:016x}.{}", self.cluster_id, self.index)
        } else {
            format!("{}/{name}.{}", self.cluster_id, self.index)
        }
    }

    /// The path of one partition's objects, without a trailing slash.
    pub fn partition_path(&self, partition: PartitionId) -> String {
        format!("{}/{partition}", self.path())
    }
}

/// Consecutive objects whose names have the same folder and suffix. A new run begins whenever a number could otherwise be
/// used for two different objects (TS-20).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObjectRun {
    /// The folder of the objects.
    pub folder: TopicFolder,
    /// The metadata log entry that began the run.
    pub id: RaftIndex,
    /// The number of its first object.
    pub first: u64,
}

/// The last part of an object's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectName {
    /// The object's position in the remote log.
    pub number: u64,
    /// The ID of its run.
    pub run: RaftIndex,
}

impl ObjectName {
    /// Parses the last part of a path. `None` if that is not the name of an object.
    pub fn from_path(path: &str) -> Option<Self> {
        let (number, run) = path.rsplit('/').next()?.split_once('-')?;
        Some(Self {
            number: number.parse().ok()?,
            run: RaftIndex::new(run.parse().ok()?),
        })
    }

    /// The object's path. The paths in one folder are sorted by number.
    pub fn path_in(self, folder: &TopicFolder, partition: PartitionId) -> String {
        let folder = folder.partition_path(partition);
        format!("{folder}/{:012}-{}", self.number, self.run)
    }
}

/// The state of a remote log at the end of one of its objects. No field decreases from one object to the next, which
/// allows a binary search by each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteTotals {
    /// The offset after the last record.
    pub end: Offset,
    /// The leader epoch of the last record. Meaningless while `end` is 0.
    pub last_epoch: LeaderEpoch,
    /// The size of the batches in all objects so far, including deleted objects.
    pub bytes: u64,
    /// The highest timestamp of all records so far.
    pub max_timestamp: Timestamp,
    /// The time from which retention measures the age. It is like `max_timestamp`, except that the time of an object's plan
    /// replaces timestamps that were missing or in the future (TS-21).
    pub retention_time: Timestamp,
}

impl RemoteTotals {
    /// The totals before the first object.
    pub const EMPTY: Self = Self {
        end: Offset::ZERO,
        last_epoch: LeaderEpoch::ZERO,
        bytes: 0,
        max_timestamp: Timestamp::from_millis(i64::MIN),
        retention_time: Timestamp::from_millis(i64::MIN),
    };

    /// Whether these can be the totals of the object that follows `previous`.
    pub(crate) fn follow(&self, previous: &Self) -> bool {
        self.end > previous.end
            && self.bytes >= previous.bytes
            && self.max_timestamp >= previous.max_timestamp
            && self.retention_time >= previous.retention_time
    }
}

/// Consecutive objects that were missing or damaged, and that readers treat as empty (TS-32).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SkippedObjects {
    /// Their numbers.
    pub numbers: Range<u64>,
    /// The totals before the first of them.
    pub before: RemoteTotals,
    /// The totals after the last of them.
    pub after: RemoteTotals,
}

impl SkippedObjects {
    /// The offsets of the records that were given up.
    pub fn offsets(&self) -> Range<Offset> {
        self.before.end..self.after.end
    }

    /// The totals before the object `number`, or after the last one. The real boundaries between the objects are unknown,
    /// so each of them gets one offset, and the last gets the rest.
    pub fn totals_before(&self, number: u64) -> RemoteTotals {
        if number >= self.numbers.end {
            return self.after;
        }
        RemoteTotals {
            end: self.before.end.plus(number - self.numbers.start),
            ..self.before
        }
    }
}

/// The objects of one partition. Its size does not depend on their number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteLog {
    /// Records below this offset are deleted, both remotely and locally. It may be above the end.
    pub start: Offset,
    /// The totals at the last stored object.
    pub stored: RemoteTotals,
    /// The number of the oldest object. Objects with lower numbers lie below `start`, and may be deleted.
    pub first: u64,
    /// The [`RemoteTotals::bytes`] before object `first`.
    pub dropped_bytes: u64,
    /// The `dropped_bytes` when a leader last found that no dropped object was left in the store. For display only.
    pub deleted_bytes: u64,
    /// The number after that of the last stored object.
    pub next: u64,
    /// The totals of the objects that are being uploaded, which have the numbers from `next` on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub planned: Vec<RemoteTotals>,
    /// The cluster time since which the oldest record that is not stored has been waiting, if a leader has noted it (TS-7).
    /// It only hastens uploads and tells their lag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_since: Option<Timestamp>,
    /// The runs that may still have objects, oldest first. Never empty.
    pub runs: Vec<ObjectRun>,
    /// The objects that an operator has given up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<SkippedObjects>,
}

impl RemoteLog {
    /// Creates an empty log in `folder`. `id` is the metadata log entry that begins its first run.
    pub fn new(folder: TopicFolder, id: RaftIndex) -> Self {
        Self {
            start: Offset::ZERO,
            stored: RemoteTotals::EMPTY,
            first: 0,
            dropped_bytes: 0,
            deleted_bytes: 0,
            next: 0,
            planned: Vec::new(),
            waiting_since: None,
            runs: vec![ObjectRun {
                folder,
                id,
                first: 0,
            }],
            skipped: Vec::new(),
        }
    }

    /// The offset after the last stored record.
    pub fn end(&self) -> Offset {
        self.stored.end
    }

    /// The offset from which the replicas must keep their records. Those below it are stored or deleted (TS-10).
    pub fn max_local_start(&self) -> Offset {
        self.end().max(self.start)
    }

    /// The offset at which the last planned object ends, or else the last stored one.
    pub fn planned_end(&self) -> Offset {
        self.planned.last().unwrap_or(&self.stored).end
    }

    /// The log start offset for clients, if the local log starts at `local_start` (TS-11). Until records are uploaded, the
    /// partition starts where its local log does.
    pub fn log_start(&self, local_start: Offset) -> Offset {
        if self.end() <= self.start && self.planned.is_empty() {
            self.start.max(local_start)
        } else {
            self.start
        }
    }

    /// Whether a local log that starts at `local_start` has all the records that are stored.
    pub fn is_all_local(&self, local_start: Offset) -> bool {
        local_start.min(self.end()) <= self.start
    }

    /// The size of the batches in the stored objects, in bytes.
    pub fn size(&self) -> u64 {
        self.stored.bytes.saturating_sub(self.dropped_bytes)
    }

    /// An upper bound on the size of the batches in the dropped objects that are still in the store, in bytes.
    pub fn undeleted_size(&self) -> u64 {
        self.dropped_bytes.saturating_sub(self.deleted_bytes)
    }

    /// The numbers of the stored objects.
    pub fn numbers(&self) -> Range<u64> {
        self.first..self.next
    }

    /// The run to which new objects belong.
    pub fn current_run(&self) -> &ObjectRun {
        self.runs.last().expect("a remote log has a run")
    }

    /// The run of the object with this number.
    pub fn run_of(&self, number: u64) -> &ObjectRun {
        let next_index = self.runs.partition_point(|run| run.first <= number);
        &self.runs[next_index.saturating_sub(1)]
    }

    /// The path of an object in the store.
    pub fn path(&self, partition: PartitionId, number: u64) -> String {
        let run = self.run_of(number);
        ObjectName {
            number,
            run: run.id,
        }
        .path_in(&run.folder, partition)
    }

    /// Whether an object is not part of this log and never will be (TS-23). This holds for every later image too.
    pub fn is_obsolete(&self, name: ObjectName) -> bool {
        name.number < self.first || name.run < self.run_of(name.number).id
    }

    /// The skipped objects that include the one with this number.
    pub fn skipped_at(&self, number: u64) -> Option<&SkippedObjects> {
        let mut ranges = self.skipped.iter();
        ranges.find(|skipped| skipped.numbers.contains(&number))
    }

    /// Whether the log has room for another range of skipped objects.
    pub fn can_skip_more(&self) -> bool {
        self.skipped.len() < MAX_SKIPPED_RANGES
    }

    /// Notes objects as skipped. Returns `false` unless all of them are stored and not skipped yet.
    pub(crate) fn skip(&mut self, objects: &SkippedObjects) -> bool {
        let Range { start, end } = objects.numbers;
        let overlaps =
            |other: &SkippedObjects| other.numbers.start < end && start < other.numbers.end;
        let is_valid = self.first <= start
            && start < end
            && end <= self.next
            && objects.after.follow(&objects.before)
            && objects.after.end.since(objects.before.end) >= end - start
            && objects.after.end <= self.end()
            && !self.skipped.iter().any(overlaps)
            && self.can_skip_more();
        if is_valid {
            self.skipped.push(objects.clone());
        }
        is_valid
    }

    /// Drops the plan, and gives all further objects names that no earlier plan has used.
    pub(crate) fn begin_run(&mut self, folder: TopicFolder, id: RaftIndex) {
        self.planned.clear();
        self.waiting_since = None;

        // A run without objects is needed only to remember its folder.
        let current = self.current_run();
        if current.first == self.next && current.folder == folder {
            self.runs.pop();
        }
        let first = self.next;
        self.runs.push(ObjectRun { folder, id, first });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_folders_of_one_entry_differ_in_more_than_case() {
        let path = |name| {
            let folder = TopicFolder {
                cluster_id: "0123456789abcdef0123456789abcdef".parse().unwrap(),
                topic: TopicName::new(name).unwrap(),
                index: RaftIndex::new(57),
                is_owned: true,
            };
            folder.path().to_lowercase()
        };

        let paths = BTreeSet::from(["orders", "Orders", "ORDERS"].map(path));
        assert_eq!(paths.len(), 3);
    }
}
