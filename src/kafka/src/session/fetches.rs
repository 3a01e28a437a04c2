//! Remembers what a connection fetches and what it was last told, so that a fetch looks up and reads only the
//! partitions that may have news (G12).
//!
//! Every connection has this state. A *fetch session* (KIP-227) is the client's agreement to rely on it: requests and
//! responses then leave out the partitions that have not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use kafka_protocol::ResponseError;
use quorate_auth::Login;
use quorate_broker::{FetchPosition, Fetched};
use quorate_gateway::PartitionSet;
use quorate_types::{Isolation, NodeId, Offset, TopicId, TopicPartition};

/// The session ID that means "no session".
pub(crate) const NO_SESSION: i32 = 0;
/// The epoch of a full fetch that asks for a new session.
const INITIAL_EPOCH: i32 = 0;
/// The epoch of a full fetch that wants no session.
const FINAL_EPOCH: i32 = -1;
/// The memory, in bytes, that a session may use for partitions whose lookup has failed. A client can invent any number
/// of these, whereas the others are bounded by the partitions that it may read.
const MAX_UNKNOWN_BYTES: usize = 128 << 10;
/// The approximate memory for such a partition, in addition to the name of its topic.
const BYTES_PER_UNKNOWN: usize = 384;

/// A topic as the client identifies it. A name refers to whichever topic has it at the time of a fetch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TopicRef {
    Name(Arc<str>),
    Id(TopicId),
}

/// A partition as the client identifies it. The index comes first, because it is cheaper to compare than a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionKey {
    pub(crate) index: i32,
    pub(crate) topic: TopicRef,
}

impl TopicRef {
    pub(crate) fn partition(&self, index: i32) -> PartitionKey {
        let topic = self.clone();
        PartitionKey { index, topic }
    }
}

/// The partitions of one topic that a request lists.
pub(crate) struct FetchTopic {
    pub(crate) topic: TopicRef,
    pub(crate) partitions: Vec<FetchPartition>,
}

pub(crate) struct FetchPartition {
    pub(crate) index: i32,
    /// `None` if the requested offset is negative.
    pub(crate) position: Option<FetchPosition>,
}

/// The partitions of one topic that a request removes from its session.
pub(crate) struct ForgottenTopic {
    pub(crate) topic: TopicRef,
    pub(crate) indexes: Vec<i32>,
}

/// A session and the epoch of one of its requests.
#[derive(Clone, Copy)]
pub(crate) struct SessionHeader {
    pub(crate) id: i32,
    pub(crate) epoch: i32,
    pub(crate) uses_topic_ids: bool,
}

impl SessionHeader {
    /// The header of the request versions that have no sessions.
    pub(crate) const NONE: Self = Self {
        id: NO_SESSION,
        epoch: FINAL_EPOCH,
        uses_topic_ids: false,
    };

    /// Whether the request and its response list all partitions, and not only the changes.
    pub(crate) fn is_full(self) -> bool {
        matches!(self.epoch, INITIAL_EPOCH | FINAL_EPOCH)
    }

    /// The header that the following request must have. Epochs wrap around to 1.
    fn next(self) -> Self {
        let epoch = self.epoch.checked_add(1).unwrap_or(1);
        Self { epoch, ..self }
    }
}

/// Issues the positive session IDs of a node, so that the ID of one connection's session is not valid on another.
#[derive(Default)]
pub(crate) struct SessionIds(AtomicU32);

impl SessionIds {
    fn issue(&self) -> i32 {
        let count = self.0.fetch_add(1, Ordering::Relaxed);
        (count % i32::MAX.cast_unsigned()).cast_signed() + 1
    }
}

/// The offsets of a partition that every successful response reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Watermarks {
    pub(crate) high: Offset,
    pub(crate) last_stable: Offset,
    pub(crate) log_start: Offset,
}

impl From<&Fetched> for Watermarks {
    fn from(fetched: &Fetched) -> Self {
        Self {
            high: fetched.high_watermark,
            last_stable: fetched.last_stable,
            log_start: fetched.log_start,
        }
    }
}

/// Everything that the result for a partition depends on, other than its position and the state of its replica.
#[derive(PartialEq)]
pub(crate) struct FetchConditions {
    pub(crate) layout_version: u64,
    pub(crate) login: Login,
    pub(crate) isolation: Isolation,
    pub(crate) rack: String,
    pub(crate) silent_nodes: Vec<NodeId>,
}

