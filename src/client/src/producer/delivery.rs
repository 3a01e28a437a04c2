//! Reports the outcome of sent records to the application. The sender resolves a whole batch at once, or a part of it if
//! the batch was split, while the application waits for individual records.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quorate_types::PartitionId;
use tokio::sync::Notify;

use crate::error::ClientError;

/// Where a record was appended, and how many replicas had it when it was acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Acked {
    /// The partition.
    pub partition: PartitionId,
    /// Its offset; `None` with [`Acks::None`](crate::Acks::None).
    pub offset: Option<i64>,
    /// The leader epoch at which it was appended.
    pub leader_epoch: i32,
    /// The number of replicas that had it.
    pub replicas: u32,
    /// The number of replicas that had synced it to disk.
    pub fsynced: u32,
}

/// The result of the records whose indexes in the batch are `from..to`.
#[derive(Debug)]
struct Outcome {
    from: i64,
    to: i64,
    result: Result<Acked, ClientError>,
}

/// The outcomes of the records of one accumulated batch: one, or a few if the batch was split.
#[derive(Debug, Default)]
struct DeliveryState {
    outcomes: Mutex<Vec<Outcome>>,
    resolved: Notify,
    /// See [`Delivery::was_sent`].
    was_sent: AtomicBool,
}

/// The sender's side of the deliveries of a range of records. If it is dropped unresolved, they fail with
/// [`ClientError::Closed`].
#[derive(Debug)]
pub(crate) struct DeliveryPromise {
    state: Arc<DeliveryState>,
    /// The index of the first record that this resolves.
    from: i64,
    /// The index after the last record.
    to: i64,
}

impl Default for DeliveryPromise {
    fn default() -> Self {
        Self {
            state: Arc::default(),
            from: 0,
            to: i64::MAX,
        }
    }
}

impl DeliveryPromise {
    /// Resolves all of the records. An acknowledgment carries the offset of the first one.
    pub(crate) fn resolve(mut self, result: Result<Acked, ClientError>) {
        self.resolve_rest(result);
    }

    fn resolve_rest(&mut self, result: Result<Acked, ClientError>) {
        let Self { from, to, .. } = *self;
        if from < to {
            self.from = to;
            let outcome = Outcome { from, to, result };
            self.state.outcomes.lock().push(outcome);
            self.state.resolved.notify_waiters();
        }
    }

    /// Marks the records as sent to a leader.
    pub(crate) fn note_sent(&self) {
        self.state.was_sent.store(true, Ordering::Relaxed);
    }

    /// Describes for an error message what may have happened to the records if no leader has responded.
    pub(crate) fn describe_uncertainty(&self) -> &'static str {
        if self.state.was_sent.load(Ordering::Relaxed) {
            "the record may or may not be in the log"
        } else {
            "the record was not sent"
        }
    }

    /// Splits the first `records` off into a promise of their own, and keeps the rest.
    pub(crate) fn split_off_first(&mut self, records: u32) -> Self {
        let at = self.from.saturating_add(i64::from(records)).min(self.to);
        let first = Self {
            state: Arc::clone(&self.state),
            from: self.from,
            to: at,
        };
        self.from = at;
        first
    }

    /// Returns the application's handle for the record with this index in the batch.
    pub(crate) fn delivery(&self, index: i64) -> Delivery {
        Delivery {
            state: Arc::clone(&self.state),
            index,
        }
    }
}

impl Drop for DeliveryPromise {
    fn drop(&mut self) {
        self.resolve_rest(Err(ClientError::Closed));
    }
}

/// A record on its way to the cluster. It is sent even if this is dropped;
/// [`crate::Producer::flush`] waits for all records.
#[derive(Debug, Clone)]
pub struct Delivery {
    state: Arc<DeliveryState>,
    index: i64,
}

impl Delivery {
    /// Waits until the record is acknowledged or has failed, which takes
    /// [`crate::ProducerOptions::delivery_timeout`] at most.
    ///
    /// # Errors
    /// [`ClientError`]. After [`ClientError::TimedOut`] the record may or may not be in the log.
    pub async fn wait(&self) -> Result<Acked, ClientError> {
        // Fast path: once the application has waited for a batch's first record, the others are usually resolved too.
        if let Some(result) = self.result() {
            return result;
        }

        loop {
            let resolved = self.state.resolved.notified();
            if let Some(result) = self.result() {
                return result;
            }
            resolved.await;
        }
    }

    /// Whether the record was sent to a leader. If it was not, it is certainly not in the log.
    pub fn was_sent(&self) -> bool {
        self.state.was_sent.load(Ordering::Relaxed)
    }

    fn result(&self) -> Option<Result<Acked, ClientError>> {
        let outcomes = self.state.outcomes.lock();
        let has_record = |outcome: &&Outcome| (outcome.from..outcome.to).contains(&self.index);
        let Outcome { from, result, .. } = outcomes.iter().find(has_record)?;
        Some(result.clone().map(|first| Acked {
            offset: first.offset.map(|offset| offset + self.index - from),
            ..first
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acked(offset: i64) -> Acked {
        Acked {
            partition: PartitionId::new(0),
            offset: Some(offset),
            leader_epoch: 1,
            replicas: 3,
            fsynced: 3,
        }
    }

    #[tokio::test]
    async fn each_part_of_a_split_batch_has_its_own_outcome() {
        let mut rest = DeliveryPromise::default();
        let deliveries: Vec<Delivery> = (0..5).map(|index| rest.delivery(index)).collect();
        let first = rest.split_off_first(2);
        let second = rest.split_off_first(2);
        rest.resolve(Ok(acked(90)));
        first.resolve(Ok(acked(10)));
        assert_eq!(deliveries[1].wait().await.unwrap().offset, Some(11));
        assert_eq!(deliveries[4].wait().await.unwrap().offset, Some(90));
        drop(second);
        for lost in &deliveries[2..4] {
            assert!(matches!(lost.wait().await, Err(ClientError::Closed)));
        }
    }
}
