//! Replication streams between followers and leaders. Messages on one stream stay in order; a message
//! on an old stream may arrive after those of a newer one.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_replication::{
    FollowerMessage, Input, LeaderLink, LeaderMessage, StreamId, ToFollower, ToLeader,
};
use quorate_types::{Lanes, NodeId};
use rand::RngExt;

use crate::environment::clock::{ms, us};
use crate::environment::disk::NodeDisk;
use crate::environment::network::{Stream, StreamToLeader, Traffic};
use crate::events::{LoopId, SimEvent};
use crate::trace::note;
use crate::world::World;

impl World {
    /// The loop at which a stream with these lanes ends. `None` if the node is down, or has too many loops for it (R24).
    fn loop_of_stream(&self, node: NodeId, lanes: Lanes) -> Option<LoopId> {
        let lanes = self.process(node)?.loop_count.loop_of_stream(lanes)?;
        Some(LoopId { node, lanes })
    }

    fn deliver_from_stream(&mut self, node: NodeId, lanes: Lanes, input: Input<NodeDisk>) {
        if let Some(loop_id) = self.loop_of_stream(node, lanes) {
            self.deliver(loop_id, input);
        }
    }

    /// Sends a follower's message. Without a stream the message is lost, and a stream is opened.
    pub(crate) fn send_to_leader(&mut self, follower: NodeId, link: LeaderLink, message: ToLeader) {
        if let ToLeader::Replica(FollowerMessage::Subscribe(subscribe)) = &message {
            let subscription = (follower, subscribe.subscription);
            self.streams
                .asked
                .insert(subscription, subscribe.leader_epoch);
            if let Some(links) = &mut self.streams.subscribed_links {
                links.insert((follower, link));
            }
        }

        match self.streams.to_leaders.get(&(follower, link)).copied() {
            Some(StreamToLeader::Opening) => {}
            Some(StreamToLeader::Open(stream)) => {
                let arrival = self.draw_arrival(follower, link.leader);
                if let Some(state) = self.streams.open.get_mut(&stream) {
                    state.up_at = state.up_at.max(arrival);
                    let wait = state.up_at - self.now;
                    self.schedule(wait, SimEvent::FollowerMessageArrives { stream, message });
                }
            }
            None => {
                let to_leaders = &mut self.streams.to_leaders;
                to_leaders.insert((follower, link), StreamToLeader::Opening);
                let wait = self.draw_delay();
                let event = SimEvent::OpenStream {
                    follower,
                    process_id: self.process_id(follower),
                    link,
                };
                self.schedule(wait, event);
            }
        }
    }

    /// Sends a leader's message on a follower's stream. It is lost if the stream has ended.
    pub(crate) fn send_to_follower(
        &mut self,
        leader: NodeId,
        stream: StreamId,
        message: ToFollower,
    ) {
        let Some(state) = self.streams.open.get(&stream) else {
            return;
        };
        if !state.follower_has_it {
            return;
        }

        let arrival = self.draw_arrival(leader, state.follower);
        if let Some(state) = self.streams.open.get_mut(&stream) {
            state.down_at = state.down_at.max(arrival);
            let wait = state.down_at - self.now;
            self.schedule(wait, SimEvent::LeaderMessageArrives { stream, message });
        }
    }

    /// When a message arrives, unless it has to wait for an earlier one.
    fn draw_arrival(&mut self, from: NodeId, to: NodeId) -> Duration {
        let arrival = self.now + self.draw_stream_delay();
        let blocked_until = self
            .network
            .blocked_until(from, to, Traffic::Replication, self.now);
        arrival.max(blocked_until.unwrap_or_default())
    }

