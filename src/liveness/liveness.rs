//! The state machine behind sessions, probes and fencing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{
    Broker, BrokerState, ClusterUptime, Command, MetadataImage, PROCESS_GONE, VANISHED,
};
use quorate_types::{BrokerEpoch, Bug, NodeId, Timestamp, is_injected};

use crate::messages::{
    Action, ConnectionId, Heartbeat, HeartbeatAnswer, LivenessTiming, Probe, ProbeResult,
    StaysFenced,
};
use crate::pulses::Pulses;
use crate::rebalance::Rebalance;
use crate::session::{Session, Suspicion};

/// Pause before a fencing that the quorum did not decide is proposed again.
const FENCE_RETRY: Duration = Duration::from_millis(50);

/// A broker that was not fenced for this long has no penalty from earlier fencings.
const PENALTY_EXPIRES: Duration = Duration::from_secs(300);

/// Clocks that differ by less agree.
const CLOCK_TOLERANCE_MS: i64 = 60_000;

/// The sessions of all brokers with this controller.
pub struct Liveness {
    timing: LivenessTiming,
    image: Arc<MetadataImage>,
    sessions: BTreeMap<NodeId, Session>,
    active_since: Duration,
    last_tick: Duration,
    rebalance: Rebalance,
    /// When the current step of the cluster's uptime began.
    uptime_step_began: Duration,
}

impl Liveness {
    /// For a node that has just become the active controller. Every broker gets a full session. A broker that
    /// does not open its stream within [`LivenessTiming::first_contact`] is probed.
    pub fn new(timing: LivenessTiming, image: Arc<MetadataImage>, now: Duration) -> Self {
        let mut liveness = Self {
            timing,
            image: Arc::clone(&image),
            sessions: BTreeMap::new(),
            active_since: now,
            last_tick: now,
            rebalance: Rebalance::new(now),
            uptime_step_began: now,
        };
        liveness.take_image(image, now);
        for session in liveness.sessions.values_mut() {
            session.suspicion = Suspicion::begin(now + timing.first_contact);
        }
        liveness
    }

    /// Takes a newer metadata image. Each new registration begins a new session.
    pub fn take_image(&mut self, image: Arc<MetadataImage>, now: Duration) {
        self.sessions
            .retain(|node, _| image.broker(*node).is_some());
        for broker in image.brokers().values() {
            let session = self
                .sessions
                .entry(broker.node)
                .or_insert_with(|| Session::new(broker.epoch, now));
            if session.epoch != broker.epoch {
                let (fence_count, fenced_until) = (session.fence_count, session.fenced_until);
                *session = Session {
                    fence_count,
                    fenced_until,
                    ..Session::new(broker.epoch, now)
                };
            }
            // Only an applied fencing counts: without a quorum it is proposed many times.
            if broker.state == BrokerState::Fenced && session.fencing.take().is_some() {
                if now > session.fenced_until + PENALTY_EXPIRES {
                    session.fence_count = 0;
                }
                session.fence_count += 1;
                // The first three fencings cost nothing. A broker that keeps failing waits longer each time.
                let wait = Duration::from_secs(1) * session.fence_count.saturating_sub(3).min(30);
                session.fenced_until = now + wait;
            }
            match broker.state {
                BrokerState::ShuttingDown => {
                    session.shutdown_at.get_or_insert(image.applied().index);
                }
                BrokerState::Fenced | BrokerState::Active => session.shutdown_at = None,
            }
        }
        self.image = image;
    }

