//! Replication streams between followers and leaders. Messages on one stream stay in order; a message
//! on an old stream may arrive after those of a newer one.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_replication::{
    Event, FollowerMessage, LeaderMessage, Peer, StreamId, ToFollower, ToLeader,
};
use quorate_types::{NodeId, TopicPartition};
use rand::Rng;

use crate::checks::observation::{AcceptedSubscription, StepEvent};
use crate::environment::clock::{ms, us};
use crate::environment::network::{Stream, StreamToLeader, Traffic};
use crate::events::SimEvent;
use crate::trace::note;
use crate::world::World;

impl World {
    /// Sends a follower's message. Without a stream the message is lost, and a stream is opened.
    pub(crate) fn send_to_leader(&mut self, from: NodeId, to: NodeId, message: ToLeader) {
        let now = self.now;
        if let ToLeader::Replica(FollowerMessage::Subscribe(subscribe)) = &message {
            let asked = &mut self.streams.asked;
            asked.insert((from, subscribe.subscription), subscribe.leader_epoch);
        }
        match self.streams.to_leaders.get(&(from, to)) {
            Some(StreamToLeader::Opening) => {}
            Some(StreamToLeader::Open(stream)) => {
                let stream = *stream;
                let delay = self.draw_stream_delay();
                let blocked = self
                    .network
                    .blocked_until(from, to, Traffic::Replication, now);
                let Some(state) = self.streams.open.get_mut(&stream) else {
                    return;
                };
                let arrives = blocked.unwrap_or_default().max(now + delay);
                state.up_at = state.up_at.max(arrives);
                let wait = state.up_at - now;
                self.schedule(wait, SimEvent::FollowerMessageArrives { stream, message });
            }
            None => {
                self.streams
                    .to_leaders
                    .insert((from, to), StreamToLeader::Opening);
                let process_id = self.process_id(from);
                let wait = self.draw_delay();
                let open = SimEvent::OpenStream {
                    follower: from,
                    process_id,
                    leader: to,
                };
                self.schedule(wait, open);
            }
        }
    }

    /// Sends a leader's message on a follower's stream; it is lost if the stream has ended.
    pub(crate) fn send_to_follower(&mut self, from: NodeId, stream: StreamId, message: ToFollower) {
        let (now, process_id) = (self.now, self.process_id(from));
        let delay = self.draw_stream_delay();
        if let ToFollower::Replica(LeaderMessage::Accepted(accepted)) = &message
            && let Some(state) = self.streams.open.get(&stream)
            && let asked = (state.follower, accepted.subscription)
            && let Some(requested_epoch) = self.streams.asked.get(&asked).copied()
        {
            let node = from;
            self.step_events
                .push(StepEvent::SubscriptionAccepted(AcceptedSubscription {
                    node,
                    requested_epoch,
                }));
        }
        if let Some(state) = self.streams.open.get_mut(&stream)
            && (state.leader, state.leader_process_id) == (from, process_id)
            && state.follower_has_it
        {
            let to = state.follower;
            let blocked = self
                .network
                .blocked_until(from, to, Traffic::Replication, now);
            let arrives = blocked.unwrap_or_default().max(now + delay);
            state.down_at = state.down_at.max(arrives);
            let wait = state.down_at - now;
            self.schedule(wait, SimEvent::LeaderMessageArrives { stream, message });
        }
    }

