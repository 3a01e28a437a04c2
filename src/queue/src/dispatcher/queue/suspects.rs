//! Delivers each suspect to a worker that has no other record of the queue, from this or any other node (Q14).

use std::collections::BTreeSet;

use quorate_types::{Bug, MemberId, NodeId, Offset, TopicPartition, is_injected};

use crate::dispatcher::queue::Queue;
use crate::dispatcher::shared::SharedState;
use crate::jobs::{Job, Notice};
use crate::reservations::MAX_RESERVATIONS;
use crate::share::attempts::Company;
use crate::share::partition::WorkerSession;

impl Queue {
    /// Notes a worker's new session.
    pub(super) fn add_worker(
        &mut self,
        shared: &SharedState,
        member: &MemberId,
        session: WorkerSession,
    ) {
        self.members.add(member, session);
        if self.members.sessions_of(member).len() > 1 {
            return;
        }

        let has_remote_suspects = self.config.offsets.iter().any(|(id, committed)| {
            let state = committed.queue.as_ref();
            let leader = || shared.image.partition(id)?.leader;
            state.is_some_and(|state| state.counts.suspects > 0)
                && leader().is_some_and(|leader| leader != shared.me)
        });
        if has_remote_suspects {
            self.reservations.pause_new_worker(member, shared.now);
        }
    }

    /// Acts on the reservations after any change of the queue, and sets their timer.
    pub(crate) fn update_reservations(&mut self, shared: &mut SharedState) {
        self.serve_suspects(shared);
        if self.reservations.take_freed() {
            self.refresh_active(shared);
        }

        let group = &self.config.id;
        if let Some(workers) = self.reservations.begin_round(shared.now) {
            shared.jobs.push(Job::Reserve(group.clone(), workers));
        }
        let deadline = self.reservations.next_deadline();
        shared.set_timer(group, None, &mut self.reservation_timer, deadline);
    }

    /// Gives suspects to the reserved workers that are idle, and reserves or releases workers to match the suspects.
    pub(super) fn serve_suspects(&mut self, shared: &mut SharedState) {
        if self.with_suspects.is_empty() && self.reservations.is_empty() {
            return;
        }
        self.end_unconfirmed_isolations(shared);
        self.reservations.tick(shared.now);

        let mut promising = 0;
        for member in self.reservations.own().cloned().collect::<Vec<_>>() {
            if self.suspect_of(&member).is_some() {
                continue;
            }
            let mut sessions = self.members.sessions_of(&member).iter().rev();
            let next =
                sessions.find_map(|session| Some((*session, self.next_suspect(shared, *session)?)));
            let Some((session, (id, offset))) = next else {
                self.reservations.release(&member, shared.now);
                continue;
            };

            let is_busy = self.is_busy(&member, Some((id, offset)));
            let company = self.reservations.company(&member, is_busy, shared.now);
            if !company.is_some_and(|company| self.grant_suspect(shared, session, id, company)) {
                promising += usize::from(self.reservations.is_promising(&member, shared.now));
            }
        }
        self.reserve_workers(shared, promising);
    }

    /// Reserves waiting workers for the suspects that remain when the `promising` workers have taken one each.
    fn reserve_workers(&mut self, shared: &SharedState, promising: usize) {
        let suspects = self
            .with_suspects
            .iter()
            .take(MAX_RESERVATIONS)
            .flat_map(|id| {
                let suspects = self.partitions[id].deliverable_suspects(shared, &self.config);
                suspects.take(MAX_RESERVATIONS)
            });
        let room = MAX_RESERVATIONS - self.reservations.own().count();
        let mut missing = suspects.count().saturating_sub(promising).min(room);

        for session in &self.waiting {
            if missing == 0 {
                break;
            }
            let member = &self.sessions[session].member;
            if self.next_suspect(shared, *session).is_some()
                && self.reservations.reserve(member, shared.now)
            {
                missing -= 1;
            }
        }
    }

