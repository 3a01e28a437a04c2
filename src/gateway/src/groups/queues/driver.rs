//! The task that performs the dispatcher's reads, proposals and transactions, and wakes it for new images, new records and
//! timers. It runs only while a queue has state on this node.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_broker::{FetchError, OffsetPosition};
use quorate_metadata::{Command, Outcome, QueueUpdate, QueueUpdateId};
use quorate_net::SharedLimit;
use quorate_types::{ErrorCode, Offset};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::gateway::Gateway;
use crate::groups::queues::dead_letters::DeadLetterWriter;
use crate::groups::queues::dispatcher::{Dispatcher, DriverState};
use crate::groups::queues::jobs::{Job, JobResult, LoadId, ReadKind, StartJob};
use crate::groups::queues::rounds::run_round;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a proposal whose outcome is unknown.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The maximum number of concurrent reads, and separately of dead-letter transactions. Each partition has at most one job
/// of each kind, which bounds the jobs that wait.
const MAX_RUNNING_JOBS: usize = 16;

/// An update that has not been applied by its latest proposal, with the quorum's reason unless the outcome is unknown.
type FailedUpdate = (LoadId, QueueUpdateId, Option<ErrorCode>);

/// Runs a few jobs at a time. No tenant may take all turns, because a job can wait for its tenant's memory (SEC-31).
struct JobPool {
    turns: SharedLimit,
    /// The turns of the jobs that may wait for the object store, which must not hold up the others.
    remote_turns: SharedLimit,
    running: JoinSet<JobResult>,
}

impl JobPool {
    fn new() -> Self {
        Self {
            turns: SharedLimit::new(MAX_RUNNING_JOBS),
            remote_turns: SharedLimit::new(MAX_RUNNING_JOBS),
            running: JoinSet::new(),
        }
    }

    fn spawn(&mut self, driver: &QueueDriver, job: Job) {
        let turns = if driver.needs_store(&job) {
            self.remote_turns.clone()
        } else {
            self.turns.clone()
        };
        let driver = driver.clone();
        self.running.spawn(async move {
            let _turn = turns.acquire(job.tenant(), 1).await;
            Box::pin(driver.run_job(job)).await
        });
    }

    async fn next_result(&mut self) -> JobResult {
        match self.running.join_next().await {
            Some(Ok(result)) => result,
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // There is no job, or the runtime is shutting down.
            _ => pending().await,
        }
    }
}

enum DriverEvent {
    Woken,
    JobEnded(JobResult),
    ProposalEnded(Vec<FailedUpdate>),
}

impl Dispatcher {
    fn on_event(&mut self, event: DriverEvent) {
        match event {
            DriverEvent::Woken => {}
            DriverEvent::JobEnded(result) => self.on_job_ended(result),
            DriverEvent::ProposalEnded(failures) => {
                for (load, id, refusal) in failures {
                    self.with_partition(&load, |partition, shared, _| {
                        if refusal == Some(ErrorCode::GroupMaxSizeReached) {
                            shared.warn(&load.group, load.partition, || {
                                "the queue's progress cannot be stored, because its user's groups fill their \
                                 share of the cluster's metadata; delete groups that are no longer needed"
                                    .to_owned()
                            });
                        }
                        partition.on_update_failed(shared.now, &load, id, refusal.is_some());
                    });
                }
            }
        }
        self.refresh_partitions(self.shared.log_changes.take());
        self.run_timers();
    }
}

#[derive(Clone)]
pub(super) struct QueueDriver {
    gateway: Gateway,
}

impl QueueDriver {
    /// Starts the driver unless it is running.
    pub(super) fn start(gateway: &Gateway, dispatcher: &mut Dispatcher) {
        if dispatcher.driver.is_none() {
            dispatcher.driver = Some(DriverState::default());
            let driver = Self {
                gateway: gateway.clone(),
            };
            tokio::spawn(async move {
                tokio::select! {
                    () = driver.run() => {}
                    () = driver.gateway.broker().stopped() => {}
                }
            });
        }
    }