    /// Opens a stream if both ends run and reach each other.
    pub(crate) fn open_stream(&mut self, follower: NodeId, leader: NodeId) {
        let reached = self.process(leader).is_some_and(|process| !process.paused)
            && self
                .network
                .can_connect(follower, leader, Traffic::Replication, self.now);
        if !reached {
            self.streams.to_leaders.remove(&(follower, leader));
            return self.step_all_replicas(follower, || Event::LeaderStreamClosed { leader });
        }
        // On some streams the leader's first messages take longer.
        let slow = !self.is_converging && self.rng.random_bool(0.6);
        let slow_start = us(if slow {
            self.rng.random_range(0..25_000)
        } else {
            0
        });
        self.streams.next_stream += 1;
        let stream = StreamId(self.streams.next_stream);
        let state = Stream {
            follower,
            follower_process_id: self.process_id(follower),
            leader,
            leader_process_id: self.process_id(leader),
            up_at: self.now,
            down_at: self.now + slow_start,
            follower_has_it: true,
            held: None,
        };
        self.streams.open.insert(stream, state);
        self.streams
            .to_leaders
            .insert((follower, leader), StreamToLeader::Open(stream));
        note!(self, None, "stream {}: {follower} -> {leader}", stream.0);
        for (node, peer) in [
            (follower, Peer::Leader(leader)),
            (leader, Peer::Follower(stream)),
        ] {
            if let Some(process) = self.process_mut(node) {
                process.beats.on_opened(peer);
            }
        }
        self.step_all_replicas(follower, || Event::LeaderStreamOpened { leader });
    }

    pub(crate) fn follower_message_arrives(&mut self, stream: StreamId, received: ToLeader) {
        let found = self.streams.open.get_mut(&stream);
        match found.and_then(|state| state.held.as_mut()) {
            Some(held) => held.push_back(received),
            None => self.leader_receives(stream, received),
        }
    }

