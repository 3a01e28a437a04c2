//! Lets the node act as a transactional producer on behalf of its clients, so that they need no producer ID, epoch or
//! sequence numbers (TX-14).
//!
//! A client can name itself with a transactional ID, and is then called a *writer*. A writer can number its transactions,
//! so that a retry is committed only once. Any other client borrows one of the node's own producers.

use quorate_auth::{Login, Operation, QuotaKind, Resource};
use quorate_macros::boxed;
use quorate_metadata::{
    EndTransaction, InitTransactions, QueueUpdate, TransactionChange, TransactionOffsets,
    TransactionResult, TransactionStatus,
};
use quorate_net::SharedPermit;
use quorate_types::{RequestError, TransactionKey, TransactionalId};
use tokio::sync::OwnedMutexGuard;

use crate::caller::{Caller, Transactions};
use crate::transactions::producer_pool::{MAX_READY, NODE_PREFIX};
use crate::transactions::refusal;

/// A transactional producer that one call uses exclusively until it drops this value.
pub struct NodeProducer {
    client: Caller,
    init: InitTransactions,
    /// The lock of a named writer. `None` for one of the node's own producers.
    writer_lock: Option<OwnedMutexGuard<()>>,
    _permit: SharedPermit,
}

impl<'a> Transactions<'a> {
    /// Whether the caller's writer has committed the transaction with this number or a later one. Numbers start at 1.
    #[boxed('a)]
    pub async fn has_written(self, writer: &str, number: u64) -> bool {
        let may_write = self
            .caller
            .may(Operation::Write, Resource::transactional_id(writer));
        if !may_write || number == 0 {
            return false;
        }
        let Ok(name) = TransactionalId::new(writer) else {
            return false;
        };

        let image = self.caller.newest_metadata().await;
        let producer = image.transactions().by_name(&name);
        producer.is_some_and(|producer| producer.last_committed_number >= number)
    }

    /// Waits for a producer that runs a transaction of `bytes` for the caller: the producer of `writer`, or else one of
    /// the node's own. Its transactions time out after `timeout_ms`.
    ///
    /// # Errors
    /// Those of [`Self::authorize`] for the writer; `INVALID_TRANSACTION_TIMEOUT`.
    #[boxed('a)]
    pub async fn node_producer(
        self,
        writer: Option<&str>,
        timeout_ms: u32,
        bytes: usize,
    ) -> Result<NodeProducer, RequestError> {
        let me = self.gateway.me();
        let pool = &self.gateway.access().producers;
        let writer = match writer {
            Some(name) => Some(self.authorize(Operation::Write, name).await?),
            None => None,
        };

        self.caller
            .quotas()
            .throttle(QuotaKind::ProducerByteRate)
            .await?;
        self.caller
            .quotas()
            .spend(QuotaKind::ProducerByteRate, bytes as f64)
            .await?;

        assert!(
            writer
                .as_ref()
                .is_none_or(|name| !name.as_str().starts_with(NODE_PREFIX)),
            "a named writer must not take over one of the nodes' own producers"
        );
        let lock = match &writer {
            Some(name) => Some(pool.lock_of(name).lock_owned().await),
            None => None,
        };
        let permit = pool.permits.acquire(&self.caller.tenant(), 1).await;

        let placeholder = TransactionalId::new(NODE_PREFIX).expect("the prefix is a valid name");
        let mut init = InitTransactions {
            node: Some(me),
            ..self.init_command(placeholder, timeout_ms)?
        };
        init.name = writer.unwrap_or_else(|| {
            init.client = format!("clients of node {me}");
            pool.take_node_producer(me, &init.tenant)
        });

        Ok(NodeProducer {
            client: self.caller.clone(),
            init,
            writer_lock: lock,
            _permit: permit,
        })
    }
}

impl NodeProducer {
    /// Whether this node's image shows that another node has initialized the producer since this node did.
    pub fn is_used_by_another_node(&self) -> bool {
        let image = self.client.gateway.image();
        let producer = image.transactions().by_name(&self.init.name);
        producer.is_some_and(|producer| producer.node.is_some() && producer.node != self.init.node)
    }

    /// The caller with which the node writes the batches. It has all permissions, so authorize the client first.
    pub fn writer(&self) -> Caller {
        let mut node = self.client.gateway.caller(Login::node()).forwarding();
        node.charged_to = Some(self.client.tenant());
        node
    }

