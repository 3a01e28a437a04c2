//! Runs a node's production [`Dispatcher`]: gives it the node's state, passes on its notices, and runs its jobs.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{MetadataImage, Outcome};
use quorate_queue::{
    Answer, AnswerId, Dispatcher, Job, JobResult, NodeState, Notice, ReadKind, other_leaders,
};
use quorate_types::{MemberId, NodeId, TopicPartition};
use rand::RngExt;

use crate::environment::clock::{ms, us};
use crate::environment::network::Traffic;
use crate::invariants::queues::QueueOracle;
use crate::queues::continuation::Continuation;
use crate::queues::plan::{CLOCK_RATE, queue_id, queue_time};
use crate::queues::state::{PublishedLogs, QueueHost};
use crate::trace::note;
use crate::world::World;

/// How long a round of reservations waits for the other leaders.
const ROUND_TIMEOUT: Duration = ms(100);

/// A round of reservations that has not ended.
struct Round {
    awaited: BTreeSet<NodeId>,
    busy: BTreeSet<MemberId>,
}

impl World {
    /// The queue's state in a node's process, which must be running.
    pub(super) fn queue_host(&mut self, node: NodeId) -> &mut QueueHost {
        let run = self.queue_run();
        let limits = run.plan.limits;
        run.hosts.entry(node).or_insert_with(|| {
            let logs = PublishedLogs::default();
            let chunks = Arc::default();
            QueueHost {
                dispatcher: Dispatcher::new(
                    node,
                    Box::new(logs.clone()),
                    Arc::clone(&chunks),
                    limits,
                ),
                chunks,
                logs,
                changed_logs: BTreeSet::new(),
                wakes_at: None,
                sessions: BTreeMap::new(),
                answers: BTreeMap::new(),
            }
        })
    }

    /// The image of a node's process, which must be running.
    pub(super) fn running_image(&self, node: NodeId) -> Arc<MetadataImage> {
        let process = self.process(node).expect("the node is running");
        Arc::clone(&self.quorum.images[process.image])
    }

    fn node_state(&mut self, node: NodeId) -> NodeState {
        // A node's clock counts whole microseconds, but must agree exactly with the checkers on when a lock expires.
        let nanos = Duration::from_nanos((self.now.subsec_nanos() % 1_000).into());
        NodeState {
            has_lease: self.has_lease(node),
            now: (self.clock_of(node) + nanos) * CLOCK_RATE,
            cluster_time: self.cluster_time(node).map(queue_time),
            wall: queue_time(self.node(node).clock.wall(self.now)),
            image: self.running_image(node),
        }
    }

    /// Calls a node's dispatcher, and then handles its notices. `call` must tell the oracle what it has changed.
    pub(super) fn with_dispatcher<T>(
        &mut self,
        node: NodeId,
        call: impl FnOnce(&mut Dispatcher, &mut QueueOracle) -> T,
    ) -> T {
        let state = self.node_state(node);
        let replicas = self.process(node).into_iter().flat_map(|it| &it.replicas);
        let logs = replicas.map(|(id, it)| (*id, (it.number, it.view, it.history.clone())));
        let logs = logs.collect();
        *self.queue_host(node).logs.0.lock() = logs;

        let run = self.queue_run();
        let dispatcher = &mut run.hosts.get_mut(&node).expect("it exists").dispatcher;
        dispatcher.catch_up(state);
        let result = call(dispatcher, &mut run.oracle);

        let notices: Vec<_> = dispatcher.take_notices().collect();
        let has_jobs = dispatcher.has_jobs();
        let deadline = dispatcher.next_deadline();
        if has_jobs {
            let wait = us(self.rng.random_range(0..200));
            self.wake_driver(node, wait);
        } else if let Some(deadline) = deadline {
            // The conversion rounds down, and the timer must not fire early.
            let wait = self.node(node).clock.until(self.now, deadline / CLOCK_RATE);
            self.wake_driver(node, wait + us(2));
        }
        self.handle_notices(node, notices);
        result
    }

    fn handle_notices(&mut self, node: NodeId, notices: Vec<Notice>) {
        let now = self.now;
        let mut woken = Vec::new();
        for notice in notices {
            match notice {
                Notice::Wake(session) => woken.push(session),
                Notice::NewWork(_) => {}
                Notice::Answer(id, answer) => self.after_on(node, Duration::ZERO, move |world| {
                    if let Some(then) = world.queue_host(node).answers.remove(&id) {
                        then.run(world, answer);
                    }
                }),
                Notice::Discarded(id, offsets, cause) => {
                    note!(
                        self,
                        Some(id),
                        "node {node} discards {offsets:?}: {cause:?}"
                    );
                    let oracle = &mut self.queue_run().oracle;
                    oracle.on_discarded(node, id, offsets.start, cause, now);
                }
            }
        }
        for session in woken {
            self.wake_session(node, session);
        }
    }

    /// Continues with the answer to a call that was made in the current event.
    pub(super) fn on_answer(
        &mut self,
        node: NodeId,
        id: AnswerId,
        then: impl FnOnce(&mut Self, Answer) + 'static,
    ) {
        self.queue_host(node)
            .answers
            .insert(id, Continuation::new(then));
    }