    fn leader_receives(&mut self, stream: StreamId, received: ToLeader) {
        let Some(state) = self.streams.open.get(&stream) else {
            return;
        };
        let (from, to, process_id) = (state.follower, state.leader, state.leader_process_id);
        if self.process_id(to) != process_id {
            return;
        }
        let message = match received {
            ToLeader::Replica(message) => message,
            ToLeader::Beat(answer) => {
                self.made_progress = false;
                let process = self.process_mut(to).filter(|p| p.blocked.is_none());
                let others = process.map(|running| running.beats.on_answer(stream, &answer));
                for id in others.unwrap_or_default() {
                    self.step_replica(to, id, Event::HeartbeatDue { stream });
                }
                return;
            }
        };
        if matches!(message, FollowerMessage::Subscribe(_)) {
            self.release_where(|state| (state.follower, state.leader) == (from, to));
        }
        let id = message.partition();
        note!(
            self,
            Some(id),
            "{from} -> {to} on {}: {}",
            stream.0,
            describe_follower_message(&message)
        );
        let event = Event::FromFollower {
            stream,
            from,
            message,
        };
        self.step_replica(to, id, event);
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

    fn release_where(&mut self, concerned: impl Fn(&Stream) -> bool) {
        for stream in self.streams_where(|state| state.held.is_some() && concerned(state)) {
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

    pub(crate) fn leader_message_arrives(&mut self, stream: StreamId, received: ToFollower) {
        let Some(state) = self.streams.open.get(&stream) else {
            return;
        };
        let (from, to, process_id) = (state.leader, state.follower, state.follower_process_id);
        if self.process_id(to) != process_id || !state.follower_has_it {
            return;
        }
        let message = match received {
            ToFollower::Replica(message) => message,
            ToFollower::Beat(beat) => {
                self.made_progress = false;
                let now = self.clock_of(to);
                let process = self.process_mut(to).filter(|p| p.blocked.is_none());
                let due = process.map(|running| running.beats.on_beat(from, &beat, now));
                if let Some(answer) = due {
                    self.send_to_leader(to, from, ToLeader::Beat(answer));
                }
                return;
            }
        };
        let id = message.partition();
        note!(
            self,
            Some(id),
            "{from} -> {to} on {}: {}",
            stream.0,
            describe_leader_message(&message)
        );
        self.step_replica(to, id, Event::FromLeader { from, message });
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
        let (follower, leader, process_id) =
            (state.follower, state.leader, state.follower_process_id);
        self.streams.congested.remove(&stream);
        let under_way = state.up_at.saturating_sub(self.now);
        let drain_time = if state.held.is_some() {
            under_way + ms(250)
        } else if self.is_converging || self.rng.random_bool(0.4) {
            Duration::ZERO
        } else if self.rng.random_bool(0.5) {
            state.held = Some(VecDeque::new());
            under_way + ms(250)
        } else {
            under_way
        };
        let lingers = drain_time + self.draw_delay();
        self.schedule(lingers, SimEvent::StreamEndReachesLeader { stream });
        note!(self, None, "stream {} breaks", stream.0);
        if self.process_id(follower) == process_id {
            self.streams.to_leaders.remove(&(follower, leader));
            self.step_all_replicas(follower, || Event::LeaderStreamClosed { leader });
            self.forget_beats(follower, Peer::Leader(leader));
        }
    }

    fn forget_beats(&mut self, node: NodeId, peer: Peer) {
        if let Some(process) = self.process_mut(node) {
            process.beats.on_closed(peer);
        }
    }

    /// Sends the beats that are due. Returns the partitions whose streams have fallen silent.
    pub(crate) fn send_beats(&mut self, node: NodeId, now: Duration) -> Vec<TopicPartition> {
        let beats = self.process_mut(node).map(|process| process.beats.due(now));
        let due = beats.unwrap_or_default();
        for (stream, beat) in due.beats {
            self.send_to_follower(node, stream, ToFollower::Beat(beat));
        }
        due.silent
    }

    pub(crate) fn stream_end_reaches_leader(&mut self, stream: StreamId) {
        let Some(state) = self.streams.open.remove(&stream) else {
            return;
        };
        if self.process_id(state.leader) == state.leader_process_id {
            self.step_all_replicas(state.leader, || Event::FollowerStreamClosed { stream });
            self.forget_beats(state.leader, Peer::Follower(stream));
        }
    }

    pub(crate) fn stream_writable(&mut self, stream: StreamId) {
        self.streams.congested.remove(&stream);
        if let Some(state) = self.streams.open.get(&stream) {
            let leader = state.leader;
            self.step_all_replicas(leader, || Event::StreamWritable { stream });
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

    pub(crate) fn streams_where(&self, concerned: impl Fn(&Stream) -> bool) -> Vec<StreamId> {
        let streams = self.streams.open.iter();
        let found = streams.filter(|(_, state)| concerned(state));
        found.map(|(stream, _)| *stream).collect()
    }

    /// Feeds an event to every replica on a node.
    pub(crate) fn step_all_replicas(&mut self, node: NodeId, event: impl Fn() -> Event) {
        for id in self.hosted_partitions(node) {
            self.step_replica(node, id, event());
        }
    }
}

fn describe_follower_message(message: &FollowerMessage) -> String {
    match message {
        FollowerMessage::Subscribe(m) => format!(
            "subscribe {} epoch {} at {} after epoch {:?}",
            m.subscription,
            m.leader_epoch,
            m.fetch_offset,
            m.last_fetched_epoch.map(|epoch| epoch.get())
        ),
        FollowerMessage::Ack(m) => {
            format!(
                "ack {} leo {} flushed {}",
                m.subscription, m.leo, m.flushed_leo
            )
        }
        FollowerMessage::Unsubscribe(m) => format!("unsubscribe {}", m.subscription),
    }
}

fn describe_leader_message(message: &LeaderMessage) -> String {
    match message {
        LeaderMessage::Accepted(m) => format!("accepted {}", m.subscription),
        LeaderMessage::Batches(m) => format!(
            "batches {} hw {}, {} bytes",
            m.subscription,
            m.high_watermark,
            m.bytes.len()
        ),
        LeaderMessage::Heartbeat(m) => {
            format!("heartbeat {} hw {}", m.subscription, m.high_watermark)
        }
        LeaderMessage::Diverged(m) => format!(
            "diverged {} epoch {:?} end {}",
            m.subscription, m.epoch, m.end_offset
        ),
        LeaderMessage::OutOfRange(m) => format!("out of range {}", m.subscription),
        LeaderMessage::Error(m) => format!("error {} {}", m.subscription, m.code),
    }
}
