//! The tasks of a remote log's leader, modeled on the broker's: the upload and cleanup loops, and requests to delete
//! records.

use std::sync::Arc;
use std::time::Duration;

use quorate_log::LogStart;
use quorate_metadata::{AlterRemoteLog, RemoteChange};
use quorate_replication::{
    Event, ObjectSizes, ProposalResult, RemoteCleaner, RemoteError, RemoteHost, RemoteState,
    SpaceNeed, Uploader, remote_retry_delay,
};
use quorate_types::{LeaderEpoch, Offset};

use crate::environment::clock::{ms, us};
use crate::remote::host::SimHost;
use crate::remote::task::TaskOutput;

/// The shortest time between two steps that a change of the replica causes.
const STEP_INTERVAL: Duration = ms(6);
/// The delays between retries are this many times shorter than in a real cluster.
const RETRY_SPEEDUP: u32 = 100;

/// One of the two loops that a leader runs for its remote log.
pub(crate) struct LeaderLoop {
    pub(crate) host: SimHost,
    pub(crate) epoch: LeaderEpoch,
    /// Distinguishes this loop and its sibling from the replica's earlier and later ones.
    pub(crate) number: u64,
    /// Replaces `store-interval`, whose minimum is as long as a run.
    pub(crate) interval: Duration,
    pub(crate) failures: u32,
}

impl LeaderLoop {
    pub(crate) async fn upload(mut self, sizes: ObjectSizes) -> TaskOutput {
        let mut uploader = Uploader::new(sizes);
        while let Some(state) = self.state().await {
            let result = uploader.step(&self.host, &state).await;
            self.wait(&state, result).await;
        }
        TaskOutput::None
    }

    pub(crate) async fn clean(mut self) -> TaskOutput {
        let mut cleaner = RemoteCleaner::default();
        while let Some(state) = self.state().await {
            let result = cleaner.step(&self.host, &state).await;
            self.wait(&state, result).await;
        }
        TaskOutput::None
    }

    /// The partition's state, once the node is in contact with the controller. `None` if the loop has to end.
    async fn state(&self) -> Option<RemoteState> {
        let partition = self.host.owner.id;
        loop {
            let snapshot = self.host.snapshot().await?;
            if snapshot.leader_tasks != Some(self.number) {
                return None;
            }

            let image = &snapshot.image;
            if snapshot.has_contact
                && let Some(remote) = RemoteState::remote_log_in(image, &partition, self.epoch)
                && let Some(topic) = image.topic(partition.topic_id)
            {
                return Some(RemoteState {
                    partition,
                    leader_epoch: self.epoch,
                    view: snapshot.view,
                    remote: Arc::clone(remote),
                    settings: topic.settings.clone(),
                    interval: self.interval,
                    has_store: image.store().is_shared_with(self.host.owner.node),
                    space_need: SpaceNeed::None,
                    requested_end: Offset::ZERO,
                    holds_deletions: image.holds_deletions(),
                    writers: image.store().ownership.writers.clone(),
                    now: snapshot.now,
                    time: snapshot.cluster_time,
                });
            }
            self.host.sleep(STEP_INTERVAL).await;
        }
    }

    /// Waits until the next step is due. As in the broker, a change of the remote log alone is no reason for a step.
    async fn wait(&mut self, state: &RemoteState, result: Result<Option<Duration>, RemoteError>) {
        let Ok(deadline) = result else {
            self.failures += 1;
            return self
                .host
                .sleep(remote_retry_delay(self.failures) / RETRY_SPEEDUP)
                .await;
        };
        self.failures = 0;

        let deadline = deadline.unwrap_or(Duration::MAX);
        let mut now = state.now;
        loop {
            self.host
                .sleep(deadline.saturating_sub(now).clamp(us(100), STEP_INTERVAL))
                .await;
            let Some(snapshot) = self.host.snapshot().await else {
                return;
            };

            now = snapshot.now;
            let topic = snapshot.image.topic(state.partition.topic_id);
            let has_same_settings = topic.is_some_and(|topic| topic.settings == state.settings);
            if now >= deadline || snapshot.view != state.view || !has_same_settings {
                return;
            }
        }
    }
}

/// Deletes the records below `offset` as the broker does: first in the image, and then locally (TS-22). Returns `None` if
/// the request fails.
pub(crate) async fn delete_records(host: &SimHost, offset: Offset) -> Option<()> {
    let snapshot = host.snapshot().await?;
    let mut view = snapshot.view;
    let (epoch, _) = view.leading?;
    if offset > view.high_watermark {
        return None;
    }

    if view.remote_end.is_some() {
        let partition = host.owner.id;
        let remote = snapshot.image.remote_log(&partition)?;
        let change = AlterRemoteLog {
            partition,
            leader_epoch: epoch,
            run: remote.current_run().id,
            change: RemoteChange::DeleteRecords { start: offset },
        };
        if remote.start < offset && host.propose(change).await != ProposalResult::Applied {
            return None;
        }

        while view.log_start < offset {
            host.sleep(STEP_INTERVAL).await;
            view = host.snapshot().await?.view;
            view.remote_leader_epoch()
                .filter(|current| *current == epoch)?;
        }
    }

    if offset > view.local_start {
        let batch = host.reader.base_of_batch_at(offset).ok()?;
        let start = LogStart { offset, batch };
        host.notify(Event::DeleteBefore { epoch, start }).await;
    }
    Some(())
}
