//! One queue on one node: its sessions, its partitions, and the order in which workers are served (Q5).

mod members;
mod suspects;

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{self, Excluded, Unbounded};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::Tenant;
use quorate_group::{
    AcknowledgeError, AcknowledgeType, Acquisition, Demand, QueueStatus, Reservations, SessionEnd,
    SharePartition, WorkerSession,
};
use quorate_types::{ErrorCode, MemberId, NodeId, Offset, RequestError, TopicPartition};
use tokio::sync::{Notify, oneshot, watch};

use crate::groups::queues::chunks::{Chunk, ChunkReader, Reading, Source};
use crate::groups::queues::partition::QueuePartition;
use crate::groups::queues::queue::members::MemberSessions;
use crate::groups::queues::shared::{QueueConfig, SharedState};

/// The most records that a session gets in its first fetch if there are other workers. The limit doubles with each fetch
/// that returns records. Otherwise the first few of many starting workers would take all locks.
const FIRST_FETCH_RECORDS: usize = 16;
/// The approximate memory of a [`QueuePartition`] without its records.
const PARTITION_BYTES: usize = 1_500;

/// Acknowledgments for one partition, which either all count or are all refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgments {
    /// The partition.
    pub partition: TopicPartition,
    /// The outcomes, for ranges of offsets in ascending order.
    pub ranges: Vec<(Range<Offset>, AcknowledgeType)>,
}

/// The immediate results of a list of [`Acknowledgments`]. Those that have succeeded must still wait for their partition.
pub(super) struct PendingAnswers {
    pub(super) results: Vec<Result<TopicPartition, RequestError>>,
    pub(super) stored: BTreeMap<TopicPartition, oneshot::Receiver<()>>,
}

/// Records that are locked for a session.
#[derive(Clone)]
pub(super) struct Grant {
    pub(super) source: Source,
    pub(super) acquisition: Acquisition,
}

struct SessionState {
    member: MemberId,
    partitions: BTreeSet<TopicPartition>,
    /// The partitions in which the session may have locks.
    served_from: BTreeSet<TopicPartition>,
    /// The last suspect that the session has been given (Q14).
    suspect: Option<(TopicPartition, Offset)>,
    /// Up to two records whose locks have expired since the session's last acknowledgment. The worker may hang on them.
    overdue: BTreeSet<(TopicPartition, Offset)>,
    /// What the end of the session will count as.
    end: SessionEnd,
    /// Where the next fetch starts, so that the first partitions do not starve the others.
    cursor: Bound<TopicPartition>,
    max_fetch_records: usize,
    /// The number of records that the current fetch wants.
    wanted: usize,
    /// The records of the current fetch, until the session reports which of them it has sent.
    grants: Vec<Grant>,
    wake: Arc<Notify>,
}

pub(super) struct Queue {
    pub(super) config: QueueConfig,
    pub(super) partitions: BTreeMap<TopicPartition, QueuePartition>,
    /// The partitions that [have work](QueuePartition::has_work). A fetch visits only these.
    active: BTreeSet<TopicPartition>,
    sessions: BTreeMap<WorkerSession, SessionState>,
    /// The sessions whose fetches wait for records, oldest first.
    waiting: VecDeque<WorkerSession>,
    members: MemberSessions,
    /// The partitions in which suspects wait for a worker (Q14).
    with_suspects: BTreeSet<TopicPartition>,
    /// Notified when [`Self::has_work_for`] may have become true for any session.
    new_work: watch::Sender<()>,
    reservations: Reservations,
    /// The queue's entry in [`SharedState::reservation_timers`].
    reservation_timer: Option<Duration>,
}

pub(super) fn out_of_memory() -> RequestError {
    let message =
        "this user's workers fetch from too many partitions on this node; stop some of them";
    RequestError::new(ErrorCode::ShareSessionLimitReached, message)
}

