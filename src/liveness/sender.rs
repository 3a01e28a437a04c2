//! Pulses, and what a node knows about one other process from them (M27).

use std::time::Duration;

use quorate_types::{Incarnation, NodeId, Term};

/// How many times the longest recent gap a silence must last.
const GAP_FACTOR: u32 = 3;
/// For how many minutes a gap counts as recent.
const GAP_MINUTES: usize = 5;
const MINUTE: Duration = Duration::from_secs(60);
/// For how long a false alarm doubles a broker's limit (M30).
const DOUBLED_FOR: Duration = Duration::from_secs(600);
/// Three doublings make the limit as long as the session.
const MAX_DOUBLINGS: u32 = 3;

/// The times of pulses, which follow from the session timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PulseTiming {
    /// The pause between two pulses.
    pub interval: Duration,
    /// A node without a pulse for this long is silent, unless its limit has grown.
    pub silence: Duration,
    /// A node without a pulse for this long is silent in any case.
    pub session: Duration,
}

impl PulseTiming {
    /// A sixtieth and a sixth of the session.
    pub fn new(session: Duration) -> Self {
        Self {
            interval: session / 60,
            silence: session / 6,
            session,
        }
    }

    /// The times between this node and one with that session: the longer ones count.
    pub(crate) fn with(self, session: Duration) -> Self {
        if session > self.session {
            Self::new(session)
        } else {
            self
        }
    }

    /// A pulse or a tick that is older than this is out of date.
    pub(crate) fn stale_after(self) -> Duration {
        self.interval * 3
    }
}

/// What a node tells another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pulse {
    /// When it was sent, by the sender's monotonic clock.
    pub sent: Duration,
    /// The newest pulse that the sender has from the receiver.
    pub echo: Option<Echo>,
    /// The nodes that the sender does not hear.
    pub silent: Vec<NodeId>,
    /// The Raft term of the last entry that the sender has applied.
    pub term: Term,
    /// The sender's `broker-session-timeout`.
    pub session: Duration,
}

/// Confirms a pulse to the process that sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Echo {
    /// That process.
    pub incarnation: Incarnation,
    /// [`Pulse::sent`] of that pulse.
    pub sent: Duration,
    /// The time since it arrived.
    pub age: Duration,
    /// A promise: the process does not count as silent until this long after that pulse arrived.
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
        for passed in (self.minute + 1..=minute).take(GAP_MINUTES) {
            self.longest[slot(passed)] = Duration::ZERO;
        }
        self.minute = minute;
        self.longest[slot(minute)] = gap.max(self.longest[slot(minute)]);
    }

    pub(crate) fn longest(&self) -> Duration {
        self.longest.into_iter().max().unwrap_or_default()
    }
}

/// A time in which an observer has not called this node silent, and will not (M29). By this node's clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Support {
    pub(crate) since: Duration,
    pub(crate) until: Duration,
}

/// A process from which pulses have come.
#[derive(Debug, Clone)]
pub(crate) struct Sender {
    pub(crate) incarnation: Incarnation,
    pub(crate) last: Pulse,
    pub(crate) heard_at: Duration,
    /// How long it may be without a pulse.
    pub(crate) limit: Duration,
    /// It is not silent before this time: an echo may have promised that.
    promised_until: Duration,
    pub(crate) gaps: Gaps,
    pub(crate) round_trip: Option<Duration>,
    /// Recent false alarms, and when the last one was.
    false_alarms: (u32, Duration),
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

    /// When it becomes silent for an observer that has listened since `awake_since`.
    pub(crate) fn silent_at(&self, awake_since: Duration) -> Duration {
        self.promised_until.max(awake_since + self.limit)
    }

    /// Takes its next pulse. The gap does not count if it was silent: that is no sign of load, and M30 judges it.
    pub(crate) fn hear(
        &mut self,
        pulse: Pulse,
        own: PulseTiming,
        awake_since: Duration,
        now: Duration,
    ) {
        let timing = own.with(pulse.session);
        let is_usual = now <= self.silent_at(awake_since);
        let gap = now.saturating_sub(self.heard_at.max(awake_since));
        self.gaps.add(gap * u32::from(is_usual), now);
        if let Some(echo) = pulse.echo {
            // It rises slowly, because a node that stood still measures its own pause.
            let measured = now.saturating_sub(echo.sent + echo.age);
            let most = self.round_trip.map(|known| known + timing.interval / 4);
            self.round_trip = Some(most.map_or(measured, |limit| limit.min(measured)));
        }
        // The echoes to a distant node must arrive before its lease ends.
        let distance = self.round_trip.unwrap_or_default() * 2 + timing.stale_after();
        let usual = (self.gaps.longest() * GAP_FACTOR).max(distance);
        let doubled = timing.silence.max(usual) * (1 << self.doublings(now));
        self.limit = doubled.min(timing.session);
        self.promised_until = self.promised_until.max(now + self.limit);
        (self.last, self.heard_at) = (pulse, now);
    }

    /// Takes its promise not to call this node silent before `until`. Returns whether its support begins anew.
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

    pub(crate) fn doublings(&self, now: Duration) -> u32 {
        let (count, last) = self.false_alarms;
        if now < last + DOUBLED_FOR { count } else { 0 }
    }

    pub(crate) fn on_false_alarm(&mut self, now: Duration) {
        self.false_alarms = ((self.doublings(now) + 1).min(MAX_DOUBLINGS), now);
    }
}