    /// Handles a broker's heartbeat.
    pub fn heartbeat(
        &mut self,
        connection: ConnectionId,
        beat: &Heartbeat,
        now: Duration,
        out: &mut Vec<Action>,
    ) -> HeartbeatAnswer {
        let image = Arc::clone(&self.image);
        let Some((broker, session)) = image
            .broker(beat.node)
            .zip(self.sessions.get_mut(&beat.node))
        else {
            return HeartbeatAnswer::default();
        };
        // From another process of the node, or from a registration that this image does not show yet.
        if beat.broker_epoch != Some(broker.epoch) || beat.incarnation != broker.incarnation {
            return HeartbeatAnswer::default();
        }
        let stalled_for = if is_injected(Bug::IgnoreStalls) {
            Duration::ZERO
        } else {
            beat.stalled_for
                .max(session.behind_for(beat.applied, image.applied().index, now))
        };
        session.last_progress = session.last_progress.max(now.saturating_sub(stalled_for));
        session.last_heartbeat = Some(now);
        session.connection = Some(connection);
        session.applied = beat.applied;
        session.suspicion = Suspicion::None;
        session.clock_ahead = beat.wall.map(|wall| wall.millis() - millis(now));
        let reached = beat.applied.get() >= broker.epoch.get();
        let mut stays_fenced = None;
        let is_withheld = session.fencing.is_some() && !is_injected(Bug::AnswerWhileFencing);
        match broker.state {
            // A stalled broker stays fenced. It reports the reason itself.
            BrokerState::Fenced
                if beat.ready
                    && reached
                    && stalled_for < self.timing.session_timeout / 2
                    && !beat.wants_shutdown =>
            {
                if now < session.fenced_until {
                    stays_fenced = Some(StaysFenced::Often);
                } else {
                    stays_fenced = session.stays_fenced;
                    if !session.calling_back && !session.proposing {
                        session.calling_back = true;
                        out.push(Action::Probe(probe_of(broker)));
                    }
                }
            }
            BrokerState::Active if beat.wants_shutdown && !session.proposing => {
                session.proposing = true;
                let (node, epoch) = (broker.node, broker.epoch);
                let command = Command::BeginControlledShutdown { node, epoch };
                out.push(Action::Propose {
                    node: Some(node),
                    command,
                });
            }
            _ => {}
        }
        HeartbeatAnswer {
            may_stop: beat.wants_shutdown && self.may_stop(broker),
            is_withheld,
            stays_fenced,
            cluster_time: self.cluster_time(now),
        }
    }

    /// The lower median of the living brokers' wall clocks, if most of them are known. While a broker is missing that would
    /// decide between two clocks, nobody knows: each broker keeps the time that it was told last.
    fn cluster_time(&self, now: Duration) -> Option<Timestamp> {
        let brokers = self.image.brokers().values();
        let living: Vec<_> = brokers.filter(|broker| !broker.is_gone()).collect();
        let sessions = living
            .iter()
            .filter_map(|broker| self.sessions.get(&broker.node));
        let mut clocks: Vec<i64> = sessions.filter_map(|session| session.clock_ahead).collect();
        if clocks.len() * 2 <= living.len() {
            return None;
        }
        clocks.sort_unstable();
        let (lower, upper) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
        let is_complete = clocks.len() == self.image.brokers().len();
        if !is_complete && upper - lower > CLOCK_TOLERANCE_MS {
            return None;
        }
        Some(Timestamp::from_millis(lower + millis(now)))
    }

    fn may_stop(&self, broker: &Broker) -> bool {
        let leads = |node| {
            self.image
                .partitions()
                .values()
                .any(|reg| reg.leader == Some(node))
        };
        // A fenced broker leads nothing.
        if broker.state == BrokerState::Fenced {
            return true;
        }
        let shutdown_at = self
            .sessions
            .get(&broker.node)
            .and_then(|session| session.shutdown_at);
        let (BrokerState::ShuttingDown, Some(since)) = (broker.state, shutdown_at) else {
            return false;
        };
        let others_know = self
            .image
            .brokers()
            .values()
            .filter(|other| other.node != broker.node && other.state == BrokerState::Active)
            .all(|other| {
                self.sessions
                    .get(&other.node)
                    .is_some_and(|session| session.applied >= since)
            });
        others_know && !leads(broker.node)
    }

    /// A connection has ended. If it was reset, the broker is probed at once.
    pub fn connection_ended(&mut self, connection: ConnectionId, reset: bool, now: Duration) {
        for session in self.sessions.values_mut() {
            if session.connection == Some(connection) {
                session.connection = None;
                if reset {
                    session.suspicion = Suspicion::begin(now);
                }
            }
        }
    }