struct TrackedPartition {
    /// The position that the client last requested; `None` for a negative offset.
    position: Option<FetchPosition>,
    /// The number of the last request that listed the partition.
    listed_in: u64,
    /// The partition's ID, while it is in the connection's [`PartitionSet`].
    id: Option<TopicPartition>,
    /// The watermarks that the client has; `None` at first, and after an error or a redirect.
    watermarks: Option<Watermarks>,
}

/// The partitions of a connection's last fetch, including those that its session implied.
///
/// A request calls [`Self::begin`] and [`Self::take_due`], then [`Self::place`] for each due partition and
/// [`Self::on_result`] for each result, and finally [`Self::finish`]. All calls must pass the same [`PartitionSet`].
#[derive(Default)]
pub(crate) struct FetchState {
    /// The header that the next incremental fetch must have; `None` if there is no session.
    session: Option<SessionHeader>,
    requests: u64,
    partitions: BTreeMap<PartitionKey, TrackedPartition>,
    /// The keys of the partitions in the fetch set.
    keys: BTreeMap<TopicPartition, PartitionKey>,
    /// The partitions that the next fetch must look up even if their replicas have not changed.
    due: BTreeSet<PartitionKey>,
    conditions: Option<FetchConditions>,
    /// The memory for the partitions whose lookup has failed in the current request.
    unknown_bytes: usize,
}

impl FetchState {
    /// Applies the partitions of a request. A full fetch replaces all partitions, and ends the current session.
    ///
    /// # Errors
    /// If an incremental fetch does not continue this connection's session. Nothing is changed in that case.
    pub(crate) fn begin(
        &mut self,
        set: &mut PartitionSet,
        header: SessionHeader,
        topics: &[FetchTopic],
        forgotten: &[ForgottenTopic],
    ) -> Result<(), ResponseError> {
        self.session = match self.session {
            _ if header.is_full() => None,
            Some(expected) if expected.id == header.id => {
                if expected.epoch != header.epoch {
                    return Err(ResponseError::InvalidFetchSessionEpoch);
                }
                if expected.uses_topic_ids != header.uses_topic_ids {
                    return Err(ResponseError::FetchSessionTopicIdError);
                }
                Some(expected.next())
            }
            _ => return Err(ResponseError::FetchSessionIdNotFound),
        };

        self.requests += 1;
        let mut listed = 0;
        for FetchTopic { topic, partitions } in topics {
            for partition in partitions {
                let key = topic.partition(partition.index);
                listed += usize::from(self.list(key, partition.position));
            }
        }

        if !header.is_full() {
            for ForgottenTopic { topic, indexes } in forgotten {
                for index in indexes {
                    self.forget(set, &topic.partition(*index));
                }
            }
            // As in Kafka, a session ends with its last partition.
            if self.is_empty() {
                self.session = None;
            }
        } else if listed < self.partitions.len() {
            let unlisted: Vec<_> = self
                .partitions
                .iter()
                .filter(|(_, partition)| partition.listed_in != self.requests)
                .map(|(key, _)| key.clone())
                .collect();
            for key in &unlisted {
                self.forget(set, key);
            }
        }
        Ok(())
    }

    /// Adds or updates a partition of the current request. Returns `false`, and ignores it, if it is a repetition.
    fn list(&mut self, key: PartitionKey, position: Option<FetchPosition>) -> bool {
        let Some(partition) = self.partitions.get_mut(&key) else {
            let partition = TrackedPartition {
                position,
                listed_in: self.requests,
                id: None,
                watermarks: None,
            };
            self.partitions.insert(key.clone(), partition);
            self.due.insert(key);
            return true;
        };
        if partition.listed_in == self.requests {
            return false;
        }

        partition.listed_in = self.requests;
        if partition.position != position {
            partition.position = position;
            self.due.insert(key);
        }
        true
    }

