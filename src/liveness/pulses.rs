//! Pulses, by which nodes find out that a machine has vanished long before its session ends (M27 to M29).
//!
//! A node sends one to each node that it observes or that observes it. Each pulse names the nodes that its sender does not
//! hear, and echoes the newest pulse of its receiver. From the first the controller learns that a broker has vanished. From
//! the second a broker learns that it cannot have been fenced for that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::MetadataImage;
use quorate_types::{Bug, Incarnation, NodeId, is_injected};

use crate::roster::{Member, Roster};
use crate::sender::{Echo, Pulse, PulseTiming, Sender};

/// Fewer witnesses prove nothing.
const MIN_WITNESSES: usize = 2;

/// The pulse is not from the registered process of a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownSender;

/// What this node hears of the others. Bounded by the registered brokers.
#[derive(Debug)]
pub struct Pulses {
    pub(crate) me: NodeId,
    incarnation: Incarnation,
    pub(crate) timing: PulseTiming,
    image: Arc<MetadataImage>,
    pub(crate) roster: Roster,
    pub(crate) senders: BTreeMap<NodeId, Sender>,
    last_tick: Duration,
    /// This process stood still before, and could not hear anybody.
    awake_since: Duration,
}

impl Pulses {
    /// For a process that knows no broker yet.
    pub fn new(me: NodeId, incarnation: Incarnation, timing: PulseTiming, now: Duration) -> Self {
        Self {
            me,
            incarnation,
            timing,
            image: Arc::new(MetadataImage::new()),
            roster: Roster::default(),
            senders: BTreeMap::new(),
            last_tick: now,
            awake_since: now,
        }
    }

    /// Takes this node's newest metadata image. Call it before any question about a broker.
    pub fn take_image(&mut self, image: &Arc<MetadataImage>, now: Duration) {
        if image.applied().index <= self.image.applied().index {
            return;
        }
        let before = std::mem::replace(&mut self.image, Arc::clone(image));
        if !before.brokers().ptr_eq(image.brokers()) {
            self.update_roster(now);
        }
    }

    /// Takes the voters of the metadata quorum, sorted by id.
    pub fn set_voters(&mut self, voters: &[NodeId], now: Duration) {
        if self.roster.voters != voters {
            self.roster.voters = voters.to_vec();
            self.update_roster(now);
        }
    }

    fn update_roster(&mut self, now: Duration) {
        for node in self.roster.update(&self.image, now) {
            if let Some(sender) = self.senders.get_mut(&node) {
                sender.on_false_alarm(now);
            }
        }
        let roster = &self.roster;
        self.senders.retain(|node, sender| {
            let registered = roster.members.get(node).map(|member| member.incarnation);
            let is_near = roster.observes(self.me, *node) || roster.observes(*node, self.me);
            is_near && registered == Some(sender.incarnation)
        });
    }

    /// The nodes that this one observes or is observed by. None before this process is registered.
    pub fn receivers(&self) -> impl Iterator<Item = NodeId> {
        let (me, roster) = (self.me, &self.roster);
        let registered = roster.members.get(&me).map(|member| member.incarnation);
        let sends = registered == Some(self.incarnation);
        let brokers = roster.members.keys().copied().filter(move |_| sends);
        brokers.filter(move |node| roster.observes(me, *node) || roster.observes(*node, me))
    }

    /// Call this at least once in each [`PulseTiming::interval`], and send the pulses that it returns.
    pub fn tick(&mut self, now: Duration) -> Vec<(NodeId, Pulse)> {
        if self.has_stood_still(now) {
            self.awake_since = now;
        }
        self.last_tick = now;
        let missed = self.silent(now).map(|(node, _)| node);
        let silent: Vec<NodeId> = missed.chain(self.never_heard(now)).collect();
        let pulse = |to: NodeId| Pulse {
            sent: now,
            echo: self.senders.get(&to).map(|sender| Echo {
                incarnation: sender.incarnation,
                sent: sender.last.sent,
                age: now.saturating_sub(sender.heard_at),
                limit: sender.limit,
            }),
            silent: silent.clone(),
            term: self.image.applied().term,
            session: self.timing.session,
        };
        self.receivers().map(|to| (to, pulse(to))).collect()
    }

