//! Tracks the transactional producers that a node runs on behalf of its clients (TX-14).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_auth::Tenant;
use quorate_net::SharedLimit;
use quorate_types::{NodeId, TransactionKey, TransactionalId};

/// The prefix of the transactional IDs of the nodes' own producers (TX-14).
pub(crate) const NODE_PREFIX: &str = "__node-";
/// The maximum number of transactions that a node runs concurrently. All tenants share this limit (SEC-31).
const MAX_PRODUCERS: usize = 256;
/// The maximum number of producers that a node remembers as already initialized.
pub(crate) const MAX_READY: usize = 10_000;

/// The transactional producers that a node uses.
pub(crate) struct ProducerPool {
    pub(crate) permits: SharedLimit,
    pub(crate) state: Mutex<PoolState>,
}

#[derive(Default)]
pub(crate) struct PoolState {
    /// One lock for each *writer*, which is a client with its own transactional ID. A call holds it for its transaction.
    locks: BTreeMap<TransactionalId, Weak<tokio::sync::Mutex<()>>>,
    /// The node's own idle producers, each with the tenant that used it last.
    free: Vec<(Tenant, TransactionalId)>,
    /// The number of its own producers that the node has created.
    created: usize,
    /// The producers that need no initialization, because this process ended their last transaction. Each has the key and
    /// the timeout in milliseconds of its next transaction.
    pub(crate) ready: BTreeMap<TransactionalId, (TransactionKey, u32)>,
}

impl Default for ProducerPool {
    fn default() -> Self {
        Self {
            permits: SharedLimit::new(MAX_PRODUCERS),
            state: Mutex::default(),
        }
    }
}

impl ProducerPool {
    /// Takes one of the node's own producers. The caller must hold a permit.
    ///
    /// A producer is charged to the tenant that initialized it. One that another tenant has used must therefore be
    /// initialized again, and is the last choice.
    pub(crate) fn take_node_producer(&self, node: NodeId, tenant: &Tenant) -> TransactionalId {
        let mut state = self.state.lock();
        if let Some(index) = state.free.iter().rposition(|(last, _)| last == tenant) {
            return state.free.remove(index).1;
        }
        if state.created >= MAX_PRODUCERS && !state.free.is_empty() {
            return state.free.remove(0).1;
        }

        state.created += 1;
        TransactionalId::new(&format!("{NODE_PREFIX}{node}-{}", state.created))
            .expect("numbers make a valid name")
    }

    /// Returns a producer that was taken with [`Self::take_node_producer`] to the pool.
    pub(crate) fn release_node_producer(&self, tenant: Tenant, name: TransactionalId) {
        let mut state = self.state.lock();
        assert!(
            state.free.iter().all(|(_, idle)| *idle != name),
            "producer {name} was released twice, so two calls could share its transaction"
        );
        state.free.push((tenant, name));
    }

    /// The lock that serializes the transactions of a named writer on this node.
    pub(crate) fn lock_of(&self, writer: &TransactionalId) -> Arc<tokio::sync::Mutex<()>> {
        let locks = &mut self.state.lock().locks;
        if locks.len() >= MAX_READY {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }

        let entry = locks.entry(writer.clone()).or_default();
        let lock = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&lock);
        lock
    }
}

#[cfg(test)]
mod tests {
    use quorate_auth::Principal;

    use super::*;

    #[test]
    fn a_tenant_leaves_producers_to_others_and_gets_its_own_back() {
        let pool = ProducerPool::default();
        let node = NodeId::new(1);
        let [eve, bob] =
            ["eve", "bob"].map(|name| Tenant::Principal(Principal::new(name).unwrap()));

        let permits: Vec<_> = std::iter::from_fn(|| pool.permits.try_acquire(&eve, 1)).collect();
        assert_eq!(permits.len(), 180);
        assert!(pool.permits.try_acquire(&bob, 1).is_some());

        let name = pool.take_node_producer(node, &eve);
        pool.release_node_producer(eve.clone(), name.clone());
        assert_ne!(pool.take_node_producer(node, &bob), name);
        assert_eq!(pool.take_node_producer(node, &eve), name);
    }
}
