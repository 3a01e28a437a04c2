//! Lets the streams that wait at the same position of a partition share one long poll, so that an idle stream costs no
//! requests. In return, each stream needs a fetch of its own when records arrive.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::{Operation, Tenant};
use quorate_broker::{FetchLimits, FetchPosition, Holder};
use quorate_types::{Isolation, LeaderEpoch, Offset, TopicPartition};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::caller::Caller;
use crate::calls::TopicKey;
use crate::forward::retry::{Backoff, MIN_BACKOFF};

const MAX_WAIT: Duration = Duration::from_secs(5);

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
    /// Waits until a fetch at `position` would make progress or fail for good. It reveals nothing else, so the caller's
    /// own fetch remains the one that is authorized.
    pub(crate) async fn wait(
        &self,
        caller: &Caller,
        partition: TopicPartition,
        position: FetchPosition,
    ) {
        let key = WaitKey {
            partition,
            offset: position.offset,
            last_fetched_epoch: position.last_fetched_epoch,
            seen_epoch: position.seen_epoch,
            reads_committed: position.isolation == Isolation::Committed,
            tenant: caller.tenant(),
            client_id: caller.login().client_id.clone(),
        };
        // The lock must be released before an ended wait is dropped.
        let existing = self.0.lock().get(&key).and_then(Weak::upgrade);
        let wait = existing
            .filter(|wait| !wait.has_news.is_cancelled())
            .unwrap_or_else(|| {
                let has_news = CancellationToken::new();
                let signal = has_news.clone().drop_guard();
                let caller = caller.clone();
                let task = tokio::spawn(async move {
                    poll_until_news(&caller, partition, position).await;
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

async fn poll_until_news(caller: &Caller, id: TopicPartition, mut position: FetchPosition) {
    position.max_bytes = 1;
    let limits = FetchLimits {
        min_bytes: 1,
        max_bytes: 1,
        max_wait: MAX_WAIT,
    };

    let topics = caller.topics().for_operation(Operation::Read);
    let mut backoff = Backoff(MIN_BACKOFF);
    loop {
        let topic = topics.find_cached(TopicKey::Id(id.topic_id));
        let Ok(partition) =
            topic.and_then(|topic| topics.find_cached_partition(topic, id.partition))
        else {
            // A denial that the stream's own fetch does not confirm must not make it spin.
            return sleep(MIN_BACKOFF).await;
        };

        let result = caller
            .logs()
            .fetch(&partition, position, limits, Holder::Stream)
            .await;
        match result
            .map(|(fetched, _memory)| fetched.next > position.offset || fetched.diverging.is_some())
        {
            Ok(false) => backoff = Backoff(MIN_BACKOFF),
            Err(error) if error.code.is_retriable() => backoff.wait().await,
            Ok(true) | Err(_) => return,
        }
    }
}