impl SessionState {
    fn add_grant(&mut self, source: Source, acquisition: Acquisition) {
        self.wanted -= acquisition.records.len();
        if self.grants.is_empty() {
            self.cursor = Excluded(source.partition);
        }
        self.served_from.insert(source.partition);
        self.grants.push(Grant {
            source,
            acquisition,
        });
        self.wake.notify_one();
    }

    /// Makes a fetch that no longer waits return without records, so that the worker must ask again.
    fn interrupt_fetch(&mut self) {
        self.wanted = 0;
        self.wake.notify_one();
    }
}

impl Queue {
    pub(super) fn new(me: NodeId, config: QueueConfig) -> Self {
        Self {
            config,
            partitions: BTreeMap::new(),
            active: BTreeSet::new(),
            sessions: BTreeMap::new(),
            waiting: VecDeque::new(),
            members: MemberSessions::default(),
            with_suspects: BTreeSet::new(),
            new_work: watch::Sender::new(()),
            reservations: Reservations::new(me),
            reservation_timer: None,
        }
    }

    pub(super) fn is_unused(&self) -> bool {
        self.sessions.is_empty() && self.partitions.is_empty() && self.reservations.is_empty()
    }

    /// Refreshes a partition, applies a change to it, and serves the waiting workers from it.
    pub(super) fn change<T>(
        &mut self,
        shared: &mut SharedState,
        id: TopicPartition,
        change: impl FnOnce(&mut QueuePartition, &mut SharedState, &QueueConfig) -> T,
    ) -> Option<T> {
        self.change_after_read(shared, id, None, change)
    }

    /// Like [`Self::change`], with a chunk that has just been read for the waiting workers.
    pub(super) fn change_after_read<T>(
        &mut self,
        shared: &mut SharedState,
        id: TopicPartition,
        fresh: Option<Arc<Chunk>>,
        change: impl FnOnce(&mut QueuePartition, &mut SharedState, &QueueConfig) -> T,
    ) -> Option<T> {
        let partition = self.partitions.get_mut(&id)?;
        partition.refresh(shared, &self.config);
        let result = change(partition, shared, &self.config);
        partition.refresh(shared, &self.config);

        self.serve_waiting(shared, id, fresh);
        self.schedule(shared, id);
        Some(result)
    }

    pub(super) fn refresh(&mut self, shared: &mut SharedState, id: TopicPartition) {
        self.change(shared, id, |_, _, _| ());
    }

    pub(super) fn refresh_all(&mut self, shared: &mut SharedState) {
        for id in self.partitions.keys().copied().collect::<Vec<_>>() {
            self.refresh(shared, id);
        }
    }

    pub(super) fn refresh_active(&mut self, shared: &mut SharedState) {
        for id in self.active.clone() {
            self.refresh(shared, id);
        }
    }

    fn schedule(&mut self, shared: &mut SharedState, id: TopicPartition) {
        let Some(partition) = self.partitions.get_mut(&id) else {
            return;
        };
        partition.schedule(shared, &self.config);
        for (session, offset) in partition.take_expired_locks() {
            if let Some(state) = self.sessions.get_mut(&session)
                && state.overdue.len() < 2
            {
                state.overdue.insert((id, offset));
            }
        }

        if partition.sessions > 0 && partition.has_work(shared, &self.config) {
            if self.active.insert(id) {
                self.new_work.send_replace(());
            }
        } else {
            self.active.remove(&id);
        }
        let has_suspects = partition
            .share()
            .is_some_and(SharePartition::has_ready_suspects);
        if partition.sessions > 0 && has_suspects {
            if self.with_suspects.insert(id) {
                self.new_work.send_replace(());
            }
        } else {
            self.with_suspects.remove(&id);
        }

        if partition.is_unused() {
            partition.set_timer(shared, &self.config, None);
            self.partitions.remove(&id);
            if let Some(groups) = shared.queues_of.get_mut(&id) {
                groups.remove(&self.config.id);
                if groups.is_empty() {
                    shared.queues_of.remove(&id);
                }
            }
        }
    }

