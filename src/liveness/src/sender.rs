//! The pulse, a small heartbeat that nodes send directly to each other, and the state that a node keeps for each process
//! that sends it pulses (M27).
//!
//! A node is *silent* once it has sent no pulse for its *silence limit*. A *false alarm* is a broker that was fenced for
//! being silent but turned out to be running.

use std::time::Duration;

use quorate_types::{Incarnation, NodeId, Term};

/// The silence limit is at least this multiple of the longest recent gap between pulses.
const GAP_FACTOR: u32 = 3;
/// The number of minutes for which a gap counts as recent.
const GAP_MINUTES: usize = 5;
const MINUTE: Duration = Duration::from_secs(60);
/// The time for which a false alarm doubles a broker's silence limit (M30).
const DOUBLED_FOR: Duration = Duration::from_secs(600);
/// Three doublings make the limit as long as the session.
const MAX_DOUBLINGS: u32 = 3;

/// The interval and timeouts of pulses, which are derived from the session timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PulseTiming {
    /// The time between two pulses.
    pub interval: Duration,
    /// The minimum silence limit. A node is silent once it has sent no pulse for its silence limit.
    pub silence: Duration,
    /// The session timeout, which is also the maximum silence limit.
    pub session: Duration,
}

impl PulseTiming {
    /// Uses a sixtieth of the session as the interval, and a sixth as the minimum silence limit.
    pub fn new(session: Duration) -> Self {
        Self {
            interval: session / 60,
            silence: session / 6,
            session,
        }
    }

    /// Returns the timing that applies to a peer with the given session timeout. The longer of the two sessions applies.
    pub(crate) fn for_peer(self, session: Duration) -> Self {
        if session > self.session {
            Self::new(session)
        } else {
            self
        }
    }

    /// The age at which a pulse or a tick is out of date.
    pub(crate) fn stale_after(self) -> Duration {
        self.interval * 3
    }
}

/// A small heartbeat that nodes send directly to each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pulse {
    /// When it was sent, by the sender's monotonic clock.
    pub sent: Duration,
    /// Confirms the latest pulse that the sender has received from the receiver.
    pub echo: Option<Echo>,
    /// The nodes that are silent to the sender.
    pub silent: Vec<NodeId>,
    /// The Raft term of the last entry that the sender has applied.
    pub term: Term,
    /// The sender's `broker-session-timeout`.
    pub session: Duration,
    /// For how long the sender has stalled within the last [`STALL_WINDOW`](crate::STALL_WINDOW).
    pub stalled: Duration,
}

/// The confirmation of a pulse, which is returned to the process that sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Echo {
    /// The process that sent the confirmed pulse.
    pub incarnation: Incarnation,
    /// [`Pulse::sent`] of the confirmed pulse.
    pub sent: Duration,
    /// The time since the confirmed pulse arrived.
    pub age: Duration,
    /// A promise not to report the process as silent until this long after the confirmed pulse arrived.
    pub limit: Duration,
}

/// The longest gap between two pulses in each of the last minutes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Gaps {
    minute: u64,
    longest: [Duration; GAP_MINUTES],
}

impl Gaps {
    fn add(&mut self, gap: Duration, now: Duration) {
        let minute = now.as_secs() / MINUTE.as_secs();
        let slot = |number: u64| (number % GAP_MINUTES as u64) as usize;
        for elapsed_minute in (self.minute + 1..=minute).take(GAP_MINUTES) {
            self.longest[slot(elapsed_minute)] = Duration::ZERO;
        }
        self.minute = minute;
        self.longest[slot(minute)] = gap.max(self.longest[slot(minute)]);
    }

    pub(crate) fn longest(&self) -> Duration {
        self.longest.into_iter().max().unwrap_or_default()
    }
}

/// An unbroken period, on this node's clock, in which another node has promised not to report this node as silent (M29).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Support {
    pub(crate) since: Duration,
    pub(crate) until: Duration,
}

