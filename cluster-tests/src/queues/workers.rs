//! Workers that follow a policy, and connect to the next node when their call breaks.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_proto::v1::work_request::{Message as Request, Outcome, Reject, Release};
use quorate_proto::v1::work_response::{Confirmation, Delivery, Message as Response};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use super::call::WorkCall;
use super::history::{Attempt, WorkAction, WorkHistory};
use super::queue::{Queue, number_of};

/// The pause before a worker connects again.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A wait fails if no further record is accepted or rejected for this long.
const MAX_STALL: Duration = Duration::from_secs(60);

/// Maps a record's number and delivery count to the action, and to the time that the worker takes before it.
type WorkPolicy = Arc<dyn Fn(u64, u32) -> (WorkAction, Duration) + Send + Sync>;

/// Running workers. Dropping this value kills them.
pub struct Workers {
    history: Arc<Mutex<WorkHistory>>,
    policy: watch::Sender<WorkPolicy>,
    kill_switches: Vec<Arc<Notify>>,
    tasks: JoinSet<()>,
}

impl Workers {
    /// Starts `count` workers, spread over the nodes, and waits until all have joined. Each may have `max_records` at a
    /// time, and processes them one after another.
    pub async fn start(
        queue: &Queue,
        count: usize,
        max_records: u32,
        policy: impl Fn(u64, u32) -> (WorkAction, Duration) + Send + Sync + 'static,
    ) -> Self {
        let mut workers = Self {
            history: Arc::default(),
            policy: watch::Sender::new(Arc::new(policy)),
            kill_switches: Vec::new(),
            tasks: JoinSet::new(),
        };
        for index in 0..count {
            let kill_switch = Arc::new(Notify::new());
            let worker = Worker {
                index,
                max_records,
                queue: queue.clone(),
                history: Arc::clone(&workers.history),
                policy: workers.policy.subscribe(),
            };
            workers.tasks.spawn(worker.run(Arc::clone(&kill_switch)));
            workers.kill_switches.push(kill_switch);
        }

        let have_joined = |history: &WorkHistory| history.joined_workers.len() == count;
        workers.wait_until("all workers to join", have_joined).await;
        workers
    }

    /// Starts workers that accept every record immediately.
    pub async fn accepting(queue: &Queue, count: usize, max_records: u32) -> Self {
        let accept = |_, _| (WorkAction::Accept, Duration::ZERO);
        Self::start(queue, count, max_records, accept).await
    }

    /// Replaces the policy. The new one also applies to the records that workers have kept.
    pub fn set_policy(
        &self,
        policy: impl Fn(u64, u32) -> (WorkAction, Duration) + Send + Sync + 'static,
    ) {
        self.policy.send_replace(Arc::new(policy));
    }

    /// Makes a worker drop its connection and its records. It then starts over.
    pub fn kill(&self, worker: usize) {
        self.kill_switches[worker].notify_one();
    }