    /// Whether this node's image shows that the writer has committed the transaction with this number or a later one.
    pub fn has_written(&self, number: u64) -> bool {
        let image = self.client.gateway.image();
        image
            .transactions()
            .by_name(&self.init.name)
            .is_some_and(|producer| producer.last_committed_number >= number)
    }

    /// Whether this node's image shows a transaction as aborted.
    pub fn has_aborted(&self, key: TransactionKey) -> bool {
        self.client.gateway.image().transactions().status(key) == TransactionStatus::Aborted
    }

    /// Begins a transaction. The producer is initialized first, unless this process ended its previous transaction and
    /// the image shows no change since.
    ///
    /// # Errors
    /// `REQUEST_TIMED_OUT`.
    #[boxed]
    pub async fn begin(&self) -> Result<TransactionKey, RequestError> {
        let gateway = &self.client.gateway;
        let ready = gateway
            .access()
            .producers
            .state
            .lock()
            .ready
            .remove(&self.init.name);
        let current = gateway
            .image()
            .transactions()
            .by_name(&self.init.name)
            .filter(|producer| producer.tenant == self.init.tenant)
            .map(|producer| (producer.open, self.init.timeout_ms));

        match ready {
            Some((key, _)) if ready == current => Ok(key),
            _ => {
                self.client
                    .transactions()
                    .next_key(TransactionChange::Init(self.init.clone()))
                    .await
            }
        }
    }

    /// Commits the transaction together with `offsets`. Returns `false` if it was aborted instead because the writer
    /// has already committed this `number`. The call is idempotent.
    ///
    /// # Errors
    /// `PRODUCER_FENCED` if the cluster has aborted the transaction; the error with which the group rejects the
    /// offsets; `REQUEST_TIMED_OUT`.
    ///
    /// # Panics
    /// If `number` is set although the producer has no named writer.
    #[boxed]
    pub async fn commit(
        &self,
        key: TransactionKey,
        offsets: Option<TransactionOffsets>,
        number: Option<u64>,
    ) -> Result<bool, RequestError> {
        assert!(
            number.is_none() || self.writer_lock.is_some(),
            "a number on a shared producer would discard the transactions of other clients as duplicates"
        );

        self.end(EndTransaction {
            offsets,
            number,
            ..EndTransaction::commit(key)
        })
        .await
    }

    /// Commits the transaction if and only if the queue accepts `update` (Q10). The call is idempotent.
    pub(crate) async fn commit_with_queue_update(
        &self,
        key: TransactionKey,
        update: QueueUpdate,
    ) -> Result<(), RequestError> {
        let end = EndTransaction {
            queue: Some(Box::new(update)),
            ..EndTransaction::commit(key)
        };
        self.end(end).await.map(drop)
    }

    /// Aborts the transaction. If that fails, the next initialization or the timeout aborts it.
    #[boxed]
    pub async fn abort(&self, key: TransactionKey) {
        let _undecided = self.end(EndTransaction::abort(key)).await;
    }

    /// Ends the transaction. Returns `false` if it was aborted as a duplicate of one that the writer has already committed.
    async fn end(&self, end: EndTransaction) -> Result<bool, RequestError> {
        let gateway = &self.client.gateway;
        let (next, ended_as_requested) = match self
            .client
            .transactions()
            .change_transaction(TransactionChange::End(end))
            .await?
        {
            TransactionResult::Done(next) => (next, true),
            TransactionResult::Duplicate(next) => (next, false),
            TransactionResult::OffsetsRefused(code) | TransactionResult::Refused(code) => {
                return Err(refusal(code));
            }
        };

        let ready = &mut gateway.access().producers.state.lock().ready;
        if ready.len() >= MAX_READY {
            ready.clear();
        }
        ready.insert(self.init.name.clone(), (next, self.init.timeout_ms));
        Ok(ended_as_requested)
    }
}

impl Drop for NodeProducer {
    fn drop(&mut self) {
        if self.init.name.as_str().starts_with(NODE_PREFIX) {
            let pool = &self.client.gateway.access().producers;
            pool.release_node_producer(self.init.tenant.clone(), self.init.name.clone());
        }
    }
}
