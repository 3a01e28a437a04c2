//! Changes of transactions on their way to the metadata quorum. Those that come while proposals are in flight share the next
//! one.

use std::sync::Arc;
use std::time::Duration;

use metrics::counter;
use parking_lot::Mutex;
use quorate_metadata::{Command, Outcome, Tenant, TransactionChange, TransactionResult};
use quorate_net::{SharedLimit, SharedPermit};
use quorate_quorum::QuorumHandle;
use quorate_types::{ErrorCode, TransactionKey};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::accumulator::{Accumulator, Size};
use crate::offset_commits::commit_size;

const MAX_IN_FLIGHT: usize = 2;
/// Approximate size of a change without offsets in the metadata log. The image keeps the results of recent proposals, and
/// this keeps a proposal below 1,000 changes.
const CHANGE_BYTES: usize = 600;
/// The largest change.
const MAX_CHANGE_BYTES: usize = 2 << 20;
/// Bytes of all changes that wait for their results.
const WAITING_BYTES: usize = 16 << 20;
/// How long a proposal is tried.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

struct PendingChange {
    change: TransactionChange,
    /// `None` if nobody waits.
    answer: Option<oneshot::Sender<TransactionResult>>,
    memory: SharedPermit,
}

/// Proposes changes of transactions for the replica loop and for clients.
pub(crate) struct TransactionChanges {
    quorum: QuorumHandle,
    runtime: Handle,
    waiting: Mutex<Accumulator<PendingChange>>,
    memory: SharedLimit,
}

fn size_of(change: &TransactionChange) -> Size {
    let offsets = match change {
        TransactionChange::Stage(_, staged) => Some(staged),
        TransactionChange::End(end) => end.offsets.as_ref(),
        TransactionChange::Init(_)
        | TransactionChange::Begin { .. }
        | TransactionChange::Abort(_) => None,
    };
    let more = offsets.map_or(Size::default(), |it| {
        commit_size(&it.group, it.by.as_ref(), &it.offsets)
    });
    Size {
        items: 1 + more.items,
        bytes: CHANGE_BYTES + more.bytes,
    }
}

/// The label of a change that ends a transaction if it is done.
fn outcome_of(change: &TransactionChange) -> Option<&'static str> {
    match change {
        TransactionChange::End(end) if end.commits => Some("committed"),
        TransactionChange::End(_) => Some("aborted"),
        TransactionChange::Abort(_) => Some("aborted_by_cluster"),
        TransactionChange::Init(_)
        | TransactionChange::Begin { .. }
        | TransactionChange::Stage(..) => None,
    }
}

impl TransactionChanges {
    pub(crate) fn new(quorum: QuorumHandle, runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            quorum,
            runtime,
            waiting: Mutex::new(Accumulator::new(MAX_IN_FLIGHT)),
            memory: SharedLimit::new(WAITING_BYTES),
        })
    }

    /// Proposes a change. This node's image may show the result only later. `None` if the outcome is unknown.
    pub(crate) async fn propose(
        self: &Arc<Self>,
        change: TransactionChange,
        tenant: &Tenant,
    ) -> Option<TransactionResult> {
        let (answer, result) = oneshot::channel();
        match self.queue(change, tenant, Some(answer)) {
            Ok(()) => result.await.ok(),
            Err(code) => Some(TransactionResult::Refused(code)),
        }
    }

    /// Proposes an abort for a leader, which asks again as long as the transaction is open (TX-9).
    pub(crate) fn abort(self: &Arc<Self>, key: TransactionKey) {
        let _full = self.queue(TransactionChange::Abort(key), &Tenant::Privileged, None);
    }

    fn queue(
        self: &Arc<Self>,
        change: TransactionChange,
        tenant: &Tenant,
        answer: Option<oneshot::Sender<TransactionResult>>,
    ) -> Result<(), ErrorCode> {
        let size = size_of(&change);
        if size.bytes > MAX_CHANGE_BYTES {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        let reserved = self.memory.try_acquire(tenant, size.bytes);
        let memory = reserved.ok_or(ErrorCode::CoordinatorLoadInProgress)?;
        self.waiting.lock().push_for(
            tenant.clone(),
            PendingChange {
                change,
                answer,
                memory,
            },
            size,
        );
        self.send();
        Ok(())
    }

    fn send(self: &Arc<Self>) {
        let is_wanted = |it: &PendingChange| it.answer.as_ref().is_none_or(|to| !to.is_closed());
        while let Some(batch) = self.waiting.lock().next_batch(is_wanted) {
            self.runtime.spawn(Arc::clone(self).propose_together(batch));
        }
    }

    async fn propose_together(self: Arc<Self>, batch: Vec<PendingChange>) {
        let split = |it: PendingChange| {
            let caller = (it.answer, outcome_of(&it.change), it.memory);
            (it.change, caller)
        };
        let (changes, callers): (_, Vec<_>) = batch.into_iter().map(split).unzip();
        let command = Command::AlterTransactions { changes };
        let outcomes = self.quorum.propose(vec![command], PROPOSE_TIMEOUT).await;
        let results = match outcomes.ok().and_then(|mut all| all.pop()) {
            Some(Outcome::Transactions { results }) => results,
            Some(Outcome::Refused(refusal)) if refusal.code == ErrorCode::UnsupportedVersion => {
                vec![TransactionResult::Refused(refusal.code); callers.len()]
            }
            _ => Vec::new(),
        };
        self.waiting.lock().on_outcome();
        self.send();
        for ((answer, wanted, _memory), result) in callers.into_iter().zip(results) {
            let outcome = match result {
                TransactionResult::Done(_) => wanted,
                TransactionResult::Repeated(_) | TransactionResult::OffsetsRefused(_) => {
                    Some("aborted_by_cluster")
                }
                TransactionResult::Refused(_) => None,
            };
            if let Some(label) = outcome {
                counter!("quorate_transactions_total", "outcome" => label).increment(1);
            }
            let _gone = answer.map(|to| to.send(result));
        }
    }
}
