//! The records that a gRPC worker has *in flight*, which are those that it has been sent but has not acknowledged, and
//! the responses that wait to be sent to it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_net::SharedPermit;
use quorate_proto::internal::QueuedRecord;
use quorate_proto::v1;
use quorate_proto::v1::work_response::{Confirmation, Message};
use tokio::time::Instant;

use super::sessions::SessionId;

/// The maximum number of IDs in an outcome or an answer, and of records in flight.
pub(super) const MAX_IDS: usize = 10_000;
/// The number of records in flight whose locks may have ended before the worker counts as behind.
const MAX_OVERDUE: usize = 10;

/// A response for the client, with the memory of its records.
pub(super) struct Outgoing {
    pub(super) message: Message,
    pub(super) memory: Option<Arc<SharedPermit>>,
}

#[derive(Default)]
pub(super) struct Outbox(pub(super) VecDeque<Outgoing>);

impl Outbox {
    pub(super) fn push(&mut self, message: Message) {
        self.0.push_back(Outgoing {
            message,
            memory: None,
        });
    }

    /// Adds an answer, or extends the last one if it has the same result.
    pub(super) fn answer(&mut self, ids: Vec<u64>, error: Option<v1::StreamError>) {
        if let Some(Outgoing {
            message: Message::Confirmation(last),
            ..
        }) = self.0.back_mut()
            && last.error == error
            && last.ids.len() + ids.len() <= MAX_IDS
        {
            last.ids.extend(ids);
        } else if !ids.is_empty() {
            self.push(Message::Confirmation(Confirmation { ids, error }));
        }
    }
}

#[derive(Clone)]
pub(super) struct HeldRecord {
    /// The session that has the lock. `None` if the record has been fetched again, so that the lock has ended.
    pub(super) session: Option<SessionId>,
    pub(super) record: QueuedRecord,
    pub(super) lock_duration: Duration,
    /// When the lock ends, as far as this node knows.
    lock_end: Instant,
}

#[derive(Default)]
pub(super) struct InFlightRecords {
    records: BTreeMap<u64, HeldRecord>,
    /// The latest delivery of each record, by topic ID, partition and offset.
    ids: BTreeMap<(Bytes, i32, i64), u64>,
    last_id: u64,
}

fn key_of(record: &QueuedRecord) -> (Bytes, i32, i64) {
    (record.topic_id.clone(), record.partition, record.offset)
}

impl InFlightRecords {
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Whether the worker has several records whose locks have ended. Leaders no longer count those toward its share, so
    /// it would otherwise get new records whose locks also end before it reaches them (Q13).
    pub(super) fn is_behind(&self, now: Instant) -> bool {
        let mut oldest = self.records.values().take(MAX_OVERDUE + 1);
        self.records.len() > MAX_OVERDUE && oldest.all(|held| held.lock_end <= now)
    }

    pub(super) fn on_session_lost(&mut self, session: SessionId) {
        let now = Instant::now();
        for held in self.records.values_mut() {
            if held.session == Some(session) {
                held.lock_end = now;
            }
        }
    }

    /// Notes that a record has been fetched again, so the lock of its earlier delivery has ended. The leader could not tell
    /// an outcome of that delivery from one of the new delivery.
    pub(super) fn on_fetched(&mut self, record: &QueuedRecord) {
        let earlier = self.ids.remove(&key_of(record));
        if let Some(earlier) = earlier.and_then(|earlier| self.records.get_mut(&earlier)) {
            earlier.session = None;
            // The leader started the lock before the record arrived here, so it also ends it earlier.
            earlier.lock_end = Instant::now();
        }
    }

    /// Adds a record that has been passed to [`Self::on_fetched`], and returns the ID of its delivery.
    pub(super) fn insert(
        &mut self,
        session: SessionId,
        record: QueuedRecord,
        lock_duration: Duration,
    ) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        self.ids.insert(key_of(&record), id);

        let held = HeldRecord {
            session: Some(session),
            record,
            lock_duration,
            lock_end: Instant::now() + lock_duration,
        };
        self.records.insert(id, held);
        id
    }

    pub(super) fn renew(&mut self, id: u64) -> Option<HeldRecord> {
        let held = self.records.get_mut(&id)?;
        let now = Instant::now();
        if now < held.lock_end {
            held.lock_end = now + held.lock_duration;
        }
        Some(held.clone())
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<HeldRecord> {
        let held = self.records.remove(&id)?;
        if held.session.is_some() {
            self.ids.remove(&key_of(&held.record));
        }
        Some(held)
    }

    /// Removes all records, and returns those that may still be locked.
    pub(super) fn take_locked(&mut self) -> BTreeMap<SessionId, Vec<QueuedRecord>> {
        let mut by_session = BTreeMap::<_, Vec<_>>::new();
        for held in std::mem::take(self).records.into_values() {
            if let Some(session) = held.session {
                by_session.entry(session).or_default().push(held.record);
            }
        }
        by_session
    }
}
