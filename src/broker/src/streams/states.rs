//! The state of the streams to other nodes, which replicas query through the [`Streams`] trait.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_quorum::QuorumHandle;
use quorate_replication::{Beats, Peer, StreamId, Streams, Timing};
use quorate_types::NodeId;

use crate::streams::follower_queue::FollowerQueue;

/// If the replica loop has not run for this long, it is assumed to have been paused, and `resumed_at` is set (R6).
const MIN_PAUSE: Duration = Duration::from_millis(500);

/// The queues to the followers, and the liveness information from the *beats* (one heartbeat per stream).
pub(crate) struct ReplicaLoopStreams {
    pub(crate) followers: BTreeMap<StreamId, FollowerQueue>,
    pub(crate) beats: Beats,
    quorum: QuorumHandle,
    /// When the replica loop last ran.
    awake_at: Duration,
    resumed_at: Option<Duration>,
}

impl ReplicaLoopStreams {
    pub(crate) fn new(timing: &Timing, quorum: QuorumHandle, now: Duration) -> Self {
        Self {
            followers: BTreeMap::new(),
            beats: Beats::new(timing.heartbeat_interval),
            quorum,
            awake_at: now,
            resumed_at: None,
        }
    }

    /// Must be called before a replica handles an event, and in each iteration of the replica loop.
    pub(crate) fn note_awake(&mut self, now: Duration) {
        let previously_awake_at = std::mem::replace(&mut self.awake_at, now);
        if now > previously_awake_at + MIN_PAUSE {
            self.resumed_at = Some(now);
        }
    }
}

impl Streams for ReplicaLoopStreams {
    fn resumed_at(&self) -> Option<Duration> {
        self.resumed_at
    }

    fn free_bytes(&self, stream: StreamId) -> usize {
        let queue = self.followers.get(&stream);
        queue.map_or(0, FollowerQueue::free_bytes)
    }

    fn confirmed_at(&self, peer: Peer) -> Option<Duration> {
        self.beats.confirmed_at(peer)
    }

    fn is_link_cut(&self, node: NodeId) -> bool {
        let leader = self.quorum.leadership().borrow().leader;
        leader.is_some_and(|controller| {
            self.quorum
                .with_pulses(|pulses, now| pulses.is_link_cut(node, controller, now))
        })
    }
}
