//! The coordinator of a link, which copies everything but records (LK-11), and decides on planned promotions (LK-15).

mod context;
mod offsets;
pub(crate) mod requests;
mod round;
pub(crate) mod topics;

use std::sync::Arc;
use std::time::Duration;

use quorate_macros::boxed;
use quorate_metadata::{Link, RoundId};
use quorate_types::CoordinatorEpoch;
use tracing::{info, warn};

use crate::client::SourceClient;
use crate::coordinator::context::Context;
use crate::coordinator::offsets::OffsetCopier;
use crate::coordinator::requests::{Requests, SyncError, SyncReport, SyncRequest};
use crate::coordinator::round::{Lagging, Progress, Round};
use crate::coordinator::topics::{Scope, TopicUpdater};
use crate::host::LinkHost;
use crate::retry::Retry;
use crate::source::SourceResult;
use crate::status::RoundStatus;

/// The time between two updates of the topics, and between the starts of two rounds.
const INTERVAL: Duration = Duration::from_secs(5);
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// The longest time between two looks at the mirrors for which a round waits.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The coordinator of one link in one coordinator epoch.
///
/// The caller calls [`Self::step`] in a loop, and drops the coordinator once the image shows another epoch or no such link.
pub struct Coordinator {
    context: Context,
    topics: TopicUpdater,
    offsets: OffsetCopier,
    lagging: Lagging,
    requests: Requests,
    round: Option<Round>,
    next_update_at: Duration,
    next_round_at: Duration,
    retry: Retry,
    /// The results of the last completed round.
    status: RoundStatus,
}

impl Coordinator {
    /// Creates the coordinator. A process must do so at most once for each link and epoch.
    pub fn new(host: Arc<dyn LinkHost>, link: &Link, coordinator_epoch: CoordinatorEpoch) -> Self {
        let context = Context {
            client: SourceClient::for_link(host.connector(), link),
            host,
            link: link.clone(),
            round_id: RoundId {
                coordinator_epoch,
                step: 0,
            },
        };
        Self {
            context,
            topics: TopicUpdater::default(),
            offsets: OffsetCopier::default(),
            lagging: Lagging::default(),
            requests: Requests::default(),
            round: None,
            next_update_at: Duration::ZERO,
            next_round_at: Duration::ZERO,
            retry: Retry::default(),
            status: RoundStatus::default(),
        }
    }

    /// Adds a request, which is answered by rounds that begin later. Call [`Self::step`] next.
    pub fn submit(&mut self, request: SyncRequest) {
        self.retry.reset_delay();
        self.requests.add(request);
    }

    /// Withdraws a request, which then gets no response and causes no promotion.
    pub fn cancel(&mut self, id: u64) {
        self.requests.cancel(id);
    }

    /// Returns the responses that are ready, each with its [`SyncRequest::id`].
    pub fn take_responses(&mut self) -> Vec<(u64, Result<SyncReport, SyncError>)> {
        self.requests.take_responses()
    }

    /// The current state.
    pub fn status(&self) -> RoundStatus {
        let now = self.context.host.now();
        RoundStatus {
            features: self.context.client.features(),
            problem: self
                .retry
                .problem(now)
                .or_else(|| self.round.as_ref()?.problem(now)),
            wait: self.round.as_ref().and_then(|round| round.wait(now)),
            skipped_topics: self.topics.skipped(),
            ..self.status.clone()
        }
    }

    /// Does the work that is due, and returns the time until the next step. While the source is unreachable, a step takes as
    /// long as its requests do.
    #[boxed]
    pub async fn step(&mut self) -> Duration {
        let host = Arc::clone(&self.context.host);
        if self.context.begin_step() {
            self.retry.reset_delay();
            self.round = None;
        }

        if host.now() >= self.retry.next_at() {
            let result = self.work().await;
            let now = host.now();
            match result {
                Ok(()) if self.retry.problem(now).is_some() => {
                    info!("rounds run again");
                    self.retry.succeed();
                }
                Ok(()) => {}
                Err(error) => {
                    // A retry repeats the whole step, so that only a complete success ends the problem.
                    self.next_update_at = Duration::ZERO;
                    self.next_round_at = Duration::ZERO;
                    // The cause may be a broker with stale metadata.
                    self.context.client.change_broker();
                    if self.retry.fail(error.clone(), now) {
                        warn!(%error, "cannot copy topics and offsets");
                    }
                }
            }
        }

        let now = host.now();
        if self.requests.next_deadline().is_some_and(|at| at <= now) {
            let status = self.status();
            self.requests.expire(&host.image(), &status, now);
        }

        let next_work_at = match &self.round {
            Some(round) => now + (round.age(now) / 4).min(MAX_POLL_INTERVAL),
            None => self.round_due_at().min(self.next_update_at),
        };
        let next_at = next_work_at.max(self.retry.next_at());
        let next_at = self
            .requests
            .next_deadline()
            .map_or(next_at, |at| at.min(next_at));
        next_at.saturating_sub(now).max(MIN_PAUSE)
    }

    fn round_due_at(&self) -> Duration {
        let requested_at = self.requests.next_round_at();
        requested_at.map_or(self.next_round_at, |at| at.min(self.next_round_at))
    }

    async fn work(&mut self) -> SourceResult<()> {
        let context = &mut self.context;
        let now = context.host.now();
        let is_round_due = self.round.is_none()
            && (now >= self.next_round_at
                || self.requests.next_round_at().is_some_and(|at| at <= now));

        if is_round_due || now >= self.next_update_at {
            self.next_update_at = now + INTERVAL;
            let metadata = self.topics.update(context, Scope::Settings).await?;

            if is_round_due {
                self.next_round_at = now + INTERVAL;
                let require_stable = self.requests.join_round(now);
                let round =
                    Round::begin(context, &mut self.topics, metadata, require_stable).await?;
                self.round = Some(round);
            }
        }

        let Some(round) = &mut self.round else {
            return Ok(());
        };
        match round.advance(context, &self.lagging).await? {
            Progress::Waiting => {}
            Progress::Obsolete => self.round = None,
            Progress::Done => {
                if let Some(round) = self.round.take() {
                    self.complete(round).await?;
                }
            }
        }
        Ok(())
    }

    /// Commits the offsets of a round whose records have arrived, and only then raises the log starts.
    async fn complete(&mut self, round: Round) -> SourceResult<()> {
        let context = &mut self.context;
        let image = context.host.image();
        let coverage = round.coverage(&image, &context.link.name);
        self.lagging = round.lagging(&coverage, &self.lagging);
        // A failed partition was not left out for being slow, so the first round after a retry waits for it.
        self.lagging.retain(|id, _| {
            let partition = image.links().partition(id);
            partition.is_some_and(|partition| partition.failure.is_none())
        });

        self.status.groups = self
            .offsets
            .copy(context, &round.groups, &coverage, &self.topics)
            .await?;
        self.status.late_records = round.late_records(&image);
        round.finish(context, &coverage).await?;

        let report = SyncReport {
            recovery_point: round.started_at,
            groups: self.status.groups.clone(),
            left_out: coverage.left_out.iter().copied().collect(),
            skipped_topics: self.topics.skipped(),
        };
        self.requests
            .on_round(context, &coverage, round.ends_read_at, report)
            .await;
        Ok(())
    }
}
