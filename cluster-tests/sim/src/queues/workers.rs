//! The simulated workers. Some fetch from all leaders at once, like Java's, and others from one at a time, like librdkafka's.
//! A worker that ends is replaced by one with a new member ID.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_queue::{AcknowledgeType, SessionEnd};
use quorate_replication::Event;
use quorate_types::{MemberId, NodeId, TopicPartition};
use rand::RngExt;

use crate::environment::clock::{ms, us};
use crate::invariants::queues::DeliveredRecord;
use crate::queues::plan::{PoisonEffect, queue_id};
use crate::queues::state::{Worker, WorkerKind};
use crate::trace::note;
use crate::world::World;

/// How long a worker waits before it looks for work again.
const IDLE_TIME: Duration = ms(3);

impl World {
    pub(super) fn start_workers(&mut self) {
        let plan = self.queue_run().plan;
        for _ in 0..plan.workers {
            self.start_any_worker();
        }
        if plan.has_stuck_worker {
            self.start_worker(WorkerKind::Stuck, 1);
        }
        if plan.has_breaks {
            self.schedule_break();
        }
    }

    fn schedule_break(&mut self) {
        let wait = ms(self.rng.random_range(0..300));
        self.after(wait, |world| {
            if world.is_converging {
                return;
            }
            let length = ms(world.rng.random_range(50..500));
            world.stop_workers_for(length);
            world.after(length, Self::schedule_break);
        });
    }

    /// Often stops the workers if they have passed the remote end of a partition that is about to lose records. The epoch
    /// of the queue's last update may then leave the new leader's disk before the queue is loaded (TS-16).
    pub(crate) fn stop_workers_before_loss(&mut self, id: TopicPartition) {
        let image = self.quorum.latest();
        let offsets = image.offsets(&queue_id());
        if let Some(state) = offsets
            .get(&id)
            .and_then(|committed| committed.queue.as_ref())
            && image
                .remote_log(&id)
                .is_some_and(|log| log.end() < state.next)
            && self.rng.random_bool(0.8)
        {
            self.stop_workers_for(ms(900));
            self.after(ms(350), move |world| world.fence_leader(id));
            self.after(ms(550), move |world| world.fence_leader(id));
            self.after(ms(850), move |world| world.delete_uploaded_everywhere(id));
        }
    }

    fn fence_leader(&mut self, id: TopicPartition) {
        let leader = self.quorum.latest().partition(&id).and_then(|it| it.leader);
        if let Some(leader) = leader
            && !self.is_converging
        {
            self.fence_live_broker(leader);
        }
    }

    fn delete_uploaded_everywhere(&mut self, id: TopicPartition) {
        for node in self.node_ids() {
            if let Some(replica) = self.published(node, id) {
                let before = replica.view.log_end;
                self.deliver_event(node, id, Event::DeleteUploaded { before });
            }
        }
    }

    /// Stops all workers, so that logs and leaders change without the queue.
    fn stop_workers_for(&mut self, length: Duration) {
        let ends_at = self.now + length;
        let run = self.queue_run();
        run.break_ends_at = run.break_ends_at.max(ends_at);
        for member in Vec::from_iter(run.workers.keys().cloned()) {
            self.end_worker(&member, SessionEnd::Closed);
        }
    }

    fn start_any_worker(&mut self) {
        let kinds = [
            WorkerKind::AllLeaders,
            WorkerKind::Prefetching,
            WorkerKind::OneLeader,
        ];
        let kind = kinds[self.rng.random_range(0..3)];
        let max_records = [1, 3, 10][self.rng.random_range(0..3)];
        self.start_worker(kind, max_records);
    }

    fn start_worker(&mut self, kind: WorkerKind, max_records: usize) {
        let worker = Worker {
            kind,
            max_records,
            fetches: BTreeMap::new(),
            last_node: self.rng.random_range(1..=self.plan.nodes),
            records: VecDeque::new(),
        };
        let run = self.queue_run();
        let member = MemberId::new(&format!("w{}", run.next_number())).expect("the name is valid");
        run.workers.insert(member.clone(), worker);

        note!(self, None, "worker {member} starts: {kind:?}");
        let wait = ms(self.rng.random_range(1..10));
        self.after(wait, |world| world.worker_turn(member));
    }

    fn end_worker(&mut self, member: &MemberId, end: SessionEnd) {
        let Some(worker) = self.queue_run().workers.remove(member) else {
            return;
        };
        note!(self, None, "worker {member} ends: {end:?}");

        for node in self.node_ids() {
            let member = member.clone();
            // A client closes its session at a node only when its fetch there has returned.
            let wait = us(self.rng.random_range(50..20_000));
            self.after_on(node, wait, move |world| {
                world.close_session(node, &member, end)
            });
        }
        match worker.kind {
            WorkerKind::Stuck => self.start_worker(WorkerKind::Stuck, 1),
            _ => self.start_any_worker(),
        }
    }

    /// The record that the stuck worker has.
    pub(crate) fn stuck_record(&self) -> Option<&DeliveredRecord> {
        let mut workers = self.queue.as_ref()?.workers.values();
        let worker = workers.find(|worker| worker.kind == WorkerKind::Stuck)?;
        worker.records.front().map(|(record, _)| record)
    }

    fn worker_turn(&mut self, member: MemberId) {
        let Some(mut worker) = self.queue_run().workers.remove(&member) else {
            return;
        };
        self.send_fetches(&member, &mut worker);

        let run = self.queue.as_mut().expect("the run has a queue");
        let is_stuck = worker.kind == WorkerKind::Stuck && run.plan.has_stuck_worker;
        let next = if is_stuck {
            worker.records.front().copied()
        } else {
            worker.records.pop_front()
        };
        run.workers.insert(member.clone(), worker);

        let wait = match next {
            None => IDLE_TIME,
            Some((record, process_id)) if is_stuck => {
                self.send_acknowledgment(&member, record, process_id, AcknowledgeType::Renew);
                IDLE_TIME
            }
            Some((record, process_id)) => self.process_record(&member, record, process_id),
        };
        self.after(wait, |world| world.worker_turn(member));
    }