/// A process from which this node has received pulses.
#[derive(Debug, Clone)]
pub(crate) struct Sender {
    pub(crate) incarnation: Incarnation,
    pub(crate) last: Pulse,
    pub(crate) heard_at: Duration,
    /// Its silence limit: the time without a pulse after which it is silent.
    pub(crate) limit: Duration,
    /// The time before which this node must not report the sender as silent, because it may have promised that in an echo.
    promised_until: Duration,
    pub(crate) gaps: Gaps,
    pub(crate) round_trip: Option<Duration>,
    /// The number of recent false alarms, and the time of the last one.
    false_alarms: (u32, Duration),
    /// The sender's promises not to report this node as silent.
    pub(crate) support: Option<Support>,
}

impl Sender {
    pub(crate) fn new(incarnation: Incarnation, first: Pulse, now: Duration) -> Self {
        Self {
            incarnation,
            last: first,
            heard_at: now,
            limit: Duration::ZERO,
            promised_until: now,
            gaps: Gaps::default(),
            round_trip: None,
            false_alarms: (0, now),
            support: None,
        }
    }

    /// The time at which the sender becomes silent, given that this node has been listening since `awake_since`.
    pub(crate) fn silent_at(&self, awake_since: Duration) -> Duration {
        self.promised_until.max(awake_since + self.limit)
    }

    /// Records the sender's next pulse, and adapts its silence limit. A gap that exceeded the limit does not raise it,
    /// because it indicates an outage rather than load. If such a gap causes a false alarm, that doubles the limit (M30).
    pub(crate) fn record_pulse(
        &mut self,
        pulse: Pulse,
        own_timing: PulseTiming,
        awake_since: Duration,
        now: Duration,
    ) {
        let timing = own_timing.for_peer(pulse.session);
        let is_in_time = now <= self.silent_at(awake_since);
        let gap = now.saturating_sub(self.heard_at.max(awake_since));
        let counted_gap = if is_in_time { gap } else { Duration::ZERO };
        self.gaps.add(counted_gap, now);

        if let Some(echo) = pulse.echo {
            // Let the estimate rise only slowly, because the measurement includes any pause of this node.
            let sample = now.saturating_sub(echo.sent + echo.age);
            let ceiling = self
                .round_trip
                .map(|round_trip| round_trip + timing.interval / 4);
            self.round_trip = Some(ceiling.map_or(sample, |ceiling| ceiling.min(sample)));
        }

        // The limit is also the length of the promise in each echo. For a distant node, it must be long enough for the next
        // echo to arrive before the previous promise expires.
        let limit_for_distance = self.round_trip.unwrap_or_default() * 2 + timing.stale_after();
        let adaptive_limit = (self.gaps.longest() * GAP_FACTOR).max(limit_for_distance);
        let limit = timing.silence.max(adaptive_limit) * (1 << self.doublings(now));
        self.limit = limit.min(timing.session);
        self.promised_until = self.promised_until.max(now + self.limit);

        self.last = pulse;
        self.heard_at = now;
    }

    /// Records the sender's promise not to report this node as silent before `until`. Returns whether this starts a new
    /// period of support.
    pub(crate) fn extend_support(&mut self, until: Duration, now: Duration) -> bool {
        match &mut self.support {
            Some(support) if now <= support.until => support.until = support.until.max(until),
            _ if now < until => {
                self.support = Some(Support { since: now, until });
                return true;
            }
            _ => {}
        }
        false
    }

    /// The number of times that the silence limit is currently doubled because of false alarms.
    pub(crate) fn doublings(&self, now: Duration) -> u32 {
        let (count, last) = self.false_alarms;
        if now < last + DOUBLED_FOR { count } else { 0 }
    }

    pub(crate) fn on_false_alarm(&mut self, now: Duration) {
        self.false_alarms = ((self.doublings(now) + 1).min(MAX_DOUBLINGS), now);
    }
}
