//! Lets the streams that wait at the same position of a partition share one long poll, so that an idle stream costs no
//! requests. In return, each stream needs a fetch of its own when records arrive.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_auth::{Login, Tenant};
use quorate_broker::FetchPosition;
use quorate_types::{Isolation, LeaderEpoch, Offset, TopicPartition};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Everything that the result of a poll depends on, apart from permissions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct WaitKey {
    partition: TopicPartition,
    offset: Offset,
    last_fetched_epoch: Option<LeaderEpoch>,
    seen_epoch: Option<LeaderEpoch>,
    reads_committed: bool,
    /// The poll uses the limits and quotas of its first stream, so only streams with the same ones share it.
    tenant: Tenant,
    client_id: Arc<str>,
}

type WaitTable = Arc<Mutex<BTreeMap<WaitKey, Weak<SharedWait>>>>;

/// A poll, which ends with its last stream.
struct SharedWait {
    key: WaitKey,
    table: WaitTable,
    has_news: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

impl Drop for SharedWait {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        if table
            .get(&self.key)
            .is_some_and(|wait| wait.strong_count() == 0)
        {
            table.remove(&self.key);
        }
    }
}

#[derive(Default)]
pub(crate) struct SharedWaits(WaitTable);

impl SharedWaits {
    /// Waits for the poll of another stream at this position, or else starts `poll`.
    pub(super) async fn wait<F: Future<Output = ()> + Send + 'static>(
        &self,
        login: &Login,
        tenant: Tenant,
        partition: TopicPartition,
        position: FetchPosition,
        poll: impl FnOnce() -> F,
    ) {
        let key = WaitKey {
            partition,
            offset: position.offset,
            last_fetched_epoch: position.last_fetched_epoch,
            seen_epoch: position.seen_epoch,
            reads_committed: position.isolation == Isolation::Committed,
            tenant,
            client_id: login.client_id.clone(),
        };
        // The lock must be released before an ended wait is dropped.
        let existing = self.0.lock().get(&key).and_then(Weak::upgrade);
        let wait = existing
            .filter(|wait| !wait.has_news.is_cancelled())
            .unwrap_or_else(|| {
                let has_news = CancellationToken::new();
                let signal = has_news.clone().drop_guard();
                let poll = poll();
                let task = tokio::spawn(async move {
                    poll.await;
                    drop(signal);
                });

                let wait = Arc::new(SharedWait {
                    key: key.clone(),
                    table: Arc::clone(&self.0),
                    has_news,
                    _task: AbortOnDropHandle::new(task),
                });
                self.0.lock().insert(key, Arc::downgrade(&wait));
                wait
            });
        wait.has_news.cancelled().await;
    }
}