    /// Opens a stream if both ends run and reach each other, and the leader accepts its lanes.
    pub(crate) fn open_stream(&mut self, follower: NodeId, link: LeaderLink) {
        let LeaderLink { leader, lanes } = link;
        let is_reachable = self
            .process(leader)
            .is_some_and(|process| !process.is_paused)
            && self
                .network
                .can_connect(follower, leader, Traffic::Replication, self.now);
        if !is_reachable || self.loop_of_stream(leader, lanes).is_none() {
            self.streams.to_leaders.remove(&(follower, link));
            return self.deliver_from_stream(follower, lanes, Input::LeaderStreamClosed(link));
        }

        self.streams.next_stream += 1;
        let stream = StreamId(self.streams.next_stream);
        let mut down_at = self.now;
        if self.is_flapping(follower) || self.is_flapping(leader) {
            let lifetime = us(self.rng.random_range(2_000..8_000));
            self.schedule(lifetime, SimEvent::BreakStream { stream });
        } else if !self.is_converging && self.rng.random_bool(0.6) {
            // The leader's first messages take longer.
            down_at += us(self.rng.random_range(0..25_000));
        }

        let state = Stream {
            follower,
            follower_process_id: self.process_id(follower),
            leader,
            leader_process_id: self.process_id(leader),
            lanes,
            up_at: self.now,
            down_at,
            follower_has_it: true,
            held: None,
        };
        self.streams.open.insert(stream, state);
        let to_leaders = &mut self.streams.to_leaders;
        to_leaders.insert((follower, link), StreamToLeader::Open(stream));
        note!(
            self,
            None,
            "stream {}: {follower} -> {leader}, lanes {lanes}",
            stream.0
        );

        self.deliver_from_stream(leader, lanes, Input::FollowerStreamOpened(stream));
        self.deliver_from_stream(follower, lanes, Input::LeaderStreamOpened(link));
    }

    fn is_flapping(&self, node: NodeId) -> bool {
        let until = self.streams.flapping_until.get(&node);
        !self.is_converging && until.is_some_and(|until| self.now < *until)
    }

    pub(crate) fn follower_message_arrives(&mut self, stream: StreamId, message: ToLeader) {
        let state = self.streams.open.get_mut(&stream);
        match state.and_then(|state| state.held.as_mut()) {
            Some(held) => held.push_back(message),
            None => self.leader_receives(stream, message),
        }
    }

    fn leader_receives(&mut self, stream: StreamId, message: ToLeader) {
        let Some(state) = self.streams.open.get(&stream) else {
            return;
        };
        let from = state.follower;
        let to = state.leader;
        let lanes = state.lanes;
        if self.process_id(to) != state.leader_process_id {
            return;
        }

        match &message {
            ToLeader::Beat(_) => self.made_progress = false,
            ToLeader::Replica(message) => {
                if matches!(message, FollowerMessage::Subscribe(_)) {
                    self.release_where(|state| state.follower == from && state.leader == to);
                }
                note!(
                    self,
                    Some(message.partition()),
                    "{from} -> {to} on {}: {}",
                    stream.0,
                    describe_follower_message(message)
                );
            }
        }
        self.deliver_from_stream(
            to,
            lanes,
            Input::FromFollower {
                stream,
                from,
                message,
            },
        );
    }

    /// Holds back a follower's messages until its next subscription.
    pub(crate) fn hold_streams_of(&mut self, follower: NodeId) {
        let streams = self.streams.open.values_mut();
        for state in streams.filter(|state| state.follower == follower) {
            state.held.get_or_insert_default();
        }
    }

    /// Delivers the messages that a follower's streams have held back.
    pub(crate) fn release_streams_of(&mut self, follower: NodeId) {
        self.release_where(|state| state.follower == follower);
    }

    fn release_where(&mut self, is_selected: impl Fn(&Stream) -> bool) {
        for stream in self.streams_where(|state| state.held.is_some() && is_selected(state)) {
            let wait = us(self.rng.random_range(0..4_000));
            self.schedule(wait, SimEvent::HeldMessageArrives { stream });
        }
    }

    /// Delivers the first message that a stream has held back. Those that arrive meanwhile wait behind the others.
    pub(crate) fn held_message_arrives(&mut self, stream: StreamId) {
        let Some(state) = self.streams.open.get_mut(&stream) else {
            return;
        };
        let Some(message) = state.held.as_mut().and_then(VecDeque::pop_front) else {
            state.held = None;
            return;
        };
        let wait = us(self.rng.random_range(0..500));
        self.schedule(wait, SimEvent::HeldMessageArrives { stream });
        self.leader_receives(stream, message);
    }

    pub(crate) fn leader_message_arrives(&mut self, stream: StreamId, message: ToFollower) {
        let Some(state) = self.streams.open.get(&stream) else {
            return;
        };
        let from = state.leader;
        let to = state.follower;
        let link = state.link();
        if self.process_id(to) != state.follower_process_id || !state.follower_has_it {
            return;
        }

        match &message {
            ToFollower::Beat(_) => self.made_progress = false,
            ToFollower::Replica(message) => {
                note!(
                    self,
                    Some(message.partition()),
                    "{from} -> {to} on {}: {}",
                    stream.0,
                    describe_leader_message(message)
                );
            }
        }
        self.deliver_from_stream(to, link.lanes, Input::FromLeader { link, message });
    }

