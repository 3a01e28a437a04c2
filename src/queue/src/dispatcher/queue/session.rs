//! The requests of a worker's session: the choice of its partitions, its fetches and its acknowledgments (Q5, Q6).

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;
use std::time::Duration;

use quorate_auth::Tenant;
use quorate_types::{ErrorCode, Offset, RequestError, TopicPartition};

use crate::assembly::{Assembly, Grant};
use crate::chunks::Reading;
use crate::dispatcher::partition::QueuePartition;
use crate::dispatcher::queue::{Queue, SessionState};
use crate::dispatcher::shared::SharedState;
use crate::jobs::{AnswerId, Notice};
use crate::reason::FailureReason;
use crate::share::attempts::SessionEnd;
use crate::share::partition::{AcknowledgeError, AcknowledgeType, WorkerSession};

/// The approximate memory of a [`QueuePartition`] without its records.
const PARTITION_BYTES: usize = 1_500;
/// If assembling a response takes this long, its locks are checked and started again.
const SLOW_RESPONSE: Duration = Duration::from_millis(10);

/// Acknowledgments for one partition, which either all count or are all refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgments {
    /// The partition.
    pub partition: TopicPartition,
    /// The outcomes, for ranges of offsets in ascending order.
    pub ranges: Vec<(Range<Offset>, AcknowledgeType)>,
    /// The reason for the dead letters of the records that these outcomes give up (Q19).
    pub reason: Option<FailureReason>,
}

/// The immediate results of a list of [`Acknowledgments`].
#[derive(Debug)]
pub struct PendingAnswers {
    /// For each item, the answer that it waits for or the reason why it had no effect.
    pub results: Vec<Result<AnswerId, RequestError>>,
}

impl PendingAnswers {
    /// The final result of each item, given the IDs whose answer was [`Answer::Stored`](crate::Answer::Stored).
    pub fn finish(self, stored: &BTreeSet<AnswerId>) -> Vec<Result<(), RequestError>> {
        let results = self.results.into_iter().map(|result| {
            if stored.contains(&result?) {
                Ok(())
            } else {
                Err(unknown_outcome())
            }
        });
        results.collect()
    }
}

/// An open session, as [`Dispatcher::with_session`](crate::Dispatcher::with_session) lends it. It has one fetch at a time.
pub struct Session<'a> {
    pub(crate) queue: &'a mut Queue,
    pub(crate) shared: &'a mut SharedState,
    pub(crate) id: WorkerSession,
}

