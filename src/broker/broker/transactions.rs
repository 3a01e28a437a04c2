//! What the gateway asks a broker about transactions.

use std::cmp::Reverse;

use quorate_macros::boxed;
use quorate_metadata::{Tenant, TransactionChange, TransactionResult};
use quorate_record::ProducerState;
use quorate_types::TopicPartition;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Broker;
use crate::calls::{FetchError, PartitionTransaction};
use crate::mailbox::{Inspection, Mail};

/// The most open transactions that a node lists.
const MAX_LISTED: usize = 10_000;

impl Broker {
    /// Proposes a change of a transaction. When it has a result, this node's image shows it. `None` if the quorum has not
    /// decided in 10 s; it may still do so.
    #[boxed]
    pub async fn change_transaction(
        &self,
        change: TransactionChange,
        tenant: &Tenant,
    ) -> Option<TransactionResult> {
        self.inner.transaction_changes.propose(change, tenant).await
    }

    /// Lets the replica loop answer a question. `None` if it is blocked or has stopped.
    async fn inspect<T>(
        &self,
        ask: impl FnOnce(oneshot::Sender<Option<T>>) -> Inspection,
    ) -> Option<T> {
        let (answer, received) = oneshot::channel();
        let inspection = ask(answer);
        let asked = async {
            self.inner.mailbox.send(Mail::Inspect(inspection)).await;
            received.await.ok()?
        };
        timeout(self.inner.session_timeout, asked).await.ok()?
    }

    /// The open transactions of the partitions that this node leads: the oldest 10,000, the oldest first. `None` if the
    /// broker is blocked or has stopped.
    #[boxed]
    pub async fn open_transactions(&self) -> Option<Vec<PartitionTransaction>> {
        let mut all = self.inspect(Inspection::OpenTransactions).await?;
        all.sort_by_key(|open| Reverse(open.age));
        all.truncate(MAX_LISTED);
        Some(all)
    }

    /// The idempotent and transactional producers of a partition that this node leads.
    ///
    /// # Errors
    /// [`FetchError::NotLeader`].
    #[boxed]
    pub async fn producers(
        &self,
        partition: TopicPartition,
    ) -> Result<Vec<ProducerState>, FetchError> {
        self.inspect(|answer| Inspection::Producers(partition, answer))
            .await
            .ok_or(FetchError::NotLeader)
    }
}
