//! The broker's API for changing and inspecting transactions.

use std::cmp::Reverse;
use std::sync::Arc;

use futures::future::join_all;
use quorate_macros::boxed;
use quorate_metadata::{Tenant, TransactionChange, TransactionResult};
use quorate_record::{ProducerState, ProducerTag, RequestKey};
use quorate_types::TopicPartition;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Broker;
use crate::calls::{FetchError, PartitionTransaction};
use crate::replicas::mailbox::{Inspection, Mail, Mailbox};

/// The maximum number of open transactions that a node lists.
const MAX_LISTED: usize = 10_000;

impl Broker {
    /// Proposes a change to a transaction. When a result is returned, this node's image reflects it. Returns `None` if the
    /// quorum has not decided within 10 s, in which case the change may still be applied.
    #[boxed]
    pub async fn change_transaction(
        &self,
        change: TransactionChange,
        tenant: &Tenant,
    ) -> Option<TransactionResult> {
        self.inner.transaction_changes.propose(change, tenant).await
    }

    /// Sends a query to a replica loop. Returns `None` if the loop is blocked or has stopped.
    pub(super) async fn inspect<T>(
        &self,
        mailbox: &Mailbox,
        build: impl FnOnce(oneshot::Sender<Option<T>>) -> Inspection,
    ) -> Option<T> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let inspection = build(reply_tx);
        let request = async {
            mailbox.send(Mail::Inspect(inspection)).await;
            reply_rx.await.ok()?
        };
        timeout(self.inner.session_timeout, request).await.ok()?
    }

    /// The open transactions of the partitions that this node leads, oldest first and at most 10,000. Returns `None` if the
    /// broker is blocked or has stopped.
    #[boxed]
    pub async fn open_transactions(&self) -> Option<Vec<PartitionTransaction>> {
        let mailboxes = self.inner.mailboxes.all().iter();
        let queries = mailboxes.map(|mailbox| self.inspect(mailbox, Inspection::OpenTransactions));
        let mut transactions = Vec::new();
        for reply in join_all(queries).await {
            transactions.extend(reply?);
        }

        transactions.sort_by_key(|transaction| Reverse(transaction.age));
        transactions.truncate(MAX_LISTED);
        Some(transactions)
    }

    /// The tag with which an idempotency key was written to this node's replica of any of the partitions (R25). A replica loop
    /// that is blocked is left out.
    #[boxed]
    pub async fn find_request_key(
        &self,
        mut partitions: Vec<TopicPartition>,
        key: RequestKey,
    ) -> Option<ProducerTag> {
        let inner = &self.inner;
        partitions.retain(|id| inner.hosted.get(id).is_some());
        let partitions: Arc<[_]> = partitions.into();

        let mut mailboxes: Vec<&Mailbox> = Vec::new();
        for mailbox in partitions.iter().map(|id| inner.mailboxes.of(id)) {
            if !mailboxes.iter().any(|other| std::ptr::eq(*other, mailbox)) {
                mailboxes.push(mailbox);
            }
        }

        let query = |reply_tx| Inspection::RequestKey(Arc::clone(&partitions), key, reply_tx);
        let mut queries = Vec::new();
        for mailbox in mailboxes {
            queries.push(self.inspect(mailbox, query));
        }
        join_all(queries).await.into_iter().flatten().next()
    }

    /// The idempotent and transactional producers in this node's replica of a partition.
    ///
    /// # Errors
    /// [`FetchError::NotLeader`] if it has no such replica.
    #[boxed]
    pub async fn producers(
        &self,
        partition: TopicPartition,
    ) -> Result<Vec<ProducerState>, FetchError> {
        let mailbox = self.inner.mailboxes.of(&partition);
        self.inspect(mailbox, |reply_tx| {
            Inspection::Producers(partition, reply_tx)
        })
        .await
        .ok_or(FetchError::NotLeader)
    }
}