    /// Gives the records of a partition to the workers that have waited longest.
    fn serve_waiting(
        &mut self,
        shared: &mut SharedState,
        id: TopicPartition,
        fresh: Option<Arc<Chunk>>,
    ) {
        let reading = self.reading(fresh);
        let mut index = 0;
        let mut has_work = self.has_work(shared, id);
        while has_work && let Some(&session) = self.waiting.get(index) {
            let fetches = self
                .sessions
                .get(&session)
                .is_some_and(|state| state.partitions.contains(&id));
            if fetches && self.grant(shared, session, id, &reading) {
                self.waiting.remove(index);
            } else {
                index += 1;
            }
            has_work = !fetches || self.has_work(shared, id);
        }
    }

    fn has_work(&self, shared: &SharedState, id: TopicPartition) -> bool {
        let partition = self.partitions.get(&id);
        shared.has_lease
            && partition.is_some_and(|partition| partition.has_work(shared, &self.config))
    }

    /// Whether a fetch of this session might return records now.
    pub(super) fn has_work_for(&self, session: WorkerSession) -> bool {
        self.sessions.get(&session).is_some_and(|state| {
            !state.partitions.is_disjoint(&self.active)
                || !state.partitions.is_disjoint(&self.with_suspects)
        })
    }

    pub(super) fn watch_work(&self) -> watch::Receiver<()> {
        self.new_work.subscribe()
    }

    pub(super) fn session_of(&self, member: &MemberId) -> Option<WorkerSession> {
        self.members.sessions_of(member).last().copied()
    }

    /// Whether a session has records from this node.
    pub(super) fn has_locks(&mut self, session: WorkerSession) -> bool {
        let Some(state) = self.sessions.get_mut(&session) else {
            return false;
        };
        state.served_from.retain(|id| {
            let share = self.partitions.get(id).and_then(QueuePartition::share);
            share.is_some_and(|share| share.has_locks(session))
        });
        !state.served_from.is_empty()
    }

    fn reading(&self, fresh: Option<Arc<Chunk>>) -> Reading {
        let max_bytes = ChunkReader::read_bytes(self.active.len());
        Reading { max_bytes, fresh }
    }

    /// Adds records of one partition to a session's current fetch. Returns whether there were any.
    fn grant(
        &mut self,
        shared: &mut SharedState,
        session: WorkerSession,
        id: TopicPartition,
        reading: &Reading,
    ) -> bool {
        let (Some(state), Some(partition)) = (
            self.sessions.get_mut(&session),
            self.partitions.get_mut(&id),
        ) else {
            return false;
        };
        if !self.reservations.is_free(&state.member) {
            return false;
        }

        let demand = Demand {
            session,
            max_records: state.wanted,
            workers: partition.sessions,
            // Counting only the workers that wait for this partition would take time for each of them.
            waiting: self.waiting.len().clamp(1, partition.sessions.max(1)),
        };
        let Some((source, acquisition)) = partition.acquire(shared, &self.config, demand, reading)
        else {
            return false;
        };

        state.add_grant(source, acquisition);
        true
    }

    pub(super) fn open_session(
        &mut self,
        shared: &SharedState,
        session: WorkerSession,
        member: MemberId,
        wake: Arc<Notify>,
    ) {
        self.add_worker(shared, &member, session);
        let state = SessionState {
            member,
            partitions: BTreeSet::new(),
            served_from: BTreeSet::new(),
            suspect: None,
            overdue: BTreeSet::new(),
            end: SessionEnd::Lost,
            cursor: Unbounded,
            max_fetch_records: FIRST_FETCH_RECORDS,
            wanted: 0,
            grants: Vec::new(),
            wake,
        };
        self.sessions.insert(session, state);
    }

