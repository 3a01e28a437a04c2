//! Which of a node's transactional producers are in use (TX-14).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_types::{TransactionKey, TransactionalId};
use tokio::sync::Semaphore;

/// The most transactions that a node makes at a time.
const MAX_PRODUCERS: usize = 256;
/// The most producers of which a node remembers that it need not initialize them.
pub(crate) const MAX_READY: usize = 10_000;

/// The transactional producers that a node uses.
pub(crate) struct ProducerPool {
    pub(crate) permits: Arc<Semaphore>,
    pub(crate) state: Mutex<ProducerUse>,
}

#[derive(Default)]
pub(crate) struct ProducerUse {
    /// The lock of each writer. A call holds it for its whole transaction.
    locks: BTreeMap<TransactionalId, Weak<tokio::sync::Mutex<()>>>,
    /// The node's own producers that nobody uses, and how many it has made.
    pub(crate) free: (Vec<TransactionalId>, usize),
    /// The open transactions that this process knows to be empty, with their timeouts in milliseconds.
    pub(crate) ready: BTreeMap<TransactionalId, (TransactionKey, u32)>,
}

impl Default for ProducerPool {
    fn default() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(MAX_PRODUCERS)),
            state: Mutex::default(),
        }
    }
}

impl ProducerPool {
    pub(crate) fn lock_of(&self, writer: &TransactionalId) -> Arc<tokio::sync::Mutex<()>> {
        let locks = &mut self.state.lock().locks;
        if locks.len() >= MAX_READY {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let known = locks.entry(writer.clone()).or_default();
        let lock = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&lock);
        lock
    }
}