    /// Handles the result of an [`Action::Probe`].
    pub fn on_probe_result(
        &mut self,
        probe: &Probe,
        result: ProbeResult,
        now: Duration,
        out: &mut Vec<Action>,
    ) {
        let image = Arc::clone(&self.image);
        let Some(broker) = image.broker(probe.node).filter(|b| b.epoch == probe.epoch) else {
            return;
        };
        let interval = self.timing.probe_interval;
        let Some(session) = self.sessions.get_mut(&probe.node) else {
            return;
        };
        if std::mem::take(&mut session.calling_back) {
            let (node, incarnation) = (broker.node, broker.incarnation);
            let answered = result == ProbeResult::Alive { node, incarnation };
            session.stays_fenced = (!answered).then(|| StaysFenced::after(result));
            if answered && broker.state == BrokerState::Fenced && !session.proposing {
                session.proposing = true;
                let command = Command::UnfenceBroker {
                    node,
                    epoch: broker.epoch,
                };
                out.push(Action::Propose {
                    node: Some(node),
                    command,
                });
            }
            return;
        }
        let Suspicion::Probing {
            refused,
            in_flight: true,
            left,
            ..
        } = session.suspicion
        else {
            return;
        };
        session.suspicion = match result {
            ProbeResult::Refused if refused == 0 => Suspicion::Probing {
                at: now + interval,
                refused: 1,
                in_flight: false,
                left,
            },
            ProbeResult::Refused => {
                let cause = format!("{PROCESS_GONE} (connection refused)");
                self.fence(broker, cause, now, out);
                return;
            }
            ProbeResult::Silent if left > 1 => Suspicion::Probing {
                at: now + interval,
                refused: 0,
                in_flight: false,
                left: left - 1,
            },
            // The process may only be slow: the session decides.
            ProbeResult::Silent | ProbeResult::Alive { .. } => Suspicion::None,
        };
    }

    /// The quorum has found a node's process gone before this controller was active: its address refused two
    /// connections after its Raft stream broke.
    pub fn on_process_gone(
        &mut self,
        node: NodeId,
        epoch: BrokerEpoch,
        now: Duration,
        out: &mut Vec<Action>,
    ) {
        let image = Arc::clone(&self.image);
        let is_back = |session: &Session| session.connection.is_some();
        if self.sessions.get(&node).is_none_or(is_back) {
            return;
        }
        if let Some(broker) = image.broker(node).filter(|broker| broker.epoch == epoch) {
            let cause = format!("{PROCESS_GONE} (connection was refused)");
            self.fence(broker, cause, now, out);
        }
    }

    /// Fences the brokers that have vanished (M28). Call it with each [`Self::tick`]. `pulses` must have an image that is
    /// at least as new as this one's, and the same clock.
    pub fn check_pulses(&mut self, pulses: &Pulses, now: Duration, out: &mut Vec<Action>) {
        let image = Arc::clone(&self.image);
        for (node, session) in &mut self.sessions {
            let sender = pulses.senders.get(node);
            session.timeout = sender.map_or(Duration::ZERO, |known| known.last.session);
        }
        let pause = self.timing.rebalance_pause;
        self.rebalance.is_paused = pulses.roster.members.values().any(|member| {
            !member.is_active && member.vanished_at.is_some_and(|at| now < at + pause)
        });
        for (node, _) in pulses.silent(now) {
            let (Some(broker), Some(session)) = (image.broker(node), self.sessions.get(&node))
            else {
                continue;
            };
            let last_heartbeat = if is_injected(Bug::ForgetSilence) {
                session.last_heartbeat.unwrap_or(self.active_since)
            } else {
                session.last_heartbeat.unwrap_or_default()
            };
            if broker.state == BrokerState::Active
                && pulses.roster.is_active(node)
                && session.fencing.is_none()
                && let Some(silence) = pulses.vanished_for(node, last_heartbeat, now)
                && self.stays_a_minority(pulses, node, now)
            {
                let cause = format!("{VANISHED} (no heartbeat for {} ms)", silence.as_millis());
                self.fence(broker, cause, now, out);
            }
        }
    }

    /// M30: whether silence will have fenced a minority of the brokers in this session, if it fences one more.
    fn stays_a_minority(&self, pulses: &Pulses, next: NodeId, now: Duration) -> bool {
        let members = &pulses.roster.members;
        let fenced = members.iter().filter(|(node, member)| {
            let pending = self
                .sessions
                .get(node)
                .and_then(|known| known.fencing.as_ref());
            **node == next
                || pending.is_some_and(|cause| cause.starts_with(VANISHED))
                || member
                    .vanished_at
                    .is_some_and(|at| pulses.is_recent(at, now))
        });
        let all = members
            .values()
            .filter(|member| pulses.may_be_active(member, now));
        fenced.count() * 2 < all.count() || is_injected(Bug::FenceWithoutBound)
    }