    /// Tells a node's driver that the image has changed, or the log of `id`.
    pub(crate) fn notify_queue_driver(&mut self, node: NodeId, id: Option<TopicPartition>) {
        if let Some(host) = self.queue.as_mut().and_then(|run| run.hosts.get_mut(&node)) {
            host.changed_logs.extend(id);
            let wait = us(self.rng.random_range(0..500));
            self.wake_driver(node, wait);
        }
    }

    fn wake_driver(&mut self, node: NodeId, wait: Duration) {
        let at = self.now + wait;
        let host = self.queue_host(node);
        if host.wakes_at.is_some_and(|due| due <= at) {
            return;
        }

        host.wakes_at = Some(at);
        self.after_on(node, wait, move |world| {
            let timer = world.queue_host(node).wakes_at.take_if(|due| *due == at);
            if timer.is_some() {
                world.run_driver(node);
            }
        });
    }

    fn run_driver(&mut self, node: NodeId) {
        let changed_logs = std::mem::take(&mut self.queue_host(node).changed_logs);
        let jobs = self.with_dispatcher(node, |dispatcher, _| {
            dispatcher.on_logs_changed(changed_logs);
            dispatcher.run_timers();
            dispatcher.take_jobs()
        });
        for job in jobs {
            self.run_queue_job(node, job);
        }
    }

    pub(super) fn end_queue_job(&mut self, node: NodeId, result: JobResult) {
        self.with_dispatcher(node, |dispatcher, _| dispatcher.on_job_ended(result));
    }

    fn run_queue_job(&mut self, node: NodeId, job: Job) {
        match job {
            Job::Read(job) => {
                let read = match job.kind {
                    ReadKind::SetAside => Self::get_chunk,
                    ReadKind::New | ReadKind::Rescan => Self::read_chunk,
                };
                let source = job.source;
                let offset = job.offset;
                let end = move |world: &mut Self, result| {
                    world.end_queue_job(node, JobResult::Read(job, result));
                };
                read(self, node, source, offset, Continuation::new(end));
            }
            Job::FindStart(job) => self.find_start(node, job),
            Job::WriteDeadLetters(job) => self.write_dead_letters(node, job),
            Job::Propose(command) => self.propose_then(node, *command, move |world, outcome| {
                let Some(Outcome::ItemResults { refused }) = outcome else {
                    return world.end_queue_job(node, JobResult::Proposed(None));
                };
                let is_accepted = refused.is_empty();
                let result = JobResult::Proposed(Some(refused));
                if is_accepted {
                    world.end_queue_job(node, result);
                } else {
                    world.with_fresh_image(node, move |world| world.end_queue_job(node, result));
                }
            }),
            Job::Reserve(_, workers) => self.send_reservations(node, &workers),
        }
    }

    /// Whether a call from one node reaches another now.
    pub(super) fn can_call(&self, from: NodeId, to: NodeId) -> bool {
        self.network
            .can_connect(from, to, Traffic::Control, self.now)
    }

    fn send_reservations(&mut self, node: NodeId, workers: &BTreeSet<MemberId>) {
        let leaders = other_leaders(&self.running_image(node), &queue_id(), node);
        note!(
            self,
            None,
            "node {node} reserves {workers:?} at {leaders:?}"
        );
        let now = self.now;
        for other in self.node_ids() {
            if !leaders.contains(&other) {
                self.queue_run().oracle.locks.on_left_out(node, other, now);
            }
        }
        if leaders.is_empty() {
            let busy = Some(BTreeSet::new());
            return self.end_queue_job(node, JobResult::Reserved(queue_id(), busy));
        }

        let round = Rc::new(RefCell::new(Some(Round {
            awaited: leaders.clone(),
            busy: BTreeSet::new(),
        })));
        for leader in leaders {
            if !self.can_call(node, leader) {
                continue;
            }
            let round = Rc::clone(&round);
            let workers = workers.clone();
            let process_id = self.process_id(node);
            self.soon_on(leader, move |world| {
                let busy = world.with_dispatcher(leader, |dispatcher, _| {
                    dispatcher.on_reservations(&queue_id(), node, workers)
                });
                if world.process_id(node) == process_id {
                    world.soon_on(node, move |world| {
                        world.on_round_response(node, &round, leader, busy)
                    });
                }
            });
        }
        self.after_on(node, ROUND_TIMEOUT, move |world| {
            if round.take().is_some() {
                world.end_queue_job(node, JobResult::Reserved(queue_id(), None));
            }
        });
    }

    fn on_round_response(
        &mut self,
        node: NodeId,
        round: &RefCell<Option<Round>>,
        leader: NodeId,
        busy: BTreeSet<MemberId>,
    ) {
        let Some(mut state) = round.take() else {
            return;
        };
        state.awaited.remove(&leader);
        state.busy.extend(busy);
        if state.awaited.is_empty() {
            self.end_queue_job(node, JobResult::Reserved(queue_id(), Some(state.busy)));
        } else {
            round.replace(Some(state));
        }
    }
}
