//! The node as a transactional producer for its clients, so that they need no id, epoch or sequence (TX-14).

use quorate_auth::{Login, Operation, QuotaKind, Resource};
use quorate_macros::boxed;
use quorate_metadata::{
    EndTransaction, InitTransactions, TransactionChange, TransactionOffsets, TransactionResult,
    TransactionStatus,
};
use quorate_net::SharedPermit;
use quorate_types::{RequestError, TransactionKey, TransactionalId};
use tokio::sync::OwnedMutexGuard;

use crate::caller::{Caller, Transactions};
use crate::producer_pool::{MAX_READY, NODE_PREFIX};
use crate::transactions::refusal;

/// A producer that one call has for itself, until this is dropped.
pub struct NodeProducer {
    client: Caller,
    init: InitTransactions,
    _lock: Option<OwnedMutexGuard<()>>,
    _permit: SharedPermit,
}

impl<'a> Transactions<'a> {
    /// Whether a writer of the caller has committed this number, or a higher one. Numbers begin at 1.
    #[boxed('a)]
    pub async fn has_written(self, writer: &str, number: u64) -> bool {
        let may_write = self
            .caller
            .may(Operation::Write, Resource::transactional_id(writer));
        let Some(name) = TransactionalId::new(writer)
            .ok()
            .filter(|_| may_write && number > 0)
        else {
            return false;
        };
        let image = self.caller.newest_metadata().await;
        let producer = image.transactions().by_name(&name);
        producer.is_some_and(|it| it.written >= number)
    }

    /// Waits for a producer that makes a transaction of `bytes` for the caller: the producer of `writer`, or one of the
    /// node's own. Its transactions time out after `timeout_ms`.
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
        let (me, all) = (self.gateway.me(), &self.gateway.access().producers);
        let named = match writer {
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
        let lock = match &named {
            Some(name) => Some(all.lock_of(name).lock_owned().await),
            None => None,
        };
        let permit = all.permits.acquire(&self.caller.tenant(), 1).await;
        let placeholder = TransactionalId::new(NODE_PREFIX).expect("the prefix is a valid name");
        let mut init = InitTransactions {
            node: Some(me),
            ..self.init_of(placeholder, timeout_ms)?
        };
        init.name = named.unwrap_or_else(|| {
            init.client = format!("clients of node {me}");
            all.take_own(me, &init.tenant)
        });
        Ok(NodeProducer {
            client: self.caller.clone(),
            init,
            _lock: lock,
            _permit: permit,
        })
    }
}

impl NodeProducer {
    /// Whether this node's image shows that another node has initialized the producer since.
    pub fn is_used_by_another_node(&self) -> bool {
        let image = self.client.gateway.image();
        let producer = image.transactions().by_name(&self.init.name);
        producer.is_some_and(|it| it.node.is_some() && it.node != self.init.node)
    }

    /// The node itself, which writes the batches. Check the client's rights to the topics first.
    pub fn writer(&self) -> Caller {
        let mut node = self.client.gateway.caller(Login::node(), true);
        node.charged_to = Some(self.client.tenant());
        node
    }

    /// Whether this node's image shows that the producer's writer has committed this number or a higher one.
    pub fn has_written(&self, number: u64) -> bool {
        let image = self.client.gateway.image();
        image
            .transactions()
            .by_name(&self.init.name)
            .is_some_and(|it| it.written >= number)
    }

    /// Whether this node's image shows a transaction as aborted.
    pub fn has_aborted(&self, key: TransactionKey) -> bool {
        self.client.gateway.image().transactions().status(key) == TransactionStatus::Aborted
    }

    /// Begins a transaction. That takes an init, unless this process has seen the end of the producer's last one.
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
        let present = gateway
            .image()
            .transactions()
            .by_name(&self.init.name)
            .filter(|it| it.tenant == self.init.tenant)
            .map(|it| (it.open, self.init.timeout_ms));
        match ready.filter(|_| ready == present) {
            Some((key, _)) => Ok(key),
            None => {
                self.client
                    .transactions()
                    .next_key(TransactionChange::Init(self.init.clone()))
                    .await
            }
        }
    }

    /// Commits the transaction with these offsets. Returns `false` if it was aborted because the writer has committed its
    /// `number` before. Can be repeated.
    ///
    /// # Errors
    /// `PRODUCER_FENCED` if the cluster has aborted it; the group's refusal of the offsets; `REQUEST_TIMED_OUT`.
    #[boxed]
    pub async fn commit(
        &self,
        key: TransactionKey,
        offsets: Option<TransactionOffsets>,
        number: Option<u64>,
    ) -> Result<bool, RequestError> {
        self.end(EndTransaction {
            offsets,
            number,
            ..EndTransaction::new(key, true)
        })
        .await
    }

    /// Aborts the transaction. If that fails, the next init or the timeout does it.
    #[boxed]
    pub async fn abort(&self, key: TransactionKey) {
        let _undecided = self.end(EndTransaction::new(key, false)).await;
    }

    async fn end(&self, end: EndTransaction) -> Result<bool, RequestError> {
        let gateway = &self.client.gateway;
        let (next, is_done) = match self
            .client
            .transactions()
            .change_transaction(TransactionChange::End(end))
            .await?
        {
            TransactionResult::Done(next) => (next, true),
            TransactionResult::Repeated(next) => (next, false),
            TransactionResult::OffsetsRefused(code) | TransactionResult::Refused(code) => {
                return Err(refusal(code));
            }
        };
        let ready = &mut gateway.access().producers.state.lock().ready;
        if ready.len() >= MAX_READY {
            ready.clear();
        }
        ready.insert(self.init.name.clone(), (next, self.init.timeout_ms));
        Ok(is_done)
    }
}

impl Drop for NodeProducer {
    fn drop(&mut self) {
        if self.init.name.as_str().starts_with(NODE_PREFIX) {
            let pool = &self.client.gateway.access().producers;
            pool.release_own(self.init.tenant.clone(), self.init.name.clone());
        }
    }
}