    fn forget(&mut self, set: &mut PartitionSet, key: &PartitionKey) {
        self.due.remove(key);
        let partition = self.partitions.remove(key);
        if let Some(id) = partition.and_then(|partition| partition.id) {
            self.keys.remove(&id);
            set.remove(&id);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Returns the partitions that this request must look up. Those are all of them if the conditions have changed.
    pub(crate) fn take_due(
        &mut self,
        set: &mut PartitionSet,
        conditions: FetchConditions,
    ) -> Vec<PartitionKey> {
        let mut due = std::mem::take(&mut self.due);
        if self.conditions.as_ref() == Some(&conditions) {
            due.extend(set.due().iter().filter_map(|id| self.key(id)).cloned());
            return due.into_iter().collect();
        }

        // The isolation level belongs to a request, and also applies to the partitions that it does not list.
        for partition in self.partitions.values_mut() {
            if let Some(position) = &mut partition.position {
                position.isolation = conditions.isolation;
            }
        }
        self.conditions = Some(conditions);
        self.partitions.keys().cloned().collect()
    }

    /// The key of a partition in the fetch set.
    pub(crate) fn key(&self, id: &TopicPartition) -> Option<&PartitionKey> {
        self.keys.get(id)
    }

    /// The position that the client last requested; `None` if its offset is negative.
    pub(crate) fn position(&self, key: &PartitionKey) -> Option<FetchPosition> {
        self.partitions.get(key)?.position
    }

    /// The watermarks of the partition's last result. They are current if the last read did not visit the partition.
    pub(crate) fn watermarks(&self, key: &PartitionKey) -> Option<Watermarks> {
        self.partitions.get(key)?.watermarks
    }

    /// Puts a partition into the fetch set under the ID that its lookup has found, or takes it out if `id` is `None`.
    pub(crate) fn place(
        &mut self,
        set: &mut PartitionSet,
        key: &PartitionKey,
        id: Option<TopicPartition>,
    ) {
        let Some(partition) = self.partitions.get_mut(key) else {
            return;
        };

        if partition.id != id {
            if let Some(previous) = partition.id {
                self.keys.remove(&previous);
                set.remove(&previous);
            }
            if let Some(id) = id {
                self.keys.insert(id, key.clone());
            }
            partition.id = id;
        }
        if let (Some(id), Some(position)) = (id, partition.position) {
            set.insert(id, position);
        }
    }

    /// Charges the session for a partition whose lookup has failed.
    pub(crate) fn on_failed_lookup(&mut self, key: &PartitionKey) {
        self.unknown_bytes += match &key.topic {
            TopicRef::Name(name) => BYTES_PER_UNKNOWN + name.len(),
            TopicRef::Id(_) => BYTES_PER_UNKNOWN,
        };
    }

    /// Makes the next request look up a partition.
    pub(crate) fn mark_due(&mut self, key: PartitionKey) {
        self.due.insert(key);
    }

    /// Records the watermarks of a result, or `None` for an error or a redirect. Returns whether they are news to the
    /// client, which an error or a redirect always is.
    pub(crate) fn on_result(
        &mut self,
        set: &PartitionSet,
        key: &PartitionKey,
        watermarks: Option<Watermarks>,
    ) -> bool {
        let Some(partition) = self.partitions.get_mut(key) else {
            return false;
        };

        // A read that skips batches moves the set's position. The next request must check that the skip is still valid.
        let has_skipped = partition.id.and_then(|id| set.position(&id)) != partition.position;
        if watermarks.is_none() || has_skipped {
            self.due.insert(key.clone());
        }

        let previous = std::mem::replace(&mut partition.watermarks, watermarks);
        watermarks.is_none() || previous != watermarks
    }

    /// Ends a request, and starts a session if it asked for one. Returns the session ID for the response.
    pub(crate) fn finish(&mut self, header: SessionHeader, ids: &SessionIds) -> i32 {
        let fits = std::mem::take(&mut self.unknown_bytes) <= MAX_UNKNOWN_BYTES;
        if fits && header.epoch == INITIAL_EPOCH {
            let id = ids.issue();
            self.session = Some(SessionHeader { id, ..header }.next());
        }

        // A session that has outgrown its limit is evicted, which its client learns from the next response.
        let id = self.session.map_or(NO_SESSION, |session| session.id);
        if !fits {
            self.session = None;
        }

        if self.session.is_none() {
            // The next request lists all partitions, so only those in the fetch set are worth keeping.
            self.due.retain(|key| {
                let partition = self.partitions.get(key);
                let is_in_set = partition.is_some_and(|partition| partition.id.is_some());
                if !is_in_set {
                    self.partitions.remove(key);
                }
                is_in_set
            });
        }
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epochs_and_ids_wrap_around_to_one() {
        let last = SessionHeader {
            epoch: i32::MAX,
            ..SessionHeader::NONE
        };
        assert_eq!(last.next().epoch, 1);

        let ids = SessionIds(AtomicU32::new(i32::MAX.cast_unsigned() - 1));
        assert_eq!([ids.issue(), ids.issue()], [i32::MAX, 1]);
    }
}
