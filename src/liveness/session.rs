//! What the controller knows about one broker.

use std::time::Duration;

use quorate_types::{BrokerEpoch, RaftIndex};

use crate::messages::{ConnectionId, StaysFenced};

/// Unanswered probes before a suspicion is dropped. There are several, because a process that is being killed
/// loses its connections before its listener closes.
const MAX_SILENT_PROBES: u8 = 10;

/// Whether a broker's process may be gone, and what the probes have shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Suspicion {
    None,
    Probing {
        /// When to send the next probe.
        at: Duration,
        /// Connections refused in a row.
        refused: u8,
        /// The probe is in flight.
        in_flight: bool,
        /// Probes left that may go unanswered before the suspicion is dropped.
        left: u8,
    },
}

impl Suspicion {
    pub(crate) fn begin(at: Duration) -> Self {
        Self::Probing {
            at,
            refused: 0,
            in_flight: false,
            left: MAX_SILENT_PROBES,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Session {
    pub(crate) epoch: BrokerEpoch,
    /// When the broker last made progress, as its heartbeats say. The session runs from then.
    pub(crate) last_progress: Duration,
    /// `None` until this controller has had one.
    pub(crate) last_heartbeat: Option<Duration>,
    /// The broker's own `broker-session-timeout`, as its pulses say; zero if it sends none.
    pub(crate) timeout: Duration,
    pub(crate) connection: Option<ConnectionId>,
    pub(crate) applied: RaftIndex,
    /// An entry of the metadata log that the broker had not applied at a heartbeat, and when that was.
    pub(crate) behind: Option<(RaftIndex, Duration)>,
    pub(crate) suspicion: Suspicion,
    /// A proposal about this broker is in flight.
    pub(crate) proposing: bool,
    /// The probe that must succeed before the broker is unfenced is in flight.
    pub(crate) calling_back: bool,
    /// Why the last such probe failed.
    pub(crate) stays_fenced: Option<StaysFenced>,
    /// The cause of a fencing that is not in the image yet. An attempt that timed out may still be applied, so the
    /// controller repeats it until the image shows it (M16).
    pub(crate) fencing: Option<String>,
    /// The fencing is not proposed again before this time.
    pub(crate) fence_retry_at: Duration,
    /// Fencings in a row.
    pub(crate) fence_count: u32,
    pub(crate) fenced_until: Duration,
    /// The entry of the metadata log that began the broker's shutdown.
    pub(crate) shutdown_at: Option<RaftIndex>,
    /// Milliseconds by which its wall clock is ahead of this controller's monotonic one.
    pub(crate) clock_ahead: Option<i64>,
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
            proposing: false,
            calling_back: false,
            stays_fenced: None,
            fencing: None,
            fence_retry_at: Duration::ZERO,
            fence_count: 0,
            fenced_until: Duration::ZERO,
            shutdown_at: None,
            clock_ahead: None,
        }
    }

    /// How long the broker has sent heartbeats without applying an entry that the controller has applied.
    pub(crate) fn behind_for(
        &mut self,
        applied: RaftIndex,
        controller: RaftIndex,
        now: Duration,
    ) -> Duration {
        if self.behind.is_none_or(|(index, _)| index <= applied) {
            self.behind = (applied < controller).then_some((controller, now));
        }
        self.behind
            .map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since))
    }
}
