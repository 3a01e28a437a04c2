//! A worker of a queue, which runs on the `Groups.Work` call.
//!
//! - [`state`] is what the application and the worker's task share: the current call, the records that wait to be polled,
//!   and the outcomes that wait for an answer.
//! - [`task`] reads the call's responses, and joins again through another node when the call breaks.
//! - [`outcome`] reports the answers to the application.

mod admin;
pub(crate) mod outcome;
mod state;
mod task;
pub(crate) mod types;

use std::sync::Arc;
use std::time::Duration;

use quorate_macros::boxed;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::client::Client;
use crate::error::ClientError;
use crate::worker::outcome::{OutcomeKind, PendingOutcome};
use crate::worker::state::{SharedWorkerState, WorkerState};
use crate::worker::types::{DeliveryId, QueueRecord, WorkerOptions};

/// A worker of a queue (a share group, KIP-932). Each record of the queue's topics goes to one worker, and is delivered
/// again until a worker accepts it or it is given up.
///
/// Every record from [`Self::poll`] needs one outcome: [`Self::accept`], [`Self::release`] or [`Self::reject`]. These
/// methods do not wait. Await the [`PendingOutcome`] that they return to learn whether the outcome was stored.
///
/// If the worker's node fails, the worker joins again through another one. That ends its locks: the outcomes of earlier
/// deliveries fail, and their records are delivered again.
///
/// To stop without leaving records unfinished, call [`Self::drain`], process records until [`Self::poll`] returns `None`,
/// and call [`Self::close`]. A record that has no outcome when the worker is closed is delivered again. If the worker is
/// dropped, that also counts as a failed delivery.
///
/// ```no_run
/// # use quorate_client::{Client, WorkerOptions};
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut worker = client.worker(WorkerOptions::new("mailers", ["emails"]))?;
/// while let Some(records) = worker.poll().await? {
///     for email in records {
///         println!("{:?}", email.record.value);
///         if let Err(error) = worker.accept([email.id]).await {
///             eprintln!("the record may be delivered again: {error}");
///         }
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct Worker {
    shared: Arc<SharedWorkerState>,
    task: AbortOnDropHandle<Result<(), ClientError>>,
    close_timeout: Duration,
}

impl Client {
    /// Creates a worker, which joins its queue in the background. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if an option is invalid.
    pub fn worker(&self, options: WorkerOptions) -> Result<Worker, ClientError> {
        options.check()?;

        let shared = Arc::<SharedWorkerState>::default();
        let task = task::run(self.clone(), options, Arc::clone(&shared));
        Ok(Worker {
            shared,
            task: AbortOnDropHandle::new(tokio::spawn(task)),
            close_timeout: self.options().call_timeout,
        })
    }
}

impl Worker {
    /// Waits until the worker is in its queue, and returns its member ID, which changes whenever it joins again. Records
    /// that are written from then on are delivered, even if the queue starts at the end of the log.
    ///
    /// # Errors
    /// Those of [`Self::poll`], and [`ClientError::Closed`] if the worker stopped after [`Self::drain`].
    #[boxed]
    pub async fn joined(&mut self) -> Result<String, ClientError> {
        self.shared.wait_for(WorkerState::member_id).await
    }

    /// The worker's topics that did not exist when it last joined its queue; call [`Self::joined`] first. Such a topic is not
    /// an error: its records are delivered once it is created.
    pub fn missing_topics(&self) -> Vec<String> {
        self.shared.lock().missing_topics.clone()
    }

    /// Waits for records, and returns all that have arrived, at least one. Returns `None` after [`Self::drain`], once no
    /// further record can arrive. Canceling the future loses no record.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the cluster refuses the worker, for example because the group has consumers. If the
    /// worker could not join at all within [`call_timeout`](crate::ClientOptions::call_timeout), the last error. Once it
    /// has joined, it waits for the end of any outage. After an error, the worker has stopped.
    pub async fn poll(&mut self) -> Result<Option<Vec<QueueRecord>>, ClientError> {
        self.shared.wait_for(WorkerState::take_records).await
    }

    /// Reports that records have been processed. Once this outcome is stored, they are never delivered again.
    pub fn accept(&self, ids: impl IntoIterator<Item = DeliveryId>) -> PendingOutcome {
        self.send(OutcomeKind::Accept, ids, "")
    }

    /// Returns records to the queue, which counts as a failed delivery. They are delivered again after `delay` (at most
    /// 49 days), or after the queue's backoff if it is `None`.
    pub fn release(
        &self,
        ids: impl IntoIterator<Item = DeliveryId>,
        delay: Option<Duration>,
    ) -> PendingOutcome {
        self.release_with_reason(ids, delay, "")
    }

    /// Like [`Self::release`]. If this was a record's last attempt, its dead letter carries the first 1,024 bytes of `reason`.
    pub fn release_with_reason(
        &self,
        ids: impl IntoIterator<Item = DeliveryId>,
        delay: Option<Duration>,
        reason: &str,
    ) -> PendingOutcome {
        self.send(OutcomeKind::Release(delay), ids, reason)
    }

    /// Gives up records that cannot be processed. They go to the queue's dead-letter topic, if it has one.
    pub fn reject(&self, ids: impl IntoIterator<Item = DeliveryId>) -> PendingOutcome {
        self.reject_with_reason(ids, "")
    }

    /// Like [`Self::reject`]. The dead letters carry the first 1,024 bytes of `reason`.
    pub fn reject_with_reason(
        &self,
        ids: impl IntoIterator<Item = DeliveryId>,
        reason: &str,
    ) -> PendingOutcome {
        self.send(OutcomeKind::Reject, ids, reason)
    }

    /// Restarts the [`QueueRecord::lock_duration`] of records. They still need an outcome, even if the renewal fails.
    pub fn renew(&self, ids: impl IntoIterator<Item = DeliveryId>) -> PendingOutcome {
        self.send(OutcomeKind::Renew, ids, "")
    }

    fn send(
        &self,
        kind: OutcomeKind,
        ids: impl IntoIterator<Item = DeliveryId>,
        reason: &str,
    ) -> PendingOutcome {
        let ids: Vec<DeliveryId> = ids.into_iter().collect();
        self.shared.lock().send_outcome(kind, &ids, reason)
    }

    /// Asks for no further records. Call it before the last outcomes, because each outcome makes room for another record.
    /// [`Self::poll`] still returns the records that are already on their way.
    pub fn drain(&self) {
        self.shared.lock().drain();
    }

    /// Waits for the answers to all outcomes, and leaves the queue.
    ///
    /// # Errors
    /// [`ClientError`] if the worker had stopped with an error, or if its node failed or did not answer all outcomes within
    /// [`call_timeout`](crate::ClientOptions::call_timeout).
    #[boxed]
    pub async fn close(mut self) -> Result<(), ClientError> {
        self.shared.lock().close();

        match timeout(self.close_timeout, &mut self.task).await {
            Ok(result) => result.unwrap_or(Err(ClientError::Closed)),
            Err(_) => Err(ClientError::TimedOut(
                "the node did not answer the worker's last outcomes".to_owned(),
            )),
        }
    }
}