    /// Breaks a stream. The follower notices at once; messages that it had sent may still reach the
    /// leader.
    pub(crate) fn break_stream(&mut self, stream: StreamId) {
        let Some(state) = self.streams.open.get_mut(&stream) else {
            return;
        };
        if !state.follower_has_it {
            return;
        }
        state.follower_has_it = false;
        let follower = state.follower;
        let link = state.link();
        let process_id = state.follower_process_id;
        self.streams.congested.remove(&stream);

        let in_transit = state.up_at.saturating_sub(self.now);
        let drain_time = if state.held.is_some() {
            in_transit + ms(250)
        } else if self.is_converging || self.rng.random_bool(0.4) {
            Duration::ZERO
        } else if self.rng.random_bool(0.5) {
            state.held = Some(VecDeque::new());
            in_transit + ms(250)
        } else {
            in_transit
        };
        let wait = drain_time + self.draw_delay();
        self.schedule(wait, SimEvent::StreamEndReachesLeader { stream });
        note!(self, None, "stream {} breaks", stream.0);

        if self.process_id(follower) == process_id {
            self.streams.to_leaders.remove(&(follower, link));
            self.deliver_from_stream(follower, link.lanes, Input::LeaderStreamClosed(link));
        }
    }

    pub(crate) fn stream_end_reaches_leader(&mut self, stream: StreamId) {
        let Some(state) = self.streams.open.remove(&stream) else {
            return;
        };
        if self.process_id(state.leader) == state.leader_process_id {
            self.deliver_from_stream(
                state.leader,
                state.lanes,
                Input::FollowerStreamClosed(stream),
            );
        }
    }

    pub(crate) fn stream_writable(&mut self, stream: StreamId) {
        self.streams.congested.remove(&stream);
        if let Some(state) = self.streams.open.get(&stream) {
            self.deliver_from_stream(
                state.leader,
                state.lanes,
                Input::FollowerStreamWritable(stream),
            );
        }
    }

    /// Breaks all streams of a node whose process has ended.
    pub(crate) fn break_all_of(&mut self, node: NodeId) {
        self.streams
            .to_leaders
            .retain(|(follower, _), _| *follower != node);
        for stream in self.streams_where(|state| state.follower == node || state.leader == node) {
            let delay = self.draw_delay();
            self.schedule(delay, SimEvent::BreakStream { stream });
        }
    }

    pub(crate) fn streams_where(&self, is_selected: impl Fn(&Stream) -> bool) -> Vec<StreamId> {
        let streams = self.streams.open.iter();
        let selected = streams.filter(|(_, state)| is_selected(state));
        selected.map(|(stream, _)| *stream).collect()
    }
}

fn describe_follower_message(message: &FollowerMessage) -> String {
    match message {
        FollowerMessage::Subscribe(message) => format!(
            "subscribe {} epoch {} at {} after epoch {:?}",
            message.subscription,
            message.leader_epoch,
            message.fetch_offset,
            message.last_fetched_epoch.map(|epoch| epoch.get())
        ),
        FollowerMessage::Ack(message) => {
            format!(
                "ack {} leo {} flushed {}",
                message.subscription, message.leo, message.flushed_leo
            )
        }
        FollowerMessage::Unsubscribe(message) => format!("unsubscribe {}", message.subscription),
    }
}

fn describe_leader_message(message: &LeaderMessage) -> String {
    match message {
        LeaderMessage::Accepted(message) => format!("accepted {}", message.subscription),
        LeaderMessage::Batches(message) => format!(
            "batches {} hw {}, {} bytes",
            message.subscription,
            message.high_watermark,
            message.bytes.len()
        ),
        LeaderMessage::Heartbeat(message) => {
            format!(
                "heartbeat {} hw {}",
                message.subscription, message.high_watermark
            )
        }
        LeaderMessage::Diverged(message) => format!(
            "diverged {} epoch {:?} end {}",
            message.subscription, message.epoch, message.end_offset
        ),
        LeaderMessage::OutOfRange(message) => format!("out of range {}", message.subscription),
        LeaderMessage::Error(message) => format!("error {} {}", message.subscription, message.code),
    }
}
