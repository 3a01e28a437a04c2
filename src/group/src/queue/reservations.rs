//! Lets a leader have a worker to itself, so that it can deliver a suspect alone (Q14).
//!
//! A leader that has *reserved* a worker tells the queue's other leaders in *rounds*. They give that worker nothing for
//! the duration of a lease, and respond whether it still has records from them. Each round lists all reservations of its
//! node, and only one round runs at a time, so a worker is released by leaving it out.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_types::{MemberId, NodeId};

use crate::queue::attempts::Company;

/// The maximum number of workers of one queue that a node reserves at a time.
pub const MAX_RESERVATIONS: usize = 32;

/// How long a node honors the reservations of another one after its last round.
const LEASE: Duration = Duration::from_secs(2);
/// The bounds of the pause between two rounds. It grows while the reserved workers remain busy.
const MIN_ROUND_PAUSE: Duration = Duration::from_millis(5);
const MAX_ROUND_PAUSE: Duration = Duration::from_millis(500);
/// If a reserved worker takes no suspect for this long, another one is reserved as well.
const SLOW_WORKER: Duration = Duration::from_secs(1);
/// How long a suspect waits for a reserved worker to finish its other records, before it is delivered regardless.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// How long a new worker gets nothing while other leaders have suspects, so that those can reserve it first.
const NEW_WORKER_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug)]
struct Reservation {
    since: Duration,
    /// When the worker last had a suspect, or else when it was reserved.
    used_at: Duration,
    /// Until then, no other leader has a record locked for the worker.
    confirmed_until: Duration,
}

#[derive(Debug)]
struct Round {
    started_at: Duration,
    workers: BTreeSet<MemberId>,
}

/// The reservations of one queue's workers, as one node knows them. All times are of the monotonic clock.
#[derive(Debug)]
pub struct Reservations {
    me: NodeId,
    own: BTreeMap<MemberId, Reservation>,
    /// The workers that each other node has reserved, and the end of its lease.
    foreign: BTreeMap<NodeId, (BTreeSet<MemberId>, Duration)>,
    /// The new workers that wait, and when each pause ends.
    paused: BTreeSet<MemberId>,
    pause_ends: VecDeque<(Duration, MemberId)>,
    round: Option<Round>,
    next_round_at: Option<Duration>,
    has_freed_workers: bool,
}