impl Session<'_> {
    fn state(&mut self) -> &mut SessionState {
        self.queue
            .sessions
            .get_mut(&self.id)
            .expect("the session is open")
    }

    /// Replaces the partitions from which the session fetches. Its locks in other partitions remain.
    ///
    /// # Errors
    /// `SHARE_SESSION_LIMIT_REACHED`, after which the session has only some of the partitions.
    pub fn set_partitions(
        &mut self,
        partitions: &BTreeSet<TopicPartition>,
        tenant: &Tenant,
    ) -> Result<(), RequestError> {
        let state = self.state();
        let removed: Vec<_> = state.partitions.difference(partitions).copied().collect();
        state.partitions.retain(|id| partitions.contains(id));
        let added: Vec<_> = partitions.difference(&state.partitions).copied().collect();
        for id in removed {
            self.queue
                .change(self.shared, id, |partition, _, _| partition.sessions -= 1);
        }

        let group = self.queue.config.id.clone();
        self.shared.notices.push(Notice::NewWork(group.clone()));
        for id in added {
            if let Entry::Vacant(entry) = self.queue.partitions.entry(id) {
                let permit = self
                    .shared
                    .session_memory
                    .try_acquire(tenant, PARTITION_BYTES);
                entry.insert(QueuePartition::new(id, permit.ok_or_else(out_of_memory)?));
                let groups = self.shared.queues_of.entry(id).or_default();
                groups.insert(group.clone());
            }
            self.state().partitions.insert(id);
            self.queue
                .change(self.shared, id, |partition, _, _| partition.sessions += 1);
        }
        Ok(())
    }

    /// Whether any record is locked for the session.
    pub fn has_locks(&mut self) -> bool {
        self.queue.has_locks(self.id)
    }

    /// Notes that the session is about to end in an orderly way, so that its records lose no attempt, including those that
    /// it releases from now on (Q6).
    pub fn announce_close(&mut self) {
        self.state().end = SessionEnd::Closed;
    }

    /// Ends the session, and with it the deliveries that it has not acknowledged (Q6).
    pub fn close(mut self) {
        self.cancel_fetch();
        let state = self
            .queue
            .sessions
            .remove(&self.id)
            .expect("the session is open");
        self.queue.members.remove(&state.member, self.id);
        for id in state.partitions.union(&state.served_from) {
            self.queue
                .change(self.shared, *id, |partition, shared, config| {
                    partition.sessions -= usize::from(state.partitions.contains(id));
                    partition.end_session(shared, config, self.id, state.end);
                });
        }
    }

    /// Locks up to `max_records`. If there are none, the session waits until it gets some, which a [`Notice::Wake`]
    /// announces. The fetch must then be completed or canceled.
    pub fn begin_fetch(&mut self, max_records: usize) {
        // A worker that has only just joined has no session yet.
        let group = self.shared.image.group(&self.queue.config.id);
        let members = group.map_or(0, |group| group.members.len());
        let is_only_worker = members.max(self.queue.sessions.len()) == 1;

        let state = self.state();
        state.wanted = if is_only_worker {
            max_records
        } else {
            max_records.min(state.max_fetch_records)
        };
        let first = state.cursor;
        let queue = &mut *self.queue;
        queue.waiting.push_back(self.id);
        queue.serve_suspects(self.shared);
        let state = &queue.sessions[&self.id];
        if !state.grants.is_empty() || !queue.reservations.is_free(&state.member) {
            return;
        }

        let reading = Reading::new(queue.active.len(), None);
        let mut from = first;
        let mut has_wrapped = false;
        while self.shared.has_lease && queue.sessions[&self.id].wanted > 0 {
            let id = match queue.active.range((from, Unbounded)).next() {
                Some(id) if has_wrapped && matches!(first, Excluded(last) if *id > last) => break,
                Some(id) => *id,
                None if has_wrapped || first == Unbounded => break,
                None => {
                    has_wrapped = true;
                    from = Unbounded;
                    continue;
                }
            };
            from = Excluded(id);

            if queue.sessions[&self.id].partitions.contains(&id)
                && let Some(partition) = queue.partitions.get_mut(&id)
            {
                partition.refresh(self.shared, &queue.config);
                queue.grant(self.shared, self.id, id, &reading);
                queue.schedule(self.shared, id);
            }
        }

        if !queue.sessions[&self.id].grants.is_empty() {
            queue.waiting.pop_back();
        }
    }

    /// Whether the current fetch can get no further records.
    pub fn is_fetch_over(&mut self) -> bool {
        self.state().wanted == 0
    }

    /// The records that the current fetch has acquired so far.
    pub fn grants(&mut self) -> Vec<Grant> {
        self.state().grants.clone()
    }

    /// Ends a fetch with one assembly for each of its grants, and takes back the records that they lack. Returns `false`
    /// if the response must not be sent. The fetch must then be canceled.
    #[must_use]
    pub fn complete_fetch(&mut self, assemblies: &[Assembly]) -> bool {
        // A worker must not get a record whose lock has ended, because another one may have finished it (I41).
        let granted_at = self.state().granted_at;
        if self.shared.now >= granted_at + SLOW_RESPONSE {
            let sent = assemblies
                .iter()
                .filter(|assembly| !assembly.sent.is_empty());
            let renewals: Vec<_> = sent.map(renewal).collect();
            let pending = self.apply(&renewals.iter().map(Ok).collect::<Vec<_>>());
            if pending.results.iter().any(Result::is_err) {
                return false;
            }
        }

        let state = self.state();
        state.grants.clear();
        state.max_fetch_records = state.max_fetch_records.saturating_mul(2);
        for assembly in assemblies {
            let records = assembly.grant.records.iter();
            let unsent = records.filter(|record| assembly.sent.binary_search(record).is_err());
            let unsent: Vec<_> = unsent.map(|(offset, _)| *offset).collect();
            if unsent.is_empty() {
                continue;
            }

            let id = assembly.grant.source.partition;
            self.queue.change(self.shared, id, |partition, _, config| {
                partition.return_unsent(self.id, &unsent);
                for (range, offset) in &assembly.unreadable {
                    partition.set_aside(range.clone(), *offset);
                }
                for chunk in &assembly.gaps {
                    partition.on_chunk(config, chunk);
                }
            });
        }
        true
    }

    /// Ends a fetch that sends no records. Does nothing if there is no fetch.
    pub fn cancel_fetch(&mut self) {
        let grants = std::mem::take(&mut self.state().grants);
        if grants.is_empty() {
            self.queue.waiting.retain(|waiting| *waiting != self.id);
        }
        for grant in grants {
            let offsets: Vec<_> = grant.records.iter().map(|(offset, _)| *offset).collect();
            self.return_unsent(grant.source.partition, &offsets);
        }
    }

    /// Gives back records that never reached the worker. That does not count as a delivery.
    pub fn return_unsent(&mut self, id: TopicPartition, offsets: &[Offset]) {
        self.queue.change(self.shared, id, |partition, _, _| {
            partition.return_unsent(self.id, offsets);
        });
    }

    /// Applies the acknowledgments that the caller has not refused already. A partition may occur several times.
    pub fn acknowledge(
        &mut self,
        items: Vec<Result<&Acknowledgments, RequestError>>,
    ) -> PendingAnswers {
        let items: Vec<_> = items.into_iter().map(|item| self.check(item?)).collect();
        let pending = self.apply(&items);
        // A worker that acknowledges something does not hang.
        self.state().overdue.clear();
        pending
    }

    fn check<'i>(&self, item: &'i Acknowledgments) -> Result<&'i Acknowledgments, RequestError> {
        let Some(partition) = self.shared.image.partition(&item.partition) else {
            let message = "there is no such partition";
            return Err(RequestError::new(
                ErrorCode::UnknownTopicOrPartition,
                message,
            ));
        };
        if partition.leader != Some(self.shared.me) {
            return Err(unknown_outcome());
        }

        let mut kinds = item.ranges.iter().map(|(_, kind)| *kind);
        if !self.queue.config.settings.allows_renewal
            && kinds.any(|kind| kind == AcknowledgeType::Renew)
        {
            let message = "locks cannot be renewed, because the queue has share.renew.acknowledge.enable=false";
            return Err(RequestError::new(ErrorCode::InvalidRecordState, message));
        }
        Ok(item)
    }

    fn apply(&mut self, items: &[Result<&Acknowledgments, RequestError>]) -> PendingAnswers {
        let mut results = BTreeMap::new();
        let mut by_partition = BTreeMap::<TopicPartition, Vec<(usize, &Acknowledgments)>>::new();
        for (index, item) in items.iter().enumerate() {
            match item {
                Ok(item) => by_partition
                    .entry(item.partition)
                    .or_default()
                    .push((index, item)),
                Err(error) => drop(results.insert(index, Err(error.clone()))),
            }
        }

        let is_closing = self.state().end == SessionEnd::Closed;
        for (id, items) in by_partition {
            self.queue
                .change(self.shared, id, |partition, shared, config| {
                    for (index, item) in &items {
                        let mut ranges = Cow::from(&item.ranges);
                        if is_closing {
                            // Some clients release the records that they have fetched ahead. Those end with the session.
                            ranges
                                .to_mut()
                                .retain(|(_, kind)| !matches!(kind, AcknowledgeType::Release(_)));
                        }
                        if let Some(ticket) = partition.acknowledge(
                            shared,
                            config,
                            self.id,
                            &ranges,
                            item.reason.as_ref(),
                        ) {
                            let answer =
                                ticket.map(|ticket| partition.answer_when_stored(shared, ticket));
                            results.insert(*index, answer.map_err(refusal));
                        }
                    }
                });

            // No session has a lock in a partition that is not loaded.
            for (index, item) in items {
                let first = item.ranges.first().map(|(range, _)| range.start);
                let error = first.map_or(AcknowledgeError::Unordered, AcknowledgeError::NotLocked);
                results.entry(index).or_insert_with(|| Err(refusal(error)));
            }
        }
        let results = results.into_values().collect();
        PendingAnswers { results }
    }
}

fn renewal(assembly: &Assembly) -> Acknowledgments {
    let offsets = assembly.sent.iter().map(|(offset, _)| *offset);
    let ranges = offsets.map(|offset| (offset..offset.next(), AcknowledgeType::Renew));
    Acknowledgments {
        partition: assembly.grant.source.partition,
        ranges: ranges.collect(),
        reason: None,
    }
}

fn refusal(error: AcknowledgeError) -> RequestError {
    let code = match error {
        AcknowledgeError::NotLocked(_) => ErrorCode::InvalidRecordState,
        AcknowledgeError::Unordered => ErrorCode::InvalidRequest,
    };
    RequestError::new(code, error.to_string())
}

fn unknown_outcome() -> RequestError {
    let message = "the partition's leader has changed, or could not store the outcome in time; if it is not stored, \
                   the record will be delivered again";
    RequestError::new(ErrorCode::NotLeaderOrFollower, message)
}

/// The error for a session that exceeds its tenant's share of the memory for sessions.
pub fn out_of_memory() -> RequestError {
    let message =
        "this user's workers fetch from too many partitions on this node; stop some of them";
    RequestError::new(ErrorCode::ShareSessionLimitReached, message)
}