    fn send_fetches(&mut self, member: &MemberId, worker: &mut Worker) {
        worker
            .fetches
            .retain(|node, process_id| self.process_id(*node) == *process_id);
        let is_hungry = match worker.kind {
            WorkerKind::Prefetching => worker.records.len() < 5,
            _ => worker.records.is_empty(),
        };
        let break_ends_at = self.queue_run().break_ends_at;
        if !is_hungry || self.now < break_ends_at {
            return;
        }

        let (nodes, max_wait) = match worker.kind {
            WorkerKind::AllLeaders | WorkerKind::Prefetching => (self.node_ids(), ms(50)),
            WorkerKind::OneLeader | WorkerKind::Stuck if worker.fetches.is_empty() => {
                worker.last_node = worker.last_node % self.plan.nodes + 1;
                (vec![NodeId::new(worker.last_node)], ms(8))
            }
            WorkerKind::OneLeader | WorkerKind::Stuck => return,
        };
        for node in nodes {
            let process_id = self.process_id(node);
            if process_id != 0 && worker.fetches.insert(node, process_id).is_none() {
                let member = member.clone();
                let max_records = worker.max_records;
                self.soon_on(node, move |world| {
                    world.serve_fetch(node, member, max_records, max_wait)
                });
            }
        }
    }

    pub(super) fn respond_to_fetch(
        &mut self,
        node: NodeId,
        member: MemberId,
        records: Vec<DeliveredRecord>,
    ) {
        let process_id = self.process_id(node);
        let wait = self.draw_stream_delay();
        self.after(wait, move |world| {
            if let Some(worker) = world.queue_run().workers.get_mut(&member)
                && worker.fetches.get(&node) == Some(&process_id)
            {
                worker.fetches.remove(&node);
                worker
                    .records
                    .extend(records.into_iter().map(|record| (record, process_id)));
            }
        });
    }

    /// Lets a worker process a record. Returns the time until its next turn.
    fn process_record(
        &mut self,
        member: &MemberId,
        record: DeliveredRecord,
        process_id: u64,
    ) -> Duration {
        let plan = self.queue_run().plan;
        let job_time = us(self.rng.random_range(100..1_500));
        let long_time = plan.lock_duration.mul_f64(self.rng.random_range(0.5..1.5));
        let hash = record.lock.offset.get() * 7 + u64::from(record.lock.partition.partition.get());
        let is_poison = hash % plan.poison_interval == plan.poison_interval / 2;
        let fails = !self.is_converging && self.rng.random_bool(plan.failure_rate);

        if fails {
            // It also names a record that may be another worker's.
            let mut neighbor = record;
            neighbor.lock.offset = record.lock.offset.next();
            self.send_acknowledgment(member, neighbor, process_id, AcknowledgeType::Renew);
        }

        let effect = match self.rng.random_range(0..20) {
            _ if is_poison => plan.poison_effect,
            0 if fails => PoisonEffect::Crash,
            1 if fails => PoisonEffect::Close,
            2..10 if fails => PoisonEffect::Release,
            10..16 if fails => {
                self.send_acknowledgment(member, record, process_id, AcknowledgeType::Reject);
                return job_time;
            }
            16..20 if fails => {
                let member = member.clone();
                if self.rng.random_bool(0.5) {
                    self.send_acknowledgment(&member, record, process_id, AcknowledgeType::Renew);
                }
                self.after(long_time, move |world| {
                    world.send_acknowledgment(&member, record, process_id, AcknowledgeType::Accept);
                });
                return job_time;
            }
            _ => {
                self.send_acknowledgment(member, record, process_id, AcknowledgeType::Accept);
                return job_time;
            }
        };

        if matches!(effect, PoisonEffect::Crash | PoisonEffect::Close) {
            let now = self.now;
            self.queue_run()
                .oracle
                .locks
                .on_worker_failed(record.lock, member, now);
        }
        match effect {
            PoisonEffect::Crash => self.end_worker(member, SessionEnd::Lost),
            PoisonEffect::Close => self.end_worker(member, SessionEnd::Closed),
            PoisonEffect::Release => {
                self.send_acknowledgment(
                    member,
                    record,
                    process_id,
                    AcknowledgeType::Release(None),
                );
            }
            PoisonEffect::Hang => {
                let member = member.clone();
                self.after(long_time, move |world| {
                    world.end_worker(&member, SessionEnd::Lost)
                });
                return long_time * 2;
            }
        }
        job_time
    }

    fn send_acknowledgment(
        &mut self,
        member: &MemberId,
        record: DeliveredRecord,
        process_id: u64,
        kind: AcknowledgeType,
    ) {
        let node = record.lock.node;
        let member = member.clone();
        if self.process_id(node) != process_id {
            return self.drop_record(&member, record);
        }
        self.soon_on(node, move |world| {
            if !world.serve_acknowledgment(&member, record, kind) {
                world.drop_record(&member, record);
            }
        });
    }

    /// Lets the stuck worker forget a record whose lock has ended.
    fn drop_record(&mut self, member: &MemberId, record: DeliveredRecord) {
        if let Some(worker) = self.queue_run().workers.get_mut(member)
            && worker.kind == WorkerKind::Stuck
        {
            worker
                .records
                .retain(|(other, _)| other.lock != record.lock);
        }
    }
}
