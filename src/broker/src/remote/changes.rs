//! Proposes changes of remote logs to the metadata quorum. Changes that arrive while a proposal is in flight are
//! batched into the next one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_metadata::{AlterRemoteLog, Command, Outcome};
use quorate_quorum::QuorumHandle;
use quorate_replication::ProposalResult;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::quorum::accumulator::{Accumulator, Size};

const MAX_IN_FLIGHT: usize = 2;
/// The size of the largest change in the metadata log.
const CHANGE_SIZE: Size = Size {
    items: 1,
    bytes: 900,
};
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a result waits for this node's image to show it.
const IMAGE_WAIT: Duration = Duration::from_secs(1);

type PendingRemoteChange = (AlterRemoteLog, oneshot::Sender<ProposalResult>);

/// Proposes changes to remote logs. Every change has a caller that waits for it, which bounds their number.
pub(crate) struct RemoteChanges {
    quorum: QuorumHandle,
    waiting: Mutex<Accumulator<PendingRemoteChange>>,
}

impl RemoteChanges {
    pub(crate) fn new(quorum: QuorumHandle) -> Arc<Self> {
        let waiting = Mutex::new(Accumulator::new(MAX_IN_FLIGHT));
        Arc::new(Self { quorum, waiting })
    }

    /// Proposes a change. This node's image usually shows the result when this returns.
    pub(crate) async fn propose(self: &Arc<Self>, change: AlterRemoteLog) -> ProposalResult {
        let (reply_tx, result) = oneshot::channel();
        self.waiting.lock().push((change, reply_tx), CHANGE_SIZE);
        self.send_batches();
        result.await.unwrap_or(ProposalResult::Unknown)
    }

    fn send_batches(self: &Arc<Self>) {
        let mut waiting = self.waiting.lock();
        while let Some(batch) = waiting.next_batch(|(_, reply_tx)| !reply_tx.is_closed()) {
            let changes = Arc::clone(self);
            tokio::spawn(async move {
                changes.send(batch).await;
                changes.waiting.lock().on_outcome();
                changes.send_batches();
            });
        }
    }

    async fn send(&self, batch: Vec<PendingRemoteChange>) {
        let (changes, reply_txs): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let command = Command::AlterRemoteLogs { changes };
        let outcomes = self.quorum.propose(vec![command], PROPOSE_TIMEOUT).await;
        let Ok([Outcome::ItemResults { refused }]) = outcomes.as_deref() else {
            return;
        };

        if let Ok(index) = self.quorum.read_index_within(IMAGE_WAIT).await {
            let _late = timeout(IMAGE_WAIT, self.quorum.wait_applied(index)).await;
        }
        for (position, reply_tx) in (0..).zip(reply_txs) {
            let result = match refused.binary_search_by_key(&position, |refusal| refusal.group) {
                Ok(index) => ProposalResult::Refused(refused[index].code),
                Err(_) => ProposalResult::Applied,
            };
            let _gone = reply_tx.send(result);
        }
    }
}
