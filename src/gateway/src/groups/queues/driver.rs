//! The task that runs the dispatcher's jobs, and wakes it for new images, new records and timers. It runs only while a queue
//! has state on this node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_broker::{FetchError, OffsetPosition};
use quorate_metadata::{Command, Outcome, RefusedItem};
use quorate_net::SharedLimit;
use quorate_queue::{ChunkCache, Job, JobResult, ReadKind, StartJob, other_leaders};
use quorate_types::{GroupId, MemberId, Offset};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};
use tracing::{Instrument, info_span};

use crate::gateway::Gateway;
use crate::groups::queues::dead_letters::DeadLetterWriter;
use crate::groups::queues::state::QueueState;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a proposal whose outcome is unknown.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Short enough for the next round to renew the reservations before their lease ends (Q14).
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of concurrent jobs that share a limit. No tenant may take all turns, because a job can wait for its
/// tenant's memory (SEC-31).
const MAX_RUNNING_JOBS: usize = 16;

#[derive(Clone)]
pub(super) struct QueueDriver {
    gateway: Gateway,
    local_reads: SharedLimit,
    /// The reads that may wait for the object store, which must not hold up the others.
    remote_reads: SharedLimit,
    transactions: SharedLimit,
}

impl QueueDriver {
    /// Starts the driver unless it is running.
    pub(super) fn start(gateway: &Gateway, state: &mut QueueState) {
        if std::mem::replace(&mut state.has_driver, true) {
            return;
        }

        let driver = Self {
            gateway: gateway.clone(),
            local_reads: SharedLimit::new(MAX_RUNNING_JOBS),
            remote_reads: SharedLimit::new(MAX_RUNNING_JOBS),
            transactions: SharedLimit::new(MAX_RUNNING_JOBS),
        };
        tokio::spawn(async move {
            tokio::select! {
                () = driver.run() => {}
                () = driver.gateway.broker().stopped() => {}
            }
        });
    }

    async fn run(&self) {
        let queues = self.gateway.queues();
        let mut images = self.gateway.quorum().images();
        let mut running = JoinSet::new();
        let mut transactions = JoinSet::new();
        let mut result = None;

        loop {
            images.mark_unchanged();
            let step = queues.with(|state| {
                let dispatcher = &mut state.dispatcher;
                if let Some(result) = result.take() {
                    dispatcher.on_job_ended(result);
                }
                dispatcher.on_logs_changed(queues.log_changes.take());
                dispatcher.run_timers();

                let jobs = dispatcher.take_jobs();
                state.driver_wakes_at = dispatcher.next_deadline();
                state.has_driver = !dispatcher.is_idle();
                state.has_driver.then_some((jobs, state.driver_wakes_at))
            });
            let Some((jobs, wakes_at)) = step else {
                // A transaction that is dropped would block readers until it times out.
                transactions.detach_all();
                *queues.chunks.cache.lock() = ChunkCache::default();
                return;
            };

            for job in jobs {
                let tasks = match job {
                    Job::WriteDeadLetters(_) => &mut transactions,
                    _ => &mut running,
                };
                tasks.spawn(Box::pin(self.clone().run_job(job)));
            }

            let timer = sleep_until(queues.started + wakes_at.unwrap_or_default());
            let ended = tokio::select! {
                biased;
                Some(ended) = transactions.join_next() => ended,
                Some(ended) = running.join_next() => ended,
                Ok(()) = images.changed() => continue,
                () = queues.wake_driver.notified() => continue,
                () = queues.log_changes.wait() => continue,
                () = timer, if wakes_at.is_some() => continue,
            };
            match ended {
                Ok(ended) => result = Some(ended),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Err(_) => return,
            }
        }
    }

    async fn run_job(self, job: Job) -> JobResult {
        let gateway = &self.gateway;
        let reads = |is_remote| {
            if is_remote {
                &self.remote_reads
            } else {
                &self.local_reads
            }
        };
        match job {
            Job::Read(job) => {
                let is_remote = gateway
                    .broker()
                    .is_remote(&job.source.partition, job.offset);
                let _turn = reads(is_remote).acquire(&job.tenant, 1).await;
                let chunks = &gateway.queues().chunks;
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
                let is_remote = gateway.image().remote_log(&job.source.partition).is_some();
                let _turn = reads(is_remote).acquire(&job.tenant, 1).await;
                let result = self.find_start(&job).await;
                JobResult::Start(job, result)
            }
            Job::WriteDeadLetters(job) => {
                let _turn = self.transactions.acquire(&job.tenant, 1).await;
                let load = &job.load;
                let span =
                    info_span!("dead_letters", group = %load.group, partition = %load.partition);
                let writer = DeadLetterWriter { gateway };
                let result = Box::pin(writer.write(&job).instrument(span)).await;
                JobResult::DeadLetters(job.load, result)
            }
            Job::Propose(command) => JobResult::Proposed(self.propose(*command).await),
            Job::Reserve(group, workers) => {
                let busy = self.reserve(&group, &workers).await;
                JobResult::Reserved(group, busy)
            }
        }
    }

    async fn propose(&self, command: Command) -> Option<Vec<RefusedItem>> {
        let result = self.gateway.propose(vec![command], PROPOSAL_TIMEOUT).await;
        let Ok(Outcome::ItemResults { refused }) = result else {
            sleep(PROPOSAL_RETRY_DELAY).await;
            return None;
        };

        if !refused.is_empty() {
            self.gateway.fresh_image().await?;
        }
        Some(refused)
    }

    async fn reserve(
        &self,
        group: &GroupId,
        workers: &BTreeSet<MemberId>,
    ) -> Option<BTreeSet<MemberId>> {
        let image = self.gateway.image();
        let me = self.gateway.me();
        let requests = other_leaders(&image, group, me).into_iter().map(|node| {
            let image = &image;
            async move {
                let address = &image.broker(node)?.internal;
                let request = self
                    .gateway
                    .forward()
                    .reserve_workers(address, group, me, workers);
                timeout(ROUND_TIMEOUT, request).await.ok()?.ok()
            }
        });

        let responses: Option<Vec<_>> = join_all(requests).await.into_iter().collect();
        Some(responses?.into_iter().flatten().collect())
    }

    async fn find_start(&self, job: &StartJob) -> Result<Offset, FetchError> {
        let source = job.source;
        let look_up = async |position| {
            let epoch = Some(source.leader_epoch);
            let lookup = self.gateway.broker().list_offset(
                source.partition,
                position,
                source.isolation,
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
