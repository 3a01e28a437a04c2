//! Handles the messages on the replica loop's streams to followers and leaders on other nodes. Most messages concern one
//! replica. The exception is a *beat*, which is one heartbeat for all partitions on a stream.

use metrics::counter;
use quorate_replication::{
    Event, FollowerMessage, LeaderMessage, Peer, StreamId, SubscriptionError, ToFollower, ToLeader,
};
use quorate_types::{ErrorCode, NodeId};
use tracing::warn;

use crate::replicas::deferred_events::StreamChange;
use crate::replicas::replica_loop::ReplicaLoop;
use crate::streams::leader_links::SendResult;

impl ReplicaLoop {
    pub(crate) fn on_follower_message(
        &mut self,
        stream: StreamId,
        from: NodeId,
        message: ToLeader,
    ) {
        match message {
            ToLeader::Replica(FollowerMessage::Subscribe(subscribe))
                if !self.slots.contains_key(&subscribe.partition)
                    && !self.is_absent(&subscribe.partition) =>
            {
                // The replica may be about to be created, and the follower will retry shortly.
                let error = LeaderMessage::Error(SubscriptionError {
                    partition: subscribe.partition,
                    subscription: subscribe.subscription,
                    code: ErrorCode::NotLeaderOrFollower,
                });
                self.send_to_follower(stream, ToFollower::Replica(error));
            }
            ToLeader::Replica(message) => {
                let partition = message.partition();
                let event = Event::FromFollower {
                    stream,
                    from,
                    message,
                };
                self.feed(partition, event);
            }
            ToLeader::Beat(answer) => {
                for partition in self.streams.beats.on_answer(stream, &answer) {
                    self.feed(partition, Event::HeartbeatDue { stream });
                }
            }
        }
    }

    /// Resumes pushing to a follower whose queue was full and is now half empty.
    pub(crate) fn on_stream_writable(&mut self, stream: StreamId) {
        for partition in self.streams.beats.subscribed(Peer::Follower(stream)) {
            self.feed(partition, Event::StreamWritable { stream });
        }
    }

    pub(crate) fn on_leader_message(&mut self, from: NodeId, message: ToFollower) {
        match message {
            ToFollower::Replica(message) => {
                if let LeaderMessage::Batches(batches) = &message {
                    self.unsettled_bytes += batches.bytes.len();
                    let image = self.hosting.image();
                    if image.moves().contains(&batches.partition)
                        && image
                            .partition(&batches.partition)
                            .is_some_and(|partition| partition.is_added_copy(self.me))
                    {
                        counter!("quorate_moved_bytes_total").increment(batches.bytes.len() as u64);
                    }
                }

                self.feed(message.partition(), Event::FromLeader { from, message });
            }
            ToFollower::Beat(beat) => {
                let answer = self.streams.beats.on_beat(from, &beat, self.clock.now());
                self.beat_answers.push((from, answer));
            }
        }
    }

    pub(crate) fn on_leader_stream_closed(&mut self, leader: NodeId) {
        self.on_stream_change(StreamChange::LeaderClosed(leader));
        self.streams.beats.on_closed(Peer::Leader(leader));
    }

    pub(crate) fn answer_beats(&mut self) {
        for (leader, answer) in std::mem::take(&mut self.beat_answers) {
            self.send_to_leader(leader, ToLeader::Beat(answer));
        }
    }

    pub(crate) fn send_to_leader(&mut self, leader: NodeId, message: ToLeader) {
        let endpoint = self
            .hosting
            .image()
            .broker(leader)
            .map(|broker| &broker.internal);
        if self.links.send(leader, endpoint, message) == SendResult::Broken {
            self.broken_links.insert(leader);
        }
    }

    pub(crate) fn send_to_follower(&mut self, stream: StreamId, message: ToFollower) {
        if let Some(outgoing) = self.streams.followers.get(&stream)
            && !outgoing.send(message)
        {
            warn!(
                follower = %outgoing.follower,
                "closed a follower's stream because the follower disconnected or is reading too slowly"
            );
            // Dropping the queue ends the stream, and its receiving end then reports the close.
            self.streams.followers.remove(&stream);
        }
    }
}