    /// Replaces the partitions from which a session fetches. Its locks in other partitions remain.
    ///
    /// # Errors
    /// `SHARE_SESSION_LIMIT_REACHED`, after which the session has only some of the partitions.
    pub(super) fn set_partitions(
        &mut self,
        shared: &mut SharedState,
        session: WorkerSession,
        partitions: &BTreeSet<TopicPartition>,
        tenant: &Tenant,
    ) -> Result<(), RequestError> {
        let Some(state) = self.sessions.get_mut(&session) else {
            return Ok(());
        };
        let removed: Vec<_> = state.partitions.difference(partitions).copied().collect();
        state.partitions.retain(|id| partitions.contains(id));
        let added: Vec<_> = partitions.difference(&state.partitions).copied().collect();
        for id in removed {
            self.change(shared, id, |partition, _, _| partition.sessions -= 1);
        }

        self.new_work.send_replace(());
        for id in added {
            if let Entry::Vacant(entry) = self.partitions.entry(id) {
                let permit = shared
                    .session_memory
                    .try_acquire(tenant, PARTITION_BYTES)
                    .ok_or_else(out_of_memory)?;
                entry.insert(QueuePartition::new(id, permit));
                shared
                    .queues_of
                    .entry(id)
                    .or_default()
                    .insert(self.config.id.clone());
            }
            if let Some(state) = self.sessions.get_mut(&session) {
                state.partitions.insert(id);
            }
            self.change(shared, id, |partition, _, _| partition.sessions += 1);
        }
        Ok(())
    }

    /// Notes that a session is about to end in an orderly way (Q6).
    pub(super) fn announce_close(&mut self, session: WorkerSession) {
        if let Some(state) = self.sessions.get_mut(&session) {
            state.end = SessionEnd::Closed;
        }
    }

    /// Ends a session, and with it the deliveries that it has not acknowledged (Q6).
    pub(super) fn close_session(&mut self, shared: &mut SharedState, session: WorkerSession) {
        self.cancel_fetch(shared, session);
        self.end_unconfirmed_isolations(shared);
        let Some(state) = self.sessions.remove(&session) else {
            return;
        };
        self.members.remove(&state.member, session);
        for id in state.partitions.union(&state.served_from) {
            self.change(shared, *id, |partition, shared, config| {
                partition.sessions -= usize::from(state.partitions.contains(id));
                partition.end_session(shared, config, session, state.end);
            });
        }
    }

