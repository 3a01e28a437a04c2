//! Keeps the compaction of one tenant's topics from holding up that of others (SEC-31).
//!
//! A compaction pass cannot be interrupted without losing its work, and it can take arbitrarily long, because small
//! batches may decompress to 256 MiB. Topics are therefore grouped by [`CompactionOwner`]. Passes of different owners run
//! concurrently, and passes of the same owner take turns.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_auth::{Mode, Tenant};
use quorate_metadata::MetadataImage;
use quorate_types::TopicId;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// A set of topics whose compaction passes run one at a time.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum CompactionOwner {
    /// All topics that are charged to a tenant (SEC-36), or all topics while ACLs are not enforced.
    Tenant(Tenant),
    /// A topic of a super user, which any tenant may be writing to.
    Topic(TopicId),
}

impl CompactionOwner {
    pub(crate) fn of(image: &MetadataImage, id: TopicId) -> Self {
        if image.security().policy.mode != Mode::On {
            return Self::Tenant(Tenant::Privileged);
        }

        match image.topic(id).map(|topic| &topic.tenant) {
            Some(tenant @ Tenant::Principal(_)) => Self::Tenant(tenant.clone()),
            _ => Self::Topic(id),
        }
    }
}

/// A queue for each owner that has a pass running or waiting. Clones refer to the same queues.
#[derive(Clone, Default)]
pub(crate) struct CompactionTurns {
    queues: Arc<Mutex<HashMap<CompactionOwner, Arc<AsyncMutex<()>>>>>,
}

/// The right to run a pass for an owner. Dropping it lets the owner's next pass begin.
pub(crate) struct CompactionTurn {
    turns: CompactionTurns,
    owner: CompactionOwner,
    guard: OwnedMutexGuard<()>,
}

impl CompactionTurns {
    /// Waits until the owner's earlier passes have ended.
    pub(crate) async fn wait(self, owner: CompactionOwner) -> CompactionTurn {
        let queue = Arc::clone(self.queues.lock().entry(owner.clone()).or_default());
        let guard = queue.lock_owned().await;

        CompactionTurn {
            turns: self,
            owner,
            guard,
        }
    }
}

impl Drop for CompactionTurn {
    fn drop(&mut self) {
        let mut queues = self.turns.queues.lock();
        // The map and the guard each hold one reference to the queue. Any further reference belongs to a waiting pass.
        if Arc::strong_count(OwnedMutexGuard::mutex(&self.guard)) == 2 {
            queues.remove(&self.owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, poll};
    use quorate_auth::Principal;

    use super::*;

    #[tokio::test]
    async fn a_pass_waits_only_for_those_of_its_owner() {
        let turns = CompactionTurns::default();
        let wait = |name: &str| {
            let tenant = Tenant::Principal(Principal::new(name).unwrap());
            turns.clone().wait(CompactionOwner::Tenant(tenant)).boxed()
        };

        let first = wait("eve").await;
        let mut second = wait("eve");
        assert!(poll!(&mut second).is_pending());
        assert!(poll!(wait("bob")).is_ready());

        drop(first);
        let mut third = wait("eve");
        assert!(poll!(&mut third).is_pending());

        drop(second.await);
        drop(third.await);
        assert!(turns.queues.lock().is_empty());
    }
}