    fn fence(&mut self, broker: &Broker, cause: String, now: Duration, out: &mut Vec<Action>) {
        let Some(session) = self.sessions.get_mut(&broker.node) else {
            return;
        };
        if session.proposing || broker.is_gone() {
            // Probe again later: the proposal in flight has to be decided first.
            if let Suspicion::Probing { in_flight, at, .. } = &mut session.suspicion {
                (*in_flight, *at) = (false, now + self.timing.probe_interval);
            }
            return;
        }
        session.suspicion = Suspicion::None;
        session.proposing = true;
        session.fencing = Some(cause.clone());
        session.fence_retry_at = now + FENCE_RETRY;
        let (node, epoch) = (broker.node, broker.epoch);
        let command = Command::FenceBroker { node, epoch, cause };
        out.push(Action::Propose {
            node: Some(node),
            command,
        });
    }

    /// An [`Action::Propose`] has ended. Its outcome does not matter here: the next image shows it.
    pub fn on_proposal_done(&mut self, node: Option<NodeId>) {
        match node {
            Some(broker) => {
                if let Some(session) = self.sessions.get_mut(&broker) {
                    session.proposing = false;
                }
            }
            None => self.rebalance.on_proposal_done(),
        }
    }

    /// Whether a broker may have to be fenced before the next pulse.
    pub fn is_in_doubt(&self, pulses: &Pulses, now: Duration) -> bool {
        let is_living = |node| self.image.broker(node).is_some_and(|it| !it.is_gone());
        let mut living = self.sessions.iter().filter(|(node, _)| is_living(**node));
        pulses.silence_in(now).is_some()
            || living.any(|(node, session)| {
                session.fencing.is_some()
                    || session.suspicion != Suspicion::None
                    || pulses.silent_for(*node, now).is_some()
            })
    }

    /// Handles everything that is due at `now`. Call it as often as pulses are sent, and every few milliseconds while
    /// [`Self::is_in_doubt`].
    pub fn tick(&mut self, now: Duration, out: &mut Vec<Action>) {
        let image = Arc::clone(&self.image);
        // If this process itself stood still, it could not receive heartbeats. So every session begins anew.
        if now.saturating_sub(self.last_tick) > self.timing.session_timeout / 2 {
            for session in self.sessions.values_mut() {
                session.last_progress = now;
            }
        }
        self.last_tick = now;
        for broker in image.brokers().values().filter(|broker| !broker.is_gone()) {
            let Some(session) = self.sessions.get_mut(&broker.node) else {
                continue;
            };
            if let Some(cause) = session.fencing.clone() {
                if now >= session.fence_retry_at {
                    self.fence(broker, cause, now, out);
                }
                continue;
            }
            let silent = now.saturating_sub(session.last_progress);
            let timeout = self.timing.session_timeout.max(session.timeout);
            if silent > timeout {
                let since_heartbeat = session
                    .last_heartbeat
                    .map_or(silent, |at| now.saturating_sub(at));
                let is_behind = session
                    .behind
                    .is_some_and(|(_, since)| since <= session.last_progress);
                // Even a healthy broker's last heartbeat tells of some milliseconds without progress.
                let is_silent = since_heartbeat > timeout / 2;
                let (what, lasts) = match (is_silent, is_behind) {
                    (true, _) => ("no heartbeat", since_heartbeat),
                    (_, true) => (
                        "it sends heartbeats, but has not received the metadata log",
                        silent,
                    ),
                    _ => (
                        "it sends heartbeats, but its partitions have made no progress",
                        silent,
                    ),
                };
                let cause = format!("{what} for {} ms", lasts.as_millis());
                self.fence(broker, cause, now, out);
                continue;
            }
            if let Suspicion::Probing {
                at,
                refused,
                in_flight: false,
                left,
            } = session.suspicion
                && at <= now
            {
                session.suspicion = Suspicion::Probing {
                    at,
                    refused,
                    in_flight: true,
                    left,
                };
                out.push(Action::Probe(probe_of(broker)));
            }
        }
        self.rebalance.tick(&image, &self.timing, now, out);
        if now.saturating_sub(self.uptime_step_began) >= ClusterUptime::STEP {
            self.uptime_step_began = now;
            let (node, command) = (None, Command::CountUptime);
            out.push(Action::Propose { node, command });
        }
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

fn probe_of(broker: &Broker) -> Probe {
    Probe {
        node: broker.node,
        epoch: broker.epoch,
        endpoint: broker.internal.clone(),
    }
}