    /// Locks up to `max_records` for a session. If there are none, the session waits until it gets some or its fetch is
    /// canceled.
    pub(super) fn begin_fetch(
        &mut self,
        shared: &mut SharedState,
        session: WorkerSession,
        max_records: usize,
    ) {
        // A worker that has only just joined has no session yet.
        let group = shared.image.group(&self.config.id);
        let members = group.map_or(0, |group| group.members.len());
        let is_only_worker = members.max(self.sessions.len()) == 1;

        let Some(state) = self.sessions.get_mut(&session) else {
            return;
        };
        state.wanted = if is_only_worker {
            max_records
        } else {
            max_records.min(state.max_fetch_records)
        };
        let first = state.cursor;
        self.waiting.push_back(session);
        self.serve_suspects(shared);
        let state = &self.sessions[&session];
        if !state.grants.is_empty() || !self.reservations.is_free(&state.member) {
            return;
        }

        let reading = self.reading(None);
        let mut from = first;
        let mut has_wrapped = false;
        while shared.has_lease && self.sessions[&session].wanted > 0 {
            let id = match self.active.range((from, Unbounded)).next() {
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

            if self.sessions[&session].partitions.contains(&id)
                && let Some(partition) = self.partitions.get_mut(&id)
            {
                partition.refresh(shared, &self.config);
                self.grant(shared, session, id, &reading);
                self.schedule(shared, id);
            }
        }

        if !self.sessions[&session].grants.is_empty() {
            self.waiting.pop_back();
        }
    }

    /// The records that a session's current fetch has acquired so far.
    pub(super) fn grants(&self, session: WorkerSession) -> Vec<Grant> {
        self.sessions
            .get(&session)
            .map_or_else(Vec::new, |state| state.grants.clone())
    }

    /// Whether a session's current fetch can get no further records.
    pub(super) fn is_fetch_over(&self, session: WorkerSession) -> bool {
        let state = self.sessions.get(&session);
        state.is_some_and(|state| state.wanted == 0)
    }

    /// Ends a fetch that has sent all of its records, except for those that it has given back.
    pub(super) fn complete_fetch(&mut self, session: WorkerSession) {
        if let Some(state) = self.sessions.get_mut(&session) {
            state.grants.clear();
            state.max_fetch_records = state.max_fetch_records.saturating_mul(2);
        }
    }

    /// Ends a fetch that sends no records.
    pub(super) fn cancel_fetch(&mut self, shared: &mut SharedState, session: WorkerSession) {
        let Some(state) = self.sessions.get_mut(&session) else {
            return;
        };
        if state.grants.is_empty() {
            return self.waiting.retain(|waiting| *waiting != session);
        }
        for grant in std::mem::take(&mut state.grants) {
            let records = grant.acquisition.records.iter();
            let offsets: Vec<_> = records.map(|(offset, _)| *offset).collect();
            self.change(shared, grant.source.partition, |partition, _, _| {
                partition.return_unsent(session, &offsets);
            });
        }
    }

    /// Wakes all waiting fetches, so that they check their partitions and permissions again.
    pub(super) fn wake_waiting(&self) {
        for state in self
            .waiting
            .iter()
            .filter_map(|session| self.sessions.get(session))
        {
            state.wake.notify_one();
        }
    }

    /// Applies acknowledgments. A partition may occur several times.
    pub(super) fn acknowledge(
        &mut self,
        shared: &mut SharedState,
        session: WorkerSession,
        items: &[Result<&Acknowledgments, RequestError>],
    ) -> PendingAnswers {
        let mut results = Vec::with_capacity(items.len());
        let mut by_partition = BTreeMap::<TopicPartition, Vec<(usize, &Acknowledgments)>>::new();
        for (index, item) in items.iter().enumerate() {
            results.push(item.clone().map(|item| item.partition));
            if let Ok(item) = item {
                by_partition
                    .entry(item.partition)
                    .or_default()
                    .push((index, item));
            }
        }

        let state = self.sessions.get(&session);
        let is_closing = state.is_some_and(|state| state.end == SessionEnd::Closed);
        let mut stored = BTreeMap::new();
        for (id, items) in by_partition {
            let answer = self.change(shared, id, |partition, shared, config| {
                let mut last_ticket = None;
                for (index, item) in &items {
                    let mut ranges = Cow::from(&item.ranges);
                    if is_closing {
                        // Some clients release the records that they have fetched ahead. Those end with the session.
                        ranges
                            .to_mut()
                            .retain(|(_, kind)| !matches!(kind, AcknowledgeType::Release(_)));
                    }
                    match partition.acknowledge(shared, config, session, &ranges)? {
                        Ok(ticket) => last_ticket = last_ticket.max(Some(ticket)),
                        Err(error) => results[*index] = Err(refusal(error)),
                    }
                }
                Some(last_ticket.map(|ticket| partition.answer_when_stored(ticket)))
            });

            match answer.flatten() {
                Some(answer) => stored.extend(answer.map(|answer| (id, answer))),
                None => {
                    for (index, item) in items {
                        let first = item.ranges.first().map(|(range, _)| range.start);
                        let error =
                            first.map_or(AcknowledgeError::Unordered, AcknowledgeError::NotLocked);
                        results[index] = Err(refusal(error));
                    }
                }
            }
        }
        PendingAnswers { results, stored }
    }

    /// The state of a partition's records, if the queue is loaded there.
    pub(super) fn status(&self, shared: &SharedState, id: &TopicPartition) -> Option<QueueStatus> {
        let worker_name = |session| {
            let state = self.sessions.get(&session);
            state
                .map(|state| state.member.to_string())
                .unwrap_or_default()
        };
        self.partitions
            .get(id)?
            .status(shared, &self.config, worker_name)
    }
}

fn refusal(error: AcknowledgeError) -> RequestError {
    let code = match error {
        AcknowledgeError::NotLocked(_) => ErrorCode::InvalidRecordState,
        AcknowledgeError::Unordered => ErrorCode::InvalidRequest,
    };
    RequestError::new(code, error.to_string())
}
