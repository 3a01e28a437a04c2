//! The random steps of a queue run.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_group::{
    AcknowledgeType, BacklogLimits, Company, Demand, QueueContext, QueueRead, QueueSettings,
    ReleaseBackoff, SessionEnd, SharePartition, WorkerSession,
};
use quorate_metadata::{CommittedPosition, KeyHash, QueueState, QueueUpdate, TransactionStatus};
use quorate_types::{ClusterTime, LeaderEpoch, Offset, Timestamp};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::environment::clock::{ms, true_time};
use crate::queues::clocks::QueueClocks;
use crate::queues::leader::{DeadLetters, Promise, QueueLeader};
use crate::queues::metadata::QueueMetadata;
use crate::queues::oracle::{LoggedRecord, NODES, QueueOracle, is_done};
use crate::trace::Trace;

const WORKERS: usize = 4;
const BACKOFF_MS: i64 = 3;
const MAX_RECORDS: usize = 45;

/// A record that a worker is processing.
#[derive(Debug, Clone, Copy)]
struct Job {
    node: usize,
    epoch: LeaderEpoch,
    session: WorkerSession,
    offset: Offset,
}

pub(crate) struct QueueRun {
    rng: StdRng,
    now: Duration,
    settings: QueueSettings,
    limits: BacklogLimits,
    reset: CommittedPosition,
    keys: u8,
    toggles_key_order: bool,
    has_unclean_elections: bool,
    metadata: QueueMetadata,
    /// The log of each epoch's leader.
    logs: BTreeMap<LeaderEpoch, Vec<LoggedRecord>>,
    /// The position of each node in the history of the metadata.
    applied: [usize; NODES],
    leaders: [Option<QueueLeader>; NODES],
    /// Each update with the dead letters that it belongs to, if any.
    proposals: Vec<(QueueUpdate, Option<DeadLetters>)>,
    jobs: Vec<Job>,
    /// Workers never finish a record with this key, and keep renewing its lock.
    stuck_key: Option<u8>,
    last_number: u64,
    /// None if all nodes know the true time.
    clocks: Option<QueueClocks>,
    /// The latest time from which a leader may have counted a stored delay. It is in the future if the time was in doubt.
    latest_time: Timestamp,
    oracle: QueueOracle,
    pub(crate) trace: Trace,
}

