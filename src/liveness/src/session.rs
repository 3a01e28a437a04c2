//! The state that the active controller keeps for each broker.

use std::time::Duration;

use quorate_types::{BrokerEpoch, RaftIndex};

use crate::messages::{ConnectionId, StaysFenced};

/// The number of unanswered probes after which a suspicion is dropped. One is not enough, because a process that is being
/// killed loses its connections before its listener closes.
const MAX_SILENT_PROBES: u8 = 10;

/// Whether a broker's process is suspected to have died, and what the probes have shown so far (M17).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Suspicion {
    None,
    Probing {
        /// When to send the next probe.
        next_probe_at: Duration,
        /// The number of consecutive probes whose connection was refused.
        refusals: u8,
        /// Whether a probe is in flight.
        in_flight: bool,
        /// The number of probes that may still go unanswered before the suspicion is dropped.
        attempts_left: u8,
    },
}

impl Suspicion {
    pub(crate) fn begin(next_probe_at: Duration) -> Self {
        Self::Probing {
            next_probe_at,
            refusals: 0,
            in_flight: false,
            attempts_left: MAX_SILENT_PROBES,
        }
    }
}

/// The session of one registration of a broker.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    pub(crate) epoch: BrokerEpoch,
    /// When the broker last made progress, according to its heartbeats. The session timeout counts from this time.
    pub(crate) last_progress: Duration,
    /// When the last heartbeat arrived. `None` until this controller has received one.
    pub(crate) last_heartbeat: Option<Duration>,
    /// The broker's own `broker-session-timeout`, from its pulses (node-to-node heartbeats). Zero if it sends none.
    pub(crate) timeout: Duration,
    pub(crate) connection: Option<ConnectionId>,
    pub(crate) applied: RaftIndex,
    /// An entry of the metadata log that the broker has not applied yet, and when a heartbeat first showed that.
    pub(crate) behind: Option<(RaftIndex, Duration)>,
    pub(crate) suspicion: Suspicion,
    /// Whether a proposal about this broker is in flight.
    pub(crate) is_proposing: bool,
    /// Whether the probe that must succeed before the broker is unfenced is in flight.
    pub(crate) is_verifying_address: bool,
    /// The reason why the last probe before unfencing failed.
    pub(crate) stays_fenced: Option<StaysFenced>,
    /// The cause of a fencing that is not in the image yet. An attempt that timed out may still be applied, so the
    /// controller repeats it until the image shows it (M16).
    pub(crate) fencing: Option<String>,
    /// The fencing is not proposed again before this time.
    pub(crate) fence_retry_at: Duration,
    /// The number of times that the broker was fenced recently.
    pub(crate) fence_count: u32,
    /// The broker is not unfenced before this time.
    pub(crate) fenced_until: Duration,
    /// Whether the broker has requested a controlled shutdown.
    pub(crate) wants_shutdown: bool,
    /// Whether this controller has proposed that shutdown. It is never cleared, because an attempt that timed out may
    /// still be applied.
    pub(crate) is_shutdown_proposed: bool,
    /// The entry of the metadata log that began the broker's shutdown.
    pub(crate) shutdown_index: Option<RaftIndex>,
}

impl Session {
    pub(crate) fn new(epoch: BrokerEpoch, now: Duration) -> Self {
        Self {
            epoch,
            last_progress: now,
            last_heartbeat: None,
            timeout: Duration::ZERO,
            connection: None,
            applied: RaftIndex::ZERO,
            behind: None,
            suspicion: Suspicion::None,
            is_proposing: false,
            is_verifying_address: false,
            stays_fenced: None,
            fencing: None,
            fence_retry_at: Duration::ZERO,
            fence_count: 0,
            fenced_until: Duration::ZERO,
            wants_shutdown: false,
            is_shutdown_proposed: false,
            shutdown_index: None,
        }
    }

    /// How long the broker had been missing an entry of the metadata log when it sent its last heartbeat.
    pub(crate) fn lag(&self) -> Duration {
        match (self.behind, self.last_heartbeat) {
            (Some((_, since)), Some(last)) => last.saturating_sub(since),
            _ => Duration::ZERO,
        }
    }

    /// Records the position that a heartbeat reports in the metadata log. Returns for how long the broker's heartbeats have
    /// shown that it lacks an entry that the controller has applied.
    pub(crate) fn update_behind(
        &mut self,
        applied: RaftIndex,
        controller_applied: RaftIndex,
        now: Duration,
    ) -> Duration {
        if self.behind.is_none_or(|(index, _)| index <= applied) {
            self.behind = (applied < controller_applied).then_some((controller_applied, now));
        }
        self.behind
            .map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since))
    }
}
