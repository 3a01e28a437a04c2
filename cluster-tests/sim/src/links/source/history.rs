//! Everything that the source's applications have ever written and committed. Each item is identified by its index.

use bytes::Bytes;
use quorate_types::{GroupId, TopicId};

/// A topic. One that is created again under the same name has another index.
pub(crate) type TopicIndex = usize;
/// A topic and the number of one of its partitions.
pub(crate) type PartitionKey = (TopicIndex, usize);
pub(crate) type RecordIndex = usize;
pub(crate) type TransactionIndex = usize;
/// Orders the events at the source.
pub(crate) type Tick = u64;

/// The name of the header that has a record's index. Records without it were written by this cluster's clients.
pub(crate) const INDEX_HEADER: &str = "index";

pub(crate) fn source_topic_id(topic: TopicIndex) -> TopicId {
    let mut bytes = [7; 16];
    bytes[15] = topic as u8;
    TopicId::from_bytes(bytes)
}

pub(crate) struct WrittenRecord {
    pub(crate) partition: PartitionKey,
    pub(crate) offset: u64,
    pub(crate) timestamp_ms: i64,
    pub(crate) key: Option<Bytes>,
    pub(crate) value: Option<Bytes>,
    pub(crate) transaction: Option<TransactionIndex>,
    pub(crate) written_at: Tick,
    /// Whether compaction or a deletion has removed it.
    pub(crate) is_removed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransactionFate {
    Open,
    Committed(Tick),
    Aborted,
}

/// An offset that a group has committed. Its metadata is its index.
pub(crate) struct GroupCommit {
    pub(crate) group: GroupId,
    pub(crate) partition: PartitionKey,
    pub(crate) offset: u64,
    pub(crate) at: Tick,
}

#[derive(Default)]
pub(crate) struct SourceHistory {
    pub(crate) now: Tick,
    pub(crate) records: Vec<WrittenRecord>,
    pub(crate) transactions: Vec<TransactionFate>,
    pub(crate) commits: Vec<GroupCommit>,
}

impl SourceHistory {
    pub(crate) fn tick(&mut self) -> Tick {
        self.now += 1;
        self.now
    }

    /// When a record was committed, if it was.
    pub(crate) fn committed_at(&self, record: &WrittenRecord) -> Option<Tick> {
        match record.transaction.map(|index| self.transactions[index]) {
            None => Some(record.written_at),
            Some(TransactionFate::Committed(at)) => Some(at),
            Some(TransactionFate::Open | TransactionFate::Aborted) => None,
        }
    }

    /// The index of a group's last commit for a partition until a time.
    pub(crate) fn last_commit(
        &self,
        group: &GroupId,
        partition: PartitionKey,
        until: Tick,
    ) -> Option<usize> {
        self.commits.iter().rposition(|commit| {
            commit.partition == partition && commit.at <= until && commit.group == *group
        })
    }
}