    /// The history so far. The workers are blocked while it is borrowed.
    pub fn history(&self) -> MutexGuard<'_, WorkHistory> {
        self.history.lock()
    }

    /// Waits until the history satisfies `holds`.
    ///
    /// # Panics
    /// If the workers make no progress for a minute, or if one of them has seen a violation of the protocol.
    pub async fn wait_until(&mut self, what: &str, holds: impl Fn(&WorkHistory) -> bool) {
        let mut settled = 0;
        let mut last_progress = Instant::now();
        loop {
            if let Some(result) = self.tasks.try_join_next() {
                panic!("a worker has failed: {result:?}");
            }

            {
                let history = self.history();
                if holds(&history) {
                    return;
                }
                if history.settled() > settled {
                    settled = history.settled();
                    last_progress = Instant::now();
                }
                assert!(
                    last_progress.elapsed() < MAX_STALL,
                    "waited for {what}: {}: {:#?}",
                    history.summary(),
                    history.broken_calls
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the workers have accepted or rejected `count` different records.
    pub async fn settle(&mut self, count: u64) {
        let what = format!("{count} records to be accepted or rejected");
        self.wait_until(&what, |history| history.settled() >= count)
            .await;
    }

    /// Waits until a record has been delivered `count` times, and returns the last of those deliveries.
    pub async fn attempt(&mut self, number: u64, count: usize) -> Attempt {
        let what = format!("delivery {count} of record {number}");
        self.wait_until(&what, |history| history.attempts(number).len() >= count)
            .await;
        self.history().attempts(number)[count - 1].clone()
    }

    /// Kills all workers, and returns their history.
    pub async fn stop(mut self) -> WorkHistory {
        self.tasks.abort_all();
        while let Some(result) = self.tasks.join_next().await {
            let error = result.expect_err("a worker never returns");
            assert!(error.is_cancelled(), "a worker has failed: {error}");
        }
        std::mem::take(&mut self.history())
    }
}

struct Worker {
    index: usize,
    max_records: u32,
    queue: Queue,
    history: Arc<Mutex<WorkHistory>>,
    policy: watch::Receiver<WorkPolicy>,
}

/// A delivery that a worker has received.
#[derive(Clone, Copy)]
struct Job {
    id: u64,
    number: u64,
    count: u32,
    /// The index in the record's history.
    attempt: usize,
}

/// The deliveries of one call, by their state.
#[derive(Default)]
struct Jobs {
    /// For each further record that the worker may get, the time at which it made room for it.
    free_slots: VecDeque<Instant>,
    /// Ordered by the time at which the worker is done with them.
    scheduled: VecDeque<(Instant, WorkAction, Job)>,
    kept: Vec<Job>,
    unanswered: HashMap<u64, Job>,
}

impl Worker {
    async fn run(mut self, kill_switch: Arc<Notify>) {
        let nodes = self.queue.nodes.clone();
        for node in nodes.iter().cycle().skip(self.index) {
            let started = Instant::now();
            let join = self.queue.join(self.max_records);
            let status = match WorkCall::open(&self.queue.client, node, join).await {
                Ok(call) => tokio::select! {
                    status = self.work(call, started) => status,
                    () = kill_switch.notified() => Status::cancelled("the worker was killed"),
                },
                Err(status) => status,
            };

            let reason = format!("{:?}: {}", status.code(), status.message());
            *self.history.lock().broken_calls.entry(reason).or_default() += 1;
            sleep(RECONNECT_DELAY).await;
        }
    }

    /// Returns the reason why the call has ended.
    async fn work(&mut self, mut call: WorkCall, started: Instant) -> Status {
        self.history.lock().joined_workers.insert(self.index);
        let mut jobs = Jobs {
            free_slots: vec![started; self.max_records as usize].into(),
            ..Jobs::default()
        };

        loop {
            let next_due = jobs.scheduled.front().map(|(due, ..)| *due);
            let mut undecided = Vec::new();
            tokio::select! {
                response = call.next() => match response {
                    Ok(Response::Deliveries(response)) => undecided = self.receive(&mut jobs, response.deliveries),
                    Ok(Response::Confirmation(answer)) => self.note_answer(&mut jobs, answer),
                    Ok(response) => panic!("{response:?} is unexpected"),
                    Err(status) => return status,
                },
                Ok(()) = self.policy.changed() => undecided = std::mem::take(&mut jobs.kept),
                () = sleep_until(next_due.unwrap_or(started)), if next_due.is_some() => {}
            }

            let policy = Arc::clone(&self.policy.borrow());
            for job in undecided {
                match policy(job.number, job.count) {
                    (WorkAction::Crash, _) => return Status::cancelled("the worker has crashed"),
                    (WorkAction::Keep, _) => jobs.kept.push(job),
                    (action, duration) => {
                        let last = jobs.scheduled.back();
                        let start = last.map_or_else(Instant::now, |(due, ..)| *due);
                        jobs.scheduled.push_back((start + duration, action, job));
                    }
                }
            }
            self.send_due_outcomes(&mut jobs, &call);
        }
    }

    fn receive(&self, jobs: &mut Jobs, deliveries: Vec<Delivery>) -> Vec<Job> {
        let mut history = self.history.lock();
        let new_jobs = deliveries.into_iter().map(|delivery| {
            let record = delivery.record.expect("a delivery has a record");
            let number = number_of(&record);
            let requested = jobs.free_slots.pop_front();
            let attempt = Attempt {
                worker: self.index,
                count: delivery.delivery_count,
                requested: requested.expect("a worker gets at most `max_records` at a time"),
                received: Instant::now(),
                outcome: None,
            };
            Job {
                id: delivery.id,
                number,
                count: delivery.delivery_count,
                attempt: history.add_attempt(number, record.key.as_deref(), attempt),
            }
        });
        new_jobs.collect()
    }

    fn note_answer(&self, jobs: &mut Jobs, answer: Confirmation) {
        if let Some(error) = &answer.error {
            let reasons = ["INVALID_RECORD_STATE", "NOT_LEADER_OR_FOLLOWER"];
            assert!(reasons.contains(&error.reason.as_str()), "{error:?}");
        }

        let mut history = self.history.lock();
        for id in answer.ids {
            let job = jobs.unanswered.remove(&id);
            let job = job.expect("each outcome is answered once");
            if answer.error.is_none() {
                history.confirm(job.number, job.attempt);
            }
        }
    }

    fn send_due_outcomes(&self, jobs: &mut Jobs, call: &WorkCall) {
        let now = Instant::now();
        let count = jobs.scheduled.partition_point(|(due, ..)| *due <= now);
        let due: Vec<_> = jobs.scheduled.drain(..count).collect();

        let mut history = self.history.lock();
        for run in due.chunk_by(|left, right| left.1 == right.1) {
            let action = run[0].1;
            let mut ids = Vec::new();
            for (_, _, job) in run {
                history.add_outcome(job.number, job.attempt, action);
                jobs.unanswered.insert(job.id, *job);
                jobs.free_slots.push_back(now);
                ids.push(job.id);
            }
            call.send(outcome(action, ids));
        }
    }
}

fn outcome(action: WorkAction, ids: Vec<u64>) -> Request {
    match action {
        WorkAction::Accept => Request::Accept(Outcome { ids }),
        WorkAction::Reject => Request::Reject(Reject {
            ids,
            reason: String::new(),
        }),
        WorkAction::Release => Request::Release(Release {
            ids,
            ..Release::default()
        }),
        WorkAction::ReleaseFor(delay) => {
            let delay_ms = Some(delay.as_millis() as u32);
            Request::Release(Release {
                ids,
                delay_ms,
                reason: String::new(),
            })
        }
        WorkAction::Keep | WorkAction::Crash => unreachable!("{action:?} has no outcome"),
    }
}