    async fn run(&self) {
        let queues = self.gateway.queues();
        let mut images = self.gateway.quorum().images();
        let log_changes = queues.with(|dispatcher| dispatcher.shared.log_changes.clone());
        let mut reads = JobPool::new();
        let mut transactions = JobPool::new();
        // One proposal at a time, so that under load proposals grow in size rather than in number (Q2).
        let mut proposal: Option<BoxFuture<'_, Vec<FailedUpdate>>> = None;
        let mut event = DriverEvent::Woken;

        loop {
            images.mark_unchanged();
            let step = queues.with(|dispatcher| {
                dispatcher.on_event(event);
                if dispatcher.queues.is_empty() {
                    dispatcher.driver = None;
                    dispatcher.shared.jobs.clear();
                    dispatcher.shared.updates.clear();
                    return None;
                }

                if proposal.is_none() {
                    let updates = dispatcher.take_updates();
                    if !updates.is_empty() {
                        proposal = Some(Box::pin(self.propose_updates(updates)));
                    }
                }
                for (group, workers) in dispatcher.shared.reservation_rounds.drain(..) {
                    tokio::spawn(run_round(self.gateway.clone(), group, workers));
                }
                let wakes_at = dispatcher.next_deadline();
                let is_proposing = proposal.is_some();
                dispatcher.driver = Some(DriverState {
                    wakes_at,
                    is_proposing,
                });
                Some((std::mem::take(&mut dispatcher.shared.jobs), wakes_at))
            });
            let Some((jobs, wakes_at)) = step else {
                // A transaction that is dropped would block readers until it times out.
                transactions.running.detach_all();
                return queues.chunks.clear_cache();
            };

            for job in jobs {
                match job {
                    Job::WriteDeadLetters(_) => transactions.spawn(self, job),
                    Job::Read(_) | Job::FindStart(_) => reads.spawn(self, job),
                }
            }

            let proposal_end = async {
                match &mut proposal {
                    Some(proposal) => proposal.await,
                    None => pending().await,
                }
            };
            let timer = sleep_until(queues.started + wakes_at.unwrap_or_default());
            event = tokio::select! {
                biased;
                failures = proposal_end => DriverEvent::ProposalEnded(failures),
                result = transactions.next_result() => DriverEvent::JobEnded(result),
                result = reads.next_result() => DriverEvent::JobEnded(result),
                Ok(()) = images.changed() => DriverEvent::Woken,
                () = queues.wake_driver.notified() => DriverEvent::Woken,
                () = log_changes.wait() => DriverEvent::Woken,
                () = timer, if wakes_at.is_some() => DriverEvent::Woken,
            };
            if matches!(event, DriverEvent::ProposalEnded(_)) {
                proposal = None;
            }
        }
    }

    async fn propose_updates(&self, updates: Vec<(LoadId, QueueUpdate)>) -> Vec<FailedUpdate> {
        let ids: Vec<_> = updates
            .iter()
            .map(|(load, update)| (load.clone(), update.id))
            .collect();
        let updates = updates.into_iter().map(|(_, update)| update).collect();
        let result = self
            .gateway
            .propose(vec![Command::UpdateQueues { updates }], PROPOSAL_TIMEOUT)
            .await;

        let Ok(Outcome::ItemResults { refused }) = result else {
            sleep(PROPOSAL_RETRY_DELAY).await;
            return ids.into_iter().map(|(load, id)| (load, id, None)).collect();
        };
        // An update is also refused if an earlier attempt has been applied, which only a current image shows.
        let is_image_current = refused.is_empty() || self.gateway.fresh_image().await.is_some();
        let codes: BTreeMap<_, _> = refused.iter().map(|item| (item.group, item.code)).collect();
        let failures = (0..).zip(ids).filter_map(|(index, (load, id))| {
            let code = codes.get(&index)?;
            Some((load, id, is_image_current.then_some(*code)))
        });
        failures.collect()
    }

    async fn run_job(self, job: Job) -> JobResult {
        match job {
            Job::Read(job) => {
                let chunks = &self.gateway.queues().chunks;
                let tenant = job.tenant.clone();
                let result = match job.kind {
                    ReadKind::SetAside => chunks.get(job.source, job.offset, tenant, None).await,
                    _ => {
                        chunks
                            .read(job.source, job.offset, job.max_bytes, tenant, None)
                            .await
                    }
                };
                JobResult::Read(job, result)
            }
            Job::FindStart(job) => {
                let result = self.find_start(&job).await;
                JobResult::Start(job, result)
            }
            Job::WriteDeadLetters(job) => {
                let writer = DeadLetterWriter {
                    gateway: &self.gateway,
                };
                let result = Box::pin(writer.write(&job)).await;
                JobResult::DeadLetters(job.load, result)
            }
        }
    }

    fn needs_store(&self, job: &Job) -> bool {
        match job {
            Job::Read(job) => self
                .gateway
                .broker()
                .is_remote(&job.source.partition, job.offset),
            Job::FindStart(job) => self
                .gateway
                .image()
                .remote_log(&job.source.partition)
                .is_some(),
            Job::WriteDeadLetters(_) => false,
        }
    }

    async fn find_start(&self, job: &StartJob) -> Result<Offset, FetchError> {
        let source = job.source;
        let look_up = async |position| {
            let epoch = Some(source.leader_epoch);
            let lookup = self.gateway.broker().list_offset(
                source.partition,
                position,
                source.isolation(),
                epoch,
            );
            lookup.await.map(|listed| listed.offset)
        };
        // The end is read first, so that no record can arrive between the two lookups and be skipped.
        let end = look_up(OffsetPosition::Latest).await?;
        let first_recent = look_up(OffsetPosition::Timestamp(job.time)).await?;
        first_recent.or(end).ok_or(FetchError::OffsetNotAvailable)
    }
}