    /// Returns whether the session was waiting, and has been given a suspect.
    fn grant_suspect(
        &mut self,
        shared: &mut SharedState,
        session: WorkerSession,
        id: TopicPartition,
        company: Company,
    ) -> bool {
        let (Some(position), Some(state), Some(partition)) = (
            self.waiting.iter().position(|waiting| *waiting == session),
            self.sessions.get_mut(&session),
            self.partitions.get_mut(&id),
        ) else {
            return false;
        };

        partition.refresh(shared, &self.config);
        let suspect = partition.acquire_suspect(shared, &self.config, session, company);
        let is_granted = suspect.is_some();
        if let Some(grant) = suspect {
            state.suspect = Some((id, grant.records[0].0));
            state.add_grant(shared, grant);
            shared.notices.push(Notice::Wake(session));
            self.waiting.remove(position);
        }
        self.schedule(shared, id);
        is_granted
    }

    /// The first suspect that a session could get.
    fn next_suspect(
        &self,
        shared: &SharedState,
        session: WorkerSession,
    ) -> Option<(TopicPartition, Offset)> {
        let partitions = &self.sessions[&session].partitions;
        let mut ids = self.with_suspects.intersection(partitions);
        ids.find_map(|id| {
            let mut suspects = self.partitions[id].deliverable_suspects(shared, &self.config);
            Some((*id, suspects.next()?))
        })
    }

    /// The suspect that a worker has now.
    fn suspect_of(&self, member: &MemberId) -> Option<(TopicPartition, Offset)> {
        self.members.sessions_of(member).iter().find_map(|session| {
            let (id, offset) = self.sessions[session].suspect?;
            let holder = self.partitions.get(&id)?.share()?.holder(offset);
            (holder == Some(*session)).then_some((id, offset))
        })
    }

    /// Whether a worker has records from this node, or may hang on another record than `suspect`. A client that fetches
    /// ahead continues to do so while its application hangs.
    fn is_busy(&mut self, member: &MemberId, suspect: Option<(TopicPartition, Offset)>) -> bool {
        let sessions = self.members.sessions_of(member).to_vec();
        sessions.into_iter().any(|session| {
            let mut overdue = self.sessions[&session].overdue.iter();
            overdue.any(|record| Some(*record) != suspect) || self.has_locks(session)
        })
    }

    /// Stops treating a suspect as alone if other leaders may have given its worker records.
    pub(crate) fn end_unconfirmed_isolations(&mut self, shared: &SharedState) {
        for member in self.reservations.own().cloned().collect::<Vec<_>>() {
            let Some((id, offset)) = self.suspect_of(&member) else {
                continue;
            };
            self.reservations.on_used(&member, shared.now);
            if !self.reservations.is_confirmed(&member, shared.now)
                && let Some(partition) = self.partitions.get_mut(&id)
                && let Some(share) = partition.share_mut()
            {
                share.end_isolation(offset);
            }
        }
    }

    /// Takes the workers that another node has reserved, and returns those that are not available to it yet.
    pub(crate) fn on_foreign_round(
        &mut self,
        shared: &SharedState,
        node: NodeId,
        workers: BTreeSet<MemberId>,
    ) -> BTreeSet<MemberId> {
        let mut with_locks = workers.clone();
        with_locks.retain(|worker| self.is_busy(worker, None));
        let has_locks = |worker: &MemberId| with_locks.contains(worker);
        self.reservations
            .on_foreign_round(node, workers, shared.now, has_locks)
    }

    pub(crate) fn on_round_ended(
        &mut self,
        shared: &mut SharedState,
        busy: Option<&BTreeSet<MemberId>>,
    ) {
        for member in self.reservations.on_round_ended(busy, shared.now) {
            // The fetch returns without records, so that the worker must ask again.
            for session in self.members.sessions_of(&member) {
                if let Some(position) = self.waiting.iter().position(|other| other == session)
                    && let Some(state) = self.sessions.get_mut(session)
                    && !is_injected(Bug::SuspectForClosingWorker)
                {
                    self.waiting.remove(position);
                    state.wanted = 0;
                    shared.notices.push(Notice::Wake(*session));
                }
            }
        }
    }
}
