//! The long poll with which idle streams wait together.

use std::time::Duration;

use quorate_auth::Operation;
use quorate_broker::{FetchLimits, FetchPosition, Holder};
use quorate_types::TopicPartition;
use tokio::time::sleep;

use crate::caller::Caller;
use crate::calls::TopicKey;
use crate::forward::retry::{Backoff, MIN_BACKOFF};

/// How long a leader may wait for records before it answers a fetch.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(5);

/// Waits until a fetch at `position` would make progress or fail for good. It reveals nothing else, so the caller's
/// own fetch remains the one that is authorized.
pub(super) async fn wait_for_news(caller: &Caller, id: TopicPartition, position: FetchPosition) {
    let poll = || poll_until_news(caller.clone(), id, position);
    let waits = &caller.gateway.polls().shared;
    waits
        .wait(caller.login(), caller.tenant(), id, position, poll)
        .await;
}

async fn poll_until_news(caller: Caller, id: TopicPartition, mut position: FetchPosition) {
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