impl Reservations {
    /// No worker is reserved.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            own: BTreeMap::new(),
            foreign: BTreeMap::new(),
            paused: BTreeSet::new(),
            pause_ends: VecDeque::new(),
            round: None,
            next_round_at: None,
            has_freed_workers: false,
        }
    }

    /// Whether this state can be dropped.
    pub fn is_empty(&self) -> bool {
        self.round.is_none() && self.next_deadline().is_none() && !self.has_freed_workers
    }

    /// Whether the worker may get records that are not suspects.
    pub fn is_free(&self, worker: &MemberId) -> bool {
        !self.is_reserved(worker) && !self.paused.contains(worker)
    }

    /// Whether this or another node has reserved the worker.
    pub fn is_reserved(&self, worker: &MemberId) -> bool {
        let mut foreign = self.foreign.values();
        self.own.contains_key(worker) || foreign.any(|(workers, _)| workers.contains(worker))
    }

    /// The workers that this node has reserved.
    pub fn own(&self) -> impl Iterator<Item = &MemberId> {
        self.own.keys()
    }

    /// Whether a worker that this node has reserved is likely to take a suspect soon.
    pub fn is_promising(&self, worker: &MemberId, now: Duration) -> bool {
        let reservation = self.own.get(worker);
        reservation.is_some_and(|reservation| now < reservation.used_at + SLOW_WORKER)
    }

    /// Makes a worker that has just connected wait briefly. Otherwise workers that close after their first job, or that
    /// fail on a suspect and are restarted, might never get the suspects of other leaders.
    pub fn pause_new_worker(&mut self, worker: &MemberId, now: Duration) {
        if self.paused.insert(worker.clone()) {
            self.pause_ends
                .push_back((now + NEW_WORKER_PAUSE, worker.clone()));
        }
    }

    /// Reserves a worker. Returns `false` if it is reserved already, or if this node has [`MAX_RESERVATIONS`].
    pub fn reserve(&mut self, worker: &MemberId, now: Duration) -> bool {
        if self.own.len() >= MAX_RESERVATIONS || self.is_reserved(worker) {
            return false;
        }
        let reservation = Reservation {
            since: now,
            used_at: now,
            confirmed_until: Duration::ZERO,
        };
        self.own.insert(worker.clone(), reservation);
        self.next_round_at = Some(now);
        true
    }

    /// Ends this node's reservation of a worker.
    pub fn release(&mut self, worker: &MemberId, now: Duration) {
        if self.own.remove(worker).is_some() {
            self.next_round_at = Some(now);
            self.has_freed_workers = true;
        }
    }

    /// Notes that a reserved worker has a suspect.
    pub fn on_used(&mut self, worker: &MemberId, now: Duration) {
        if let Some(reservation) = self.own.get_mut(worker) {
            reservation.used_at = now;
        }
    }

    /// Whether this node has reserved the worker, and no other leader has a record locked for it.
    pub fn is_confirmed(&self, worker: &MemberId, now: Duration) -> bool {
        let reservation = self.own.get(worker);
        reservation.is_some_and(|reservation| now < reservation.confirmed_until)
    }

    /// How a reserved worker can get a suspect now, if at all. `has_locks` says whether it has records from this node.
    pub fn company(&self, worker: &MemberId, has_locks: bool, now: Duration) -> Option<Company> {
        if self.is_confirmed(worker, now) && !has_locks {
            Some(Company::Alone)
        } else if now >= self.own.get(worker)?.since + MAX_WAIT {
            Some(Company::Shared)
        } else {
            None
        }
    }

    /// Takes the reservations from another node's round, and returns those of its workers that are not available to it
    /// yet. `has_locks` says whether a worker has records from this node.
    pub fn on_foreign_round(
        &mut self,
        node: NodeId,
        workers: BTreeSet<MemberId>,
        now: Duration,
        mut has_locks: impl FnMut(&MemberId) -> bool,
    ) -> BTreeSet<MemberId> {
        let mut busy = BTreeSet::new();
        for worker in &workers {
            // If two nodes have reserved a worker at the same time, the one with the lower ID keeps it.
            if has_locks(worker) || (self.me < node && self.own.contains_key(worker)) {
                busy.insert(worker.clone());
            } else {
                self.release(worker, now);
            }
        }

        if let Some((earlier, _)) = self.foreign.remove(&node) {
            self.has_freed_workers |= !earlier.is_subset(&workers);
        }
        if !workers.is_empty() {
            self.foreign.insert(node, (workers, now + LEASE));
        }
        busy
    }

    /// Starts a round if one is due. The caller must send its workers to the queue's other leaders, and then call
    /// [`Self::on_round_ended`].
    pub fn begin_round(&mut self, now: Duration) -> Option<BTreeSet<MemberId>> {
        if self.round.is_some() {
            return None;
        }
        self.next_round_at.take_if(|at| *at <= now)?;

        let workers: BTreeSet<_> = self.own.keys().cloned().collect();
        self.round = Some(Round {
            started_at: now,
            workers: workers.clone(),
        });
        Some(workers)
    }

    /// Takes the workers that any leader has reported as busy, or `None` if a leader has not responded.
    ///
    /// Returns the workers that have become [confirmed](Self::is_confirmed). Only a fetch that begins after this may get a
    /// suspect, because a worker also becomes idle by closing its sessions one after another.
    pub fn on_round_ended(
        &mut self,
        busy: Option<&BTreeSet<MemberId>>,
        now: Duration,
    ) -> Vec<MemberId> {
        let mut confirmed = Vec::new();
        let Some(round) = self.round.take() else {
            return confirmed;
        };

        let mut pause = MAX_ROUND_PAUSE;
        for (worker, reservation) in &mut self.own {
            if let Some(busy) = busy
                && round.workers.contains(worker)
            {
                let was_confirmed = now < reservation.confirmed_until;
                // The other nodes began their leases after the round had started.
                reservation.confirmed_until = if busy.contains(worker) {
                    Duration::ZERO
                } else {
                    round.started_at + LEASE
                };
                if !was_confirmed && now < reservation.confirmed_until {
                    confirmed.push(worker.clone());
                }
            }
            if reservation.confirmed_until <= now {
                pause = pause.min(now.saturating_sub(reservation.since) / 4);
            }
        }
        if !self.own.is_empty() {
            self.next_round_at
                .get_or_insert(now + pause.max(MIN_ROUND_PAUSE));
        }
        confirmed
    }

    /// Ends the leases and pauses that are over, and the reservations of workers that have stopped fetching.
    pub fn tick(&mut self, now: Duration) {
        let count = self.foreign.len() + self.paused.len();
        self.foreign.retain(|_, (_, ends_at)| now < *ends_at);
        while let Some((ends_at, worker)) = self.pause_ends.front()
            && *ends_at <= now
        {
            self.paused.remove(worker);
            self.pause_ends.pop_front();
        }
        self.has_freed_workers |= self.foreign.len() + self.paused.len() < count;

        let unused: Vec<_> = self
            .own
            .iter()
            .filter(|(_, reservation)| now >= reservation.used_at + 2 * MAX_WAIT)
            .map(|(worker, _)| worker.clone())
            .collect();
        for worker in unused {
            self.release(&worker, now);
        }
    }

    /// Whether a worker may have become [free](Self::is_free) since the last call.
    pub fn take_freed(&mut self) -> bool {
        std::mem::take(&mut self.has_freed_workers)
    }

    /// When [`Self::tick`] or [`Self::begin_round`] next has something to do.
    pub fn next_deadline(&self) -> Option<Duration> {
        let lease_ends = self.foreign.values().map(|(_, ends_at)| *ends_at);
        let pause_end = self.pause_ends.front().map(|(ends_at, _)| *ends_at);
        let round_start = match self.round {
            Some(_) => None,
            None => self.next_round_at,
        };
        lease_ends.chain(pause_end).chain(round_start).min()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

    use proptest::prelude::*;

    use super::*;

    const NODES: usize = 3;

    /// A round's workers, the nodes that have not received it yet, and the workers that the others have reported as busy.
    type SentRound = (BTreeSet<MemberId>, Vec<usize>, BTreeSet<MemberId>);

    /// Three leaders and one worker.
    struct Leaders {
        worker: MemberId,
        now: Duration,
        nodes: [Reservations; NODES],
        /// The company of the record that the worker has from each node.
        locks: [Option<Company>; NODES],
        rounds: [Option<SentRound>; NODES],
    }

    fn id(node: usize) -> NodeId {
        NodeId::new(node as u32 + 1)
    }

    impl Leaders {
        fn new() -> Self {
            Self {
                worker: MemberId::new("worker").unwrap(),
                now: Duration::ZERO,
                nodes: std::array::from_fn(|node| Reservations::new(id(node))),
                locks: [None; NODES],
                rounds: Default::default(),
            }
        }

        fn continue_round(&mut self, node: usize) {
            let Some((workers, receivers, busy)) = &mut self.rounds[node] else {
                let others = (0..NODES).filter(|other| *other != node).collect();
                let workers = self.nodes[node].begin_round(self.now);
                self.rounds[node] = workers.map(|workers| (workers, others, BTreeSet::new()));
                return;
            };
            if let Some(receiver) = receivers.pop() {
                let has_locks = |_: &MemberId| self.locks[receiver].is_some();
                let receiver = &mut self.nodes[receiver];
                busy.extend(receiver.on_foreign_round(
                    id(node),
                    workers.clone(),
                    self.now,
                    has_locks,
                ));
            } else {
                self.nodes[node].on_round_ended(Some(busy), self.now);
                self.rounds[node] = None;
            }
        }

        fn deliver(&mut self, node: usize) {
            if self.locks[node].is_some() {
                return;
            }
            self.locks[node] = if self.nodes[node].is_free(&self.worker) {
                Some(Company::Shared)
            } else {
                self.nodes[node].company(&self.worker, false, self.now)
            };
        }

        fn pass(&mut self, duration: Duration) {
            self.now += duration;
            for (node, lock) in self.nodes.iter_mut().zip(&mut self.locks) {
                node.tick(self.now);
                if lock.is_some() && !node.is_confirmed(&self.worker, self.now) {
                    *lock = Some(Company::Shared);
                }
            }
        }

        fn run_rounds(&mut self) {
            for step in 0..20 * NODES {
                self.continue_round(step % NODES);
                self.pass(Duration::from_millis(20));
            }
        }
    }

    proptest! {
        #[test]
        fn a_worker_with_a_record_that_counts_as_alone_has_no_other(
            steps in prop::collection::vec((0..NODES, 0..16_u8), 0..400),
        ) {
            let mut leaders = Leaders::new();
            for (node, step) in steps {
                match step {
                    0 | 1 => drop(leaders.nodes[node].reserve(&leaders.worker, leaders.now)),
                    2 => leaders.nodes[node].release(&leaders.worker, leaders.now),
                    3 | 4 => leaders.deliver(node),
                    5 | 6 => leaders.locks[node] = None,
                    7 => leaders.pass(LEASE / 5),
                    8 if leaders.rounds[node].take().is_some() => {
                        leaders.nodes[node].on_round_ended(None, leaders.now);
                    }
                    _ => leaders.continue_round(node),
                }
                leaders.pass(Duration::from_millis(1));

                if leaders.locks.contains(&Some(Company::Alone)) {
                    prop_assert_eq!(leaders.locks.iter().flatten().count(), 1);
                }
            }
        }
    }

    #[test]
    fn of_leaders_that_reserve_a_worker_at_once_one_gets_it_when_it_is_idle() {
        let mut leaders = Leaders::new();
        leaders.deliver(2);
        for node in &mut leaders.nodes {
            assert!(node.reserve(&leaders.worker, leaders.now));
        }
        leaders.run_rounds();
        (0..2).for_each(|node| leaders.deliver(node));
        assert_eq!(leaders.locks, [None, None, Some(Company::Shared)]);

        leaders.locks[2] = None;
        leaders.run_rounds();
        (0..NODES).for_each(|node| leaders.deliver(node));
        assert_eq!(leaders.locks, [Some(Company::Alone), None, None]);

        leaders.nodes[0].release(&leaders.worker, leaders.now);
        leaders.run_rounds();
        for node in &mut leaders.nodes {
            assert!(node.take_freed());
            assert!(node.is_empty());
        }
    }

    #[test]
    fn neither_a_silent_leader_nor_a_busy_worker_holds_up_records_forever() {
        let mut leaders = Leaders::new();
        leaders.deliver(2);
        leaders.nodes[0].reserve(&leaders.worker, leaders.now);
        leaders.run_rounds();
        assert!(!leaders.nodes[1].is_free(&leaders.worker));

        leaders.pass(LEASE);
        assert!(leaders.nodes[1].is_free(&leaders.worker));
        leaders.pass(MAX_WAIT);
        leaders.deliver(0);
        assert_eq!(leaders.locks[0], Some(Company::Shared));
        leaders.pass(MAX_WAIT);
        assert!(leaders.nodes[0].is_free(&leaders.worker));
    }
}
