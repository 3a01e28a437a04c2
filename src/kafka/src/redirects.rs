//! Remembers where a connection has sent a consumer that names its rack (OPS-44).
//!
//! The nodes may disagree about a follower, and the client may be unable to reach it. Without this history, the client
//! could be sent back and forth without ever getting records.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{Offset, TopicPartition};
use tokio::time::Instant;

/// How long a step is remembered. This is longer than the clients' timeouts for connecting, and much shorter than the
/// 5 minutes after which they ask the leader again anyway.
const MEMORY: Duration = Duration::from_secs(60);
/// How long the leader keeps redirecting a client whose offset does not change. Coming back once proves nothing, because
/// kafka-python does so after every response of a follower, even an empty one.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long the leader serves a client that got nothing from a follower, before it tries a follower again.
const LEADER_READS: Duration = Duration::from_secs(5);
/// The minimum time between two searches for old steps, which keeps their cost out of most fetches.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Step {
    /// This leader first sent the client to a follower to read from this offset.
    Redirected(Offset),
    /// The client still had the same offset after [`PATIENCE`].
    Returned,
    /// This node began to respond with `NOT_LEADER_OR_FOLLOWER`.
    Refused,
}

/// The last step of each partition on one connection, and its time.
#[derive(Default)]
pub(crate) struct RedirectHistory {
    steps: BTreeMap<TopicPartition, (Step, Instant)>,
    swept_at: Option<Instant>,
}

impl RedirectHistory {
    /// Drops the entries that are older than [`MEMORY`], at most once per [`SWEEP_INTERVAL`].
    pub(crate) fn forget_old(&mut self, now: Instant) {
        if self.swept_at.is_none_or(|at| now >= at + SWEEP_INTERVAL) {
            self.steps.retain(|_, (_, at)| now < *at + MEMORY);
            self.swept_at = Some(now);
        }
    }

    /// Drops the entry of a partition that this node has served as a follower.
    pub(crate) fn forget(&mut self, id: &TopicPartition) {
        self.steps.remove(id);
    }

    /// Records that this leader has sent the client to a follower.
    pub(crate) fn on_redirected(&mut self, id: TopicPartition, offset: Offset, now: Instant) {
        if !matches!(self.steps.get(&id), Some((Step::Redirected(from), _)) if *from == offset) {
            self.steps.insert(id, (Step::Redirected(offset), now));
        }
    }

    /// Records a fetch at the leader. Returns whether the leader must serve it because a redirect has failed.
    pub(crate) fn stays_at_leader(
        &mut self,
        id: TopicPartition,
        offset: Offset,
        now: Instant,
    ) -> bool {
        match self.steps.get(&id) {
            Some((Step::Redirected(from), at)) if *from == offset && now >= *at + PATIENCE => {
                self.steps.insert(id, (Step::Returned, now));
                true
            }
            Some((Step::Returned, at)) => now < *at + LEADER_READS,
            _ => false,
        }
    }

    /// Records a refusal. Returns how long the client has been refused, or `None` if this is the first time.
    pub(crate) fn on_refused(&mut self, id: TopicPartition, now: Instant) -> Option<Duration> {
        if let Some((Step::Refused, since)) = self.steps.get(&id) {
            return Some(now.duration_since(*since));
        }
        self.steps.insert(id, (Step::Refused, now));
        None
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{PartitionId, TopicId};

    use super::*;

    const ID: TopicPartition = TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::ZERO);

    #[test]
    fn a_client_that_returns_soon_without_progress_is_served_by_the_leader_for_a_while() {
        let start = Instant::now();
        let stays = |offset: u64, seconds: &[u64]| {
            let mut history = RedirectHistory::default();
            history.on_redirected(ID, Offset::ZERO, start);
            let fetches = seconds.iter().map(|seconds| {
                let now = start + Duration::from_secs(*seconds);
                history.forget_old(now);
                history.stays_at_leader(ID, Offset::new(offset), now)
            });
            fetches.collect::<Vec<_>>()
        };

        assert_eq!(stays(0, &[0, 1, 5, 6]), [false, true, true, false]);
        assert_eq!(stays(0, &[59, 63, 64]), [true, true, false]);
        assert_eq!(
            stays(0, &[300]),
            [false],
            "its preferred replica has expired"
        );
        assert_eq!(stays(1, &[1]), [false], "it has read from the follower");
    }
}
