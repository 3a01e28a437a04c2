//! Handles the streams to followers and leaders on other nodes. Most of their messages concern one replica. The
//! exception is a *beat*, which is one heartbeat for all partitions on a stream.

use quorate_log::Dir;
use quorate_types::{Bug, ErrorCode, NodeId, is_injected};

use crate::events::{Event, LeaderLink, Peer, StreamId};
use crate::host::ReplicaHost;
use crate::host::deferred_events::StreamChange;
use crate::host::shell::{Output, Shell};
use crate::messages::{FollowerMessage, LeaderMessage, SubscriptionError, ToFollower, ToLeader};

impl<D: Dir, P> ReplicaHost<D, P> {
    pub(super) fn on_follower_stream_closed(
        &mut self,
        shell: &mut impl Shell<D, P>,
        stream: StreamId,
    ) {
        // The stream's beats are kept until the idle replicas have been notified too.
        self.on_stream_change(shell, StreamChange::FollowerClosed(stream));
        if is_injected(Bug::ForgetBeatsEarly) {
            self.beats.on_closed(Peer::Follower(stream));
        }
    }

    pub(super) fn on_follower_message(
        &mut self,
        shell: &mut impl Shell<D, P>,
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
                shell.perform(Output::ToFollower(stream, ToFollower::Replica(error)));
            }
            ToLeader::Replica(message) => {
                let partition = message.partition();
                let event = Event::FromFollower {
                    stream,
                    from,
                    message,
                };
                self.feed(shell, partition, event);
            }
            ToLeader::Beat(answer) => {
                for partition in self.beats.on_answer(stream, &answer) {
                    self.feed(shell, partition, Event::HeartbeatDue { stream });
                }
            }
        }
    }

    /// Resumes pushing to a follower whose queue was full.
    pub(super) fn on_stream_writable(&mut self, shell: &mut impl Shell<D, P>, stream: StreamId) {
        for partition in self.beats.subscribed(Peer::Follower(stream)) {
            self.feed(shell, partition, Event::StreamWritable { stream });
        }
    }

    pub(super) fn on_leader_stream_closed(
        &mut self,
        shell: &mut impl Shell<D, P>,
        link: LeaderLink,
    ) {
        if is_injected(Bug::CloseAllStreams) {
            for lanes in link.lanes.count().loops() {
                let link = LeaderLink { lanes, ..link };
                self.on_stream_change(shell, StreamChange::LeaderClosed(link));
            }
        }
        self.on_stream_change(shell, StreamChange::LeaderClosed(link));
        self.beats.on_closed(Peer::Leader(link));
    }

    pub(super) fn on_leader_message(
        &mut self,
        shell: &mut impl Shell<D, P>,
        link: LeaderLink,
        message: ToFollower,
    ) {
        match message {
            ToFollower::Replica(message) => {
                if let LeaderMessage::Batches(batches) = &message {
                    self.unsettled_bytes += batches.bytes.len();
                }
                let partition = message.partition();
                let from = link.leader;
                self.feed(shell, partition, Event::FromLeader { from, message });
            }
            ToFollower::Beat(beat) => {
                let answer = self.beats.on_beat(link, &beat, shell.now());
                self.beat_answers.push((link, answer));
            }
        }
    }
}
