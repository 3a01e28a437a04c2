//! The interface for workers that have no lasting connection, such as those of the HTTP API (Q18). They receive records with
//! one request, and report outcomes with others, through any node. `rpc` implements it with the workers of `Groups.Work`.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use quorate_config::QueueStart;
use quorate_queue::AcknowledgeType;
use quorate_record::Record;
use quorate_types::{GroupId, NodeId};
use quorate_wire::ErrorInfo;
use uuid::Uuid;

use crate::caller::Caller;

/// Names one delivery of a record. It is no secret, because only the principal that has received it can use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    /// The node that runs the worker.
    pub node: NodeId,
    /// The worker.
    pub worker: Uuid,
    /// The worker's ID for the delivery.
    pub delivery: u64,
}

impl Receipt {
    /// Parses the text that [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        let (node, rest) = text.split_once('-')?;
        let (worker, delivery) = rest.split_once('-')?;
        Some(Self {
            node: NodeId::new(node.parse().ok()?),
            worker: worker.parse().ok()?,
            delivery: delivery.parse().ok()?,
        })
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}-{}-{}",
            self.node.get(),
            self.worker.simple(),
            self.delivery
        )
    }
}

/// A request for records.
#[derive(Debug, Clone)]
pub struct ReceiveRequest {
    /// The queue.
    pub group: GroupId,
    /// The topics to work on, which need not exist.
    pub topics: Vec<String>,
    /// Overrides `share.auto.offset.reset`, with `Earliest` or `Latest`.
    pub start: Option<QueueStart>,
    /// The maximum number of records, from 1 to 10,000. They take about 512 KiB at most, unless the first one is larger.
    pub max_records: usize,
    /// How long to wait for a record. The wait is always long enough to ask the leaders.
    pub max_wait: Duration,
}

/// A record that is locked for the caller.
#[derive(Debug)]
pub struct ReceivedRecord {
    /// The receipt for its outcome.
    pub receipt: Receipt,
    /// The name of its topic.
    pub topic: String,
    /// The number of its partition.
    pub partition: u32,
    /// The record.
    pub record: Record,
    /// The number of this delivery, counted from 1.
    pub delivery_count: u32,
    /// How long its lock lasts.
    pub lock_duration: Duration,
}

/// An outcome for some of the records of one [`WorkerPool::receive`].
#[derive(Debug, Clone)]
pub struct ReceiptOutcome {
    /// The queue.
    pub group: GroupId,
    /// The receipts of the records.
    pub receipts: Vec<Receipt>,
    /// The outcome.
    pub kind: AcknowledgeType,
    /// The reason for a release or a rejection, or nothing (Q19).
    pub reason: String,
}

/// Runs workers on behalf of such clients.
#[async_trait]
pub trait WorkerPool: Send + Sync {
    /// Locks records for the caller. If the call is canceled, it gives them back.
    ///
    /// # Errors
    /// Those of joining the queue; `SHARE_SESSION_LIMIT_REACHED` if the caller has too many workers on this node.
    async fn receive(
        &self,
        caller: &Caller,
        request: ReceiveRequest,
    ) -> Result<Vec<ReceivedRecord>, ErrorInfo>;

    /// Gives back the records of one [`Self::receive`] that could not be sent. That does not count as a delivery.
    fn give_back(&self, receipts: &[Receipt]);

    /// Reports an outcome, and returns the receipts for which it is not known to be stored. Their error is
    /// `INVALID_RECORD_STATE` if it had no effect, because the receipt is stale or belongs to another principal.
    ///
    /// # Errors
    /// A missing permission; `INVALID_REQUEST`; a retriable error if the worker's node does not respond.
    async fn acknowledge(
        &self,
        caller: &Caller,
        outcome: ReceiptOutcome,
    ) -> Result<Vec<(Receipt, ErrorInfo)>, ErrorInfo>;
}