impl QueueRun {
    pub(crate) fn new(seed: u64, traced: bool) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let metadata = QueueMetadata::new(rng.random_bool(0.85));
        Self {
            now: Duration::ZERO,
            settings: QueueSettings {
                lock_duration: ms(6),
                max_locks: 2 * WORKERS,
                delivery_limit: rng.random_range(2..6),
                backoff: ReleaseBackoff::Fixed(ms(BACKOFF_MS as u64)),
                has_key_order: false,
                has_dead_letters: rng.random_bool(0.4),
            },
            limits: BacklogLimits {
                max_open: 6,
                max_held: if rng.random_bool(0.3) {
                    3
                } else {
                    2 * MAX_RECORDS
                },
            },
            reset: [CommittedPosition::Earliest, CommittedPosition::Latest][rng.random_range(0..2)],
            keys: [2, 4, 7][rng.random_range(0..3)],
            toggles_key_order: rng.random_bool(0.2),
            has_unclean_elections: rng.random_bool(0.3),
            logs: BTreeMap::from([(metadata.latest().leader_epoch, Vec::new())]),
            metadata,
            rng,
            applied: [0; NODES],
            leaders: Default::default(),
            proposals: Vec::new(),
            jobs: Vec::new(),
            stuck_key: None,
            last_number: 0,
            clocks: QueueClocks::draw(seed),
            latest_time: Timestamp::default(),
            oracle: QueueOracle::default(),
            trace: Trace::new(traced),
        }
    }

    /// Returns the violation, if there is one.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        for _ in 0..900 {
            if self.rng.random_bool(0.1) {
                self.disturb();
            } else {
                self.step(true)?;
            }
            self.oracle.check_give_ups()?;
        }

        if let Some(clocks) = &mut self.clocks {
            clocks.heal();
            // Let the nodes agree, so that no further delay begins in the future, and then wait for those that have.
            (0..5).for_each(|_| self.tick());
            let wait_ms = self.latest_time.millis() - self.time().millis();
            self.now += ms(wait_ms.try_into().unwrap_or(0));
        }

        if self.is_ordered() && self.limits.max_held > MAX_RECORDS {
            self.stuck_key = Some(0);
            let has_other_key =
                |record: &LoggedRecord| record.key_hash() != Some(KeyHash::of(&[0]));
            self.drain(has_other_key, "I46 one key stops the others")?;
            self.stuck_key = None;
        }
        self.drain(|_| true, "I46 a record is never done")
    }

    /// Runs without faults until the records that `is_expected` selects are done.
    fn drain(
        &mut self,
        is_expected: impl Fn(&LoggedRecord) -> bool,
        violation: &str,
    ) -> Result<(), String> {
        for _ in 0..300 {
            for _ in 0..50 {
                self.step(false)?;
            }
            let is_finished = |(offset, record): (usize, &LoggedRecord)| {
                !is_expected(record)
                    || self.oracle.is_exempt(record)
                    || is_done(self.state(), offset, record)
            };
            if self.state().is_some() && self.log().iter().enumerate().all(is_finished) {
                return Ok(());
            }
        }
        Err(violation.to_owned())
    }

    fn note(&mut self, text: impl FnOnce() -> String) {
        if self.trace.is_kept() {
            self.trace.push(self.now, None, text());
        }
    }

    fn time(&self) -> Timestamp {
        true_time(self.now)
    }

    fn cluster_time(&self, node: usize) -> ClusterTime {
        match &self.clocks {
            Some(clocks) => clocks.time(node, self.now),
            None => ClusterTime::exactly(self.time()),
        }
    }

    fn is_ordered(&self) -> bool {
        self.metadata.latest().has_key_order && !self.toggles_key_order
    }

    fn state(&self) -> Option<&QueueState> {
        self.metadata.latest().committed.as_ref()?.queue.as_deref()
    }

    fn log(&self) -> &[LoggedRecord] {
        &self.logs[&self.metadata.latest().leader_epoch]
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Appends a record, or injects a fault.
    fn disturb(&mut self) {
        if let Some(clocks) = &mut self.clocks {
            clocks.disturb();
        }

        let node = self.rng.random_range(0..NODES);
        let log = self.log().to_vec();
        let latest = self.metadata.latest().clone();
        match self.rng.random_range(0..100) {
            0..60 if log.len() < MAX_RECORDS => self.append(),
            60..68 => {
                let is_unclean = self.has_unclean_elections && self.rng.random_bool(0.4);
                let lost = if is_unclean {
                    self.rng.random_range(0..8)
                } else {
                    0
                };
                self.elect(node, &log[..log.len().saturating_sub(lost)]);
            }
            68..71 => {
                // The leader restarts.
                self.leaders[latest.leader] = None;
                if let Some(clocks) = &mut self.clocks {
                    clocks.restart(latest.leader);
                }
                self.applied[latest.leader] = self.metadata.history.len();
                self.elect(node, &log);
            }
            71..78 if !log.is_empty() => {
                let (earlier, later) = log.split_at(self.rng.random_range(0..log.len()) + 1);
                let record = earlier[earlier.len() - 1];
                if later.iter().any(|later| later.key == record.key) {
                    self.oracle.removed[node].insert(record.id);
                }
            }
            78 => {
                let expired = &log[..self.rng.random_range(0..=log.len() / 2)];
                self.oracle.removed[node].extend(expired.iter().map(|record| record.id));
            }
            79..84 if self.toggles_key_order => {
                self.metadata.publish(latest.leader, !latest.has_key_order)
            }
            84..90 => drop(take_any(&mut self.proposals, &mut self.rng)),
            90..93 => {
                let session = WorkerSession(self.rng.random_range(0..WORKERS as u64));
                let end = [SessionEnd::Closed, SessionEnd::Lost][self.rng.random_range(0..2)];
                self.with_queue(latest.leader, |queue, cx| {
                    queue.end_session(cx, session, end)
                });
            }
            93..97 if self.settings.has_dead_letters => self.disturb_transaction(latest.leader),
            _ => drop(take_any(&mut self.jobs, &mut self.rng)),
        }
    }

    fn append(&mut self) {
        let epoch = self.metadata.latest().leader_epoch;
        let later = Timestamp::from_millis(self.time().millis() + 15);
        let record = LoggedRecord {
            id: self.next_number(),
            epoch,
            key: self
                .rng
                .random_bool(0.9)
                .then(|| self.rng.random_range(0..self.keys)),
            deliver_at: self.rng.random_bool(0.1).then_some(later),
            is_aborted: self.rng.random_bool(0.1),
        };
        let offset = self.log().len();
        self.note(|| format!("offset {offset}: {record:?}"));
        self.logs.entry(epoch).or_default().push(record);
    }

    fn elect(&mut self, node: usize, log: &[LoggedRecord]) {
        self.metadata.elect(node);
        let epoch = self.metadata.latest().leader_epoch;
        self.note(|| {
            format!(
                "node {node} leads in epoch {epoch} with {} records",
                log.len()
            )
        });
        self.logs.insert(epoch, log.to_vec());
    }

    fn step(&mut self, has_failures: bool) -> Result<(), String> {
        let node = if self.rng.random_bool(0.7) {
            self.metadata.latest().leader
        } else {
            self.rng.random_range(0..NODES)
        };
        match self.rng.random_range(0..90) {
            0..4 => self.tick(),
            4..20 => self.catch_up(node)?,
            20..32 => self.apply_proposal()?,
            32..44 => self.end_job(has_failures)?,
            44..50 => {
                if let Some(leader) = &mut self.leaders[node] {
                    let log_end = self.logs[&leader.epoch].len();
                    leader.high_watermark = self.rng.random_range(leader.high_watermark..=log_end);
                }
            }
            50..60 => self.read_new_records(node),
            60..70 => {
                let leader = self.leaders[node].as_ref();
                if let Some(offset) = leader.and_then(|leader| leader.queue.rescan_offset()) {
                    let count = self.rng.random_range(1..4);
                    self.read(node, offset, count, |queue, _, read| queue.on_read(read));
                }
            }
            70..80 => self.deliver(node)?,
            80..84 if self.settings.has_dead_letters => self.continue_dead_letters(node),
            _ => {
                let number = self.next_number();
                let update =
                    self.with_queue(node, |queue, cx| queue.update(cx.now, number).cloned());
                self.proposals
                    .extend(update.flatten().map(|update| (update, None)));
            }
        }
        Ok(())
    }

    /// Takes the next step of a node's dead-letter transaction (Q10).
    fn continue_dead_letters(&mut self, node: usize) {
        let number = self.next_number();
        let Some(leader) = &mut self.leaders[node] else {
            return;
        };
        let Some(letters) = &mut leader.dead_letters else {
            let offsets: Vec<_> = leader
                .queue
                .dead_records()
                .take(2)
                .map(|(offset, _)| offset)
                .collect();
            if !offsets.is_empty() {
                let key = self.metadata.begin_transaction(number);
                leader.dead_letters = Some(DeadLetters {
                    key,
                    offsets,
                    update: None,
                });
            }
            return;
        };

        match (
            &letters.update,
            self.metadata.transaction_status(letters.key),
        ) {
            (None, _) => {
                letters.update =
                    leader
                        .queue
                        .update_with_dead_letters(self.now, number, &letters.offsets)
            }
            (Some(_), TransactionStatus::Committed) => leader.dead_letters = None,
            (Some(_), TransactionStatus::Aborted) => leader.abandon_dead_letters(),
            (Some(update), _) => self.proposals.push((update.clone(), Some(letters.clone()))),
        }
    }

    /// The cluster aborts a node's transaction, or the node stops waiting for its outcome.
    fn disturb_transaction(&mut self, node: usize) {
        let Some(leader) = &mut self.leaders[node] else {
            return;
        };
        match &leader.dead_letters {
            Some(letters) if letters.update.is_some() && self.rng.random_bool(0.5) => {
                leader.abandon_dead_letters();
            }
            Some(letters) => self.metadata.abort_transaction(letters.key),
            None => {}
        }
    }

    /// Lets a node's queue act, if it has one.
    fn with_queue<T>(
        &mut self,
        node: usize,
        act: impl FnOnce(&mut SharePartition, &QueueContext<'_>) -> T,
    ) -> Option<T> {
        let cluster_time = self.cluster_time(node);
        let wall = match &self.clocks {
            Some(clocks) => clocks.wall(node, self.now),
            None => self.time(),
        };
        self.latest_time = self.latest_time.max(cluster_time.latest().unwrap_or(wall));

        let leader = self.leaders[node].as_mut()?;
        let settings = QueueSettings {
            has_key_order: self.metadata.history[self.applied[node]].has_key_order,
            ..self.settings
        };
        let cx = QueueContext {
            now: self.now,
            cluster_time,
            wall,
            settings: &settings,
            // The invariants must hold even if a replaced leader still has its lease.
            has_lease: true,
            readable_end: Offset::new(leader.high_watermark as u64),
        };
        let result = act(&mut leader.queue, &cx);
        leader.report(
            &self.logs[&leader.epoch],
            &mut self.oracle,
            settings.has_dead_letters,
        );
        Some(result)
    }

    /// Reads a node's log and lets its queue act on the result. Returns whether the read found a record.
    fn read(
        &mut self,
        node: usize,
        from: Offset,
        count: usize,
        act: impl FnOnce(&mut SharePartition, &QueueContext<'_>, &QueueRead<'_>),
    ) -> bool {
        let Some(leader) = &self.leaders[node] else {
            return false;
        };
        let (range, records) = leader.read(
            &self.logs[&leader.epoch],
            &self.oracle.removed[node],
            from,
            count,
        );
        let read = QueueRead {
            range,
            records: &records,
        };
        self.with_queue(node, |queue, cx| act(queue, cx, &read));
        !records.is_empty()
    }

    fn read_new_records(&mut self, node: usize) {
        let limits = self.limits;
        let leader = self.leaders[node].as_ref();
        if let Some(offset) = leader.and_then(|leader| leader.queue.next_offset(limits)) {
            let count = self.rng.random_range(1..4);
            let wanted = self.rng.random_range(1..6);
            self.read(node, offset, count, |queue, cx, read| {
                queue.read_new_records(cx, read, wanted, limits)
            });
        }
    }

    fn is_stuck(&self, job: &Job) -> bool {
        self.stuck_key.is_some()
            && self.logs[&job.epoch][job.offset.get() as usize].key == self.stuck_key
    }

    fn tick(&mut self) {
        self.now += ms(1);
        if let Some(clocks) = &mut self.clocks {
            clocks.exchange_heartbeats(self.now);
        }
        let stuck: Vec<Job> = self
            .jobs
            .iter()
            .filter(|job| self.is_stuck(job))
            .copied()
            .collect();
        for job in stuck {
            let renewal = [(job.offset..job.offset.next(), AcknowledgeType::Renew)];
            self.with_queue(job.node, |queue, cx| {
                queue.acknowledge(cx, job.session, &renewal)
            });
        }
        for node in 0..NODES {
            self.with_queue(node, |queue, cx| queue.tick(cx));
        }
    }

    fn catch_up(&mut self, node: usize) -> Result<(), String> {
        self.applied[node] = self
            .rng
            .random_range(self.applied[node]..self.metadata.history.len());
        let image = self.metadata.history[self.applied[node]].clone();
        let leader = self.leaders[node].as_ref();
        if image.leader != node {
            self.leaders[node] = None;
        } else if leader.is_none_or(|leader| leader.epoch != image.leader_epoch) {
            let log = &self.logs[&image.leader_epoch];
            let high_watermark = log.len().saturating_sub(self.rng.random_range(0..6));
            self.leaders[node] = Some(QueueLeader::load(&image, log, high_watermark, self.reset));
            self.note(|| {
                format!(
                    "node {node} loads epoch {}: {:?}",
                    image.leader_epoch, image.committed
                )
            });
        } else if self.with_queue(node, |queue, _| queue.on_image(image.committed.as_ref()))
            == Some(false)
        {
            return Err(format!(
                "I42 an update that node {node} does not expect ends its locks"
            ));
        }
        Ok(())
    }

    fn apply_proposal(&mut self) -> Result<(), String> {
        let Some((update, letters)) = take_any(&mut self.proposals, &mut self.rng) else {
            return Ok(());
        };
        let had_started = self.state().is_some();
        let is_applied = match &letters {
            Some(letters) => self
                .metadata
                .commit_transaction(letters.key, update.clone()),
            None => self.metadata.update(update.clone()),
        };
        if !is_applied {
            return Ok(());
        }
        for offset in letters.into_iter().flat_map(|letters| letters.offsets) {
            let record = self.logs[&update.id.leader_epoch][offset.get() as usize];
            self.oracle.on_dead_letter(record.id)?;
        }

        self.note(|| {
            format!(
                "{:?} is applied: next {}, {:?}",
                update.id, update.next, update.open
            )
        });
        if !had_started {
            let earlier = &self.logs[&update.id.leader_epoch][..update.next.get() as usize];
            self.oracle.on_start(earlier)?;
        }
        self.oracle.check_state(self.state(), self.log())
    }

    fn deliver(&mut self, node: usize) -> Result<(), String> {
        let demand = Demand {
            session: WorkerSession(self.rng.random_range(0..WORKERS as u64)),
            max_records: self.rng.random_range(1..3),
            workers: WORKERS,
            waiting: self.rng.random_range(1..3),
        };
        let company = [Company::Alone, Company::Shared][self.rng.random_range(0..2)];
        let is_reserved = self.rng.random_bool(0.8);
        let mut is_alone = false;
        let acquisition = self.with_queue(node, |queue, cx| {
            if is_reserved && queue.has_ready_suspects() {
                is_alone = company == Company::Alone;
                queue.acquire_suspect(cx, demand.session, company)
            } else {
                Some(queue.acquire(cx, demand))
            }
        });
        let acquisition = acquisition.flatten().unwrap_or_default();
        for (offset, _) in acquisition.records {
            let exists = self.read(node, offset, 1, |queue, _, read| {
                if read.records.is_empty() {
                    queue.return_unsent(demand.session, offset);
                }
                queue.on_read(read);
            });
            if !exists {
                continue;
            }
            let Some(leader) = self.leaders[node].as_mut() else {
                continue;
            };
            leader.holders.insert(offset, demand.session);
            if is_alone {
                leader.blamable.insert(offset);
            } else {
                leader.blamable.remove(&offset);
            }
            let job = Job {
                node,
                epoch: leader.epoch,
                session: demand.session,
                offset,
            };
            self.note(|| format!("delivered: {job:?}"));
            self.jobs.push(job);

            let (earlier, rest) = self.logs[&job.epoch].split_at(offset.get() as usize);
            let is_current = job.epoch == self.metadata.latest().leader_epoch;
            self.oracle
                .check_delivery(&rest[0], self.time(), is_current)?;
            if self.is_ordered() {
                self.oracle
                    .check_order(&rest[0], earlier, self.state(), self.log())?;
            }
        }
        Ok(())
    }

    fn end_job(&mut self, has_failures: bool) -> Result<(), String> {
        use AcknowledgeType::{Accept, Reject, Release, Renew};

        let Some(job) = take_any(&mut self.jobs, &mut self.rng) else {
            return Ok(());
        };
        let leader = self.leaders[job.node].as_ref();
        if leader.is_none_or(|leader| leader.epoch != job.epoch) {
            return Ok(());
        }

        let kinds = [
            Accept,
            Accept,
            Accept,
            Accept,
            Release(None),
            Release(None),
            Reject,
            Renew,
        ];
        let kind = match kinds.choose(&mut self.rng) {
            _ if self.is_stuck(&job) => Renew,
            Some(kind) if has_failures => *kind,
            _ => Accept,
        };
        if let (Release(_), Some(leader)) = (kind, &mut self.leaders[job.node]) {
            leader.blamable.insert(job.offset);
        }
        let acknowledgment = [(job.offset..job.offset.next(), kind)];
        let result = self.with_queue(job.node, |queue, cx| {
            queue.acknowledge(cx, job.session, &acknowledgment)
        });
        self.note(|| format!("{kind:?} {job:?}: {result:?}"));

        let backoff_end = Timestamp::from_millis(self.time().millis() + BACKOFF_MS);
        let has_time = self.cluster_time(job.node) != ClusterTime::Unknown;
        let id = self.logs[&job.epoch][job.offset.get() as usize].id;
        let (Some(Ok(ticket)), Some(leader)) = (result, &mut self.leaders[job.node]) else {
            return Ok(());
        };
        if leader.holders.get(&job.offset) != Some(&job.session) {
            return Err(format!(
                "I42 a worker acknowledges another worker's record: {job:?}"
            ));
        }
        match kind {
            Accept => {
                self.oracle.finished.insert(id);
                leader.unanswered.push((ticket, id, Promise::Accepted));
            }
            // The stored end of the backoff comes from the wall clock, so a successor may not honor it (Q6).
            Release(_) if !has_time => {}
            Release(_) => leader
                .unanswered
                .push((ticket, id, Promise::NotBefore(backoff_end))),
            Reject => {}
            Renew => self.jobs.push(job),
        }
        Ok(())
    }
}

fn take_any<T>(items: &mut Vec<T>, rng: &mut StdRng) -> Option<T> {
    (!items.is_empty()).then(|| items.swap_remove(rng.random_range(0..items.len())))
}
