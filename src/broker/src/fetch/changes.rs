//! Tells a fetch set which of its partitions have changed, so that the cost of waiting depends on the number of changes
//! rather than on the number of partitions.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use quorate_types::TopicPartition;
use tokio::sync::Notify;

/// The partitions that a fetch set must check again. Bounded by the size of the set.
#[derive(Default)]
pub(crate) struct Changes {
    due: Mutex<BTreeSet<TopicPartition>>,
    wake: Notify,
}

impl Changes {
    pub(crate) fn add(&self, partition: TopicPartition) {
        if self.due.lock().insert(partition) {
            self.wake.notify_one();
        }
    }

    pub(crate) fn take(&self) -> BTreeSet<TopicPartition> {
        std::mem::take(&mut *self.due.lock())
    }

    /// Waits until a partition has been added since the last call. May also return spuriously.
    pub(crate) async fn wait(&self) {
        self.wake.notified().await;
    }
}