    fn has_stood_still(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_tick) > self.timing.stale_after()
            && !is_injected(Bug::AccuseAfterStall)
    }

    /// Handles a pulse. Returns whether the sender has begun to echo this node's pulses, or begun again: that counts for
    /// the [lease](Self::leased_until) only after the next heartbeat, which should not wait.
    ///
    /// # Errors
    /// [`UnknownSender`]. The pulse keeps nobody alive.
    pub fn on_pulse(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        mut pulse: Pulse,
        now: Duration,
    ) -> Result<bool, UnknownSender> {
        let registered = self.roster.members.get(&from);
        if from == self.me || registered.is_none_or(|member| member.incarnation != incarnation) {
            return Err(UnknownSender);
        }
        let is_ours = |echo: &Echo| echo.incarnation == self.incarnation && echo.sent <= now;
        pulse.echo = pulse.echo.filter(is_ours);
        // The gap that ends now may be this node's own pause.
        let awake_since = if self.has_stood_still(now) {
            now
        } else {
            self.awake_since
        };
        let first = || Sender::new(incarnation, pulse.clone(), now);
        let sender = self.senders.entry(from).or_insert_with(first);
        // An older connection may still deliver.
        if pulse.sent < sender.last.sent && now <= sender.heard_at + self.timing.session {
            return Ok(false);
        }
        let promised = pulse.echo.map(|echo| {
            if is_injected(Bug::LeaseFromArrival) {
                now + echo.limit
            } else {
                // An eighth less, because clocks differ.
                echo.sent + echo.limit - echo.limit / 8
            }
        });
        sender.hear(pulse, self.timing, awake_since, now);
        Ok(promised.is_some_and(|until| sender.extend_support(until, now)))
    }

    /// For how long a node has been silent to this one. A node that was never heard is not silent.
    pub fn silent_for(&self, node: NodeId, now: Duration) -> Option<Duration> {
        let since = self.senders.get(&node)?.silent_at(self.awake_since);
        (now > since && !self.has_stood_still(now)).then(|| now - since)
    }

    /// The nodes that are silent to this one, and for how long they have been.
    pub fn silent(&self, now: Duration) -> impl Iterator<Item = (NodeId, Duration)> {
        let nodes = self.senders.keys();
        nodes.filter_map(move |node| Some((*node, self.silent_for(*node, now)?)))
    }

    /// How soon the next node becomes silent unless it sends a pulse, if that is within one interval. The others should
    /// learn of it at once (M27).
    pub fn silence_in(&self, now: Duration) -> Option<Duration> {
        let limits = self
            .senders
            .values()
            .map(|it| it.silent_at(self.awake_since));
        let soonest = limits.filter_map(|at| at.checked_sub(now)).min();
        soonest.filter(|left| *left < self.timing.interval)
    }

    /// The brokers whose pulses have never arrived, although they and this node have long known of each other.
    pub(crate) fn never_heard(&self, now: Duration) -> impl Iterator<Item = NodeId> {
        let has_listened = self.is_settled(self.me, now) && !self.is_recent(self.awake_since, now);
        let unheard = self
            .receivers()
            .filter(|node| !self.senders.contains_key(node));
        unheard.filter(move |node| has_listened && self.is_settled(*node, now))
    }

    /// Whether all brokers know a broker's present state and its observers.
    pub(crate) fn is_settled(&self, node: NodeId, now: Duration) -> bool {
        let known = self.roster.members.get(&node);
        known.is_some_and(|member| {
            !self.is_recent(member.changed_at.max(self.roster.reshuffled_at), now)
        })
    }

    /// The last pulse of a node, unless it is out of date.
    pub(crate) fn fresh_pulse(&self, from: NodeId, now: Duration) -> Option<&Pulse> {
        let sender = self.senders.get(&from)?;
        let stale_after = self.timing.with(sender.last.session).stale_after();
        (now.saturating_sub(sender.heard_at) <= stale_after).then_some(&sender.last)
    }

    /// Whether an observer says that it does not hear a node, and has said so after `since` and in this node's term. What
    /// it said earlier may be older than an answer to the node's heartbeat, by this controller or a former one (M29).
    fn accuses(&self, observer: NodeId, node: NodeId, since: Duration, now: Duration) -> bool {
        if observer == self.me {
            return self.silent_for(node, now).is_some();
        }
        self.fresh_pulse(observer, now).is_some_and(|pulse| {
            pulse.silent.contains(&node)
                && pulse.term >= self.image.applied().term
                && pulse.echo.is_some_and(|echo| echo.sent >= since)
        })
    }

    /// Whether a broker may still serve by an image from before a change that this node saw at `changed_at`.
    pub(crate) fn is_recent(&self, changed_at: Duration, now: Duration) -> bool {
        let sessions = self.senders.values().map(|sender| sender.last.session);
        let longest = sessions.fold(self.timing.session, Duration::max);
        // A sixth more, because clocks differ.
        now.saturating_sub(changed_at) <= longest + longest / 6
    }

    /// Whether a broker is active in an image by which some broker may still serve.
    pub(crate) fn may_be_active(&self, member: &Member, now: Duration) -> bool {
        member.is_active || self.is_recent(member.changed_at, now)
    }

    /// M28: if a broker has vanished, for how long this node has had no pulse from it. `last_heartbeat` is when this node,
    /// as the active controller, last had a heartbeat from it.
    pub(crate) fn vanished_for(
        &self,
        node: NodeId,
        last_heartbeat: Duration,
        now: Duration,
    ) -> Option<Duration> {
        self.silent_for(node, now)?;
        let sender = self.senders.get(&node)?;
        let silence = self.timing.with(sender.last.session).silence;
        // A broker that has just returned may be unfenced before the connections for its pulses are open again.
        if now.saturating_sub(last_heartbeat) <= silence || !self.is_settled(node, now) {
            return None;
        }
        // The witnesses must be most of the observers in every image by which the broker may count its lease.
        let all = self.roster.observers_of(node);
        let observers = all.filter(|(_, member)| self.may_be_active(member, now));
        let all_along = self
            .roster
            .observers_of(node)
            .filter(|(_, member)| member.is_active && !self.is_recent(member.changed_at, now));
        let witnesses = all_along.filter(|(id, _)| self.accuses(*id, node, last_heartbeat, now));
        let is_proven =
            witnesses.count() > most_accusers(observers.count()) || is_injected(Bug::OneWitness);
        is_proven.then(|| now.saturating_sub(sender.heard_at))
    }

    /// Whether this node and a majority of all voters do not hear the leader of the quorum (M18).
    pub fn has_leader_vanished(&self, leader: NodeId, now: Duration) -> bool {
        let voters = &self.roster.voters;
        let accuses = |voter: &&NodeId| self.accuses(**voter, leader, Duration::ZERO, now);
        self.silent_for(leader, now).is_some()
            && voters.iter().filter(accuses).count() > most_accusers(voters.len())
    }

    /// M29: until when this broker cannot be fenced for silence without its image showing it. `contact` is when it sent the
    /// last heartbeat that counts as answered (M16); the lease ends a session after that at the latest.
    pub fn leased_until(&self, contact: Duration) -> Duration {
        let session_ends = contact + self.timing.session;
        // The controller may decide by an older image than this node's, but not by one from before this node was unfenced.
        let unfenced = self
            .roster
            .members
            .get(&self.me)
            .and_then(|own| own.record.changed);
        let is_stable = |member: &Member| {
            member.record.changed <= unfenced || !self.is_recent(member.changed_at, contact)
        };
        let observers = self.roster.observers_of(self.me);
        let mut promises: Vec<(Duration, bool)> = observers
            .filter(|(_, member)| member.is_active || !is_stable(member))
            .map(|(id, member)| {
                let support = self.senders.get(&id).and_then(|sender| sender.support);
                // Before its support began, the observer may have accused this broker. Only the controller knows what came of it.
                let counts = support.filter(|known| {
                    known.since <= contact || is_injected(Bug::LeaseWithoutController)
                });
                (
                    counts.map_or(Duration::ZERO, |known| known.until),
                    is_stable(member),
                )
            })
            .collect();
        promises.sort_unstable();
        let mut supporters = promises.iter().filter(|(_, stable)| *stable).count();
        for (accusers, (until, stable)) in (1..).zip(promises) {
            supporters -= usize::from(stable);
            if accusers > most_accusers(accusers + supporters) {
                return session_ends.min(until);
            }
        }
        session_ends
    }

    /// Whether this node does not hear another one, although `controller` does (R6).
    pub fn is_link_cut(&self, node: NodeId, controller: NodeId, now: Duration) -> bool {
        let told = self.fresh_pulse(controller, now);
        self.silent_for(node, now).is_some()
            && told.is_some_and(|pulse| !pulse.silent.contains(&node))
    }

    /// The longest round trip to another node; zero if none is known.
    pub fn longest_round_trip(&self) -> Duration {
        let known = self.senders.values().filter_map(|sender| sender.round_trip);
        known.max().unwrap_or_default()
    }

    /// For how long a node may be without a pulse before it is silent to this one; `None` if it was never heard.
    pub fn limit(&self, node: NodeId) -> Option<Duration> {
        self.senders.get(&node).map(|sender| sender.limit)
    }
}

/// How many of a broker's observers can accuse it without proving anything.
fn most_accusers(observers: usize) -> usize {
    (observers / 2).max(MIN_WITNESSES - 1)
}
