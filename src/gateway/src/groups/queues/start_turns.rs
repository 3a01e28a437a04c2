//! Limits how many queues a node starts at a time (Q15).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_net::SharedLimit;
use quorate_types::GroupId;

/// The maximum number of queues that a node starts at a time.
const MAX_STARTING_QUEUES: usize = 64;

/// Limits the lookups of a node. Many workers of a new queue often join at once, and only one of them has to do them.
pub(super) struct StartTurns {
    by_queue: Mutex<BTreeMap<GroupId, Weak<tokio::sync::Mutex<()>>>>,
    pub(super) by_tenant: SharedLimit,
}

impl Default for StartTurns {
    fn default() -> Self {
        Self {
            by_queue: Mutex::default(),
            by_tenant: SharedLimit::new(MAX_STARTING_QUEUES),
        }
    }
}

impl StartTurns {
    pub(super) fn lock_of(&self, group: &GroupId) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.by_queue.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);

        let entry = locks.entry(group.clone()).or_default();
        let lock = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&lock);
        lock
    }
}
