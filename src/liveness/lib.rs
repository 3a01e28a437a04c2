//! Decides which brokers are alive: sessions, probes, pulses, fencing, controlled shutdown, preferred leaders. This
//! is pure code: it takes time and events, and returns proposals and probes. Every node runs [`Pulses`], and the active
//! controller runs [`Liveness`].
//!
//! Invariants:
//! - A silent broker is fenced before its session ends only if most of its observers do not hear it either (I30), and
//!   then its lease has ended before (I31).
//! - A process counts as gone earlier only if its address refuses two connections while its stream is down.
//!   For the previous leader of the quorum, the same finding by the quorum counts as well.
//! - A new controller gives every broker that has not vanished one full session.

mod admission;
mod liveness;
mod messages;
#[cfg(test)]
mod pulse_tests;
mod pulses;
mod rebalance;
mod report;
mod roster;
mod sender;
mod session;
#[cfg(test)]
mod tests;

pub use admission::{
    Admission, Candidate, Claims, Location, Sighting, displaced_by, takeover_delay,
};
pub use liveness::Liveness;
pub use messages::{
    Action, ConnectionId, Heartbeat, HeartbeatAnswer, LivenessTiming, Probe, ProbeResult,
    StaysFenced,
};
pub use pulses::{Pulses, UnknownSender};
pub use report::{PeerReport, PulseReport, SessionOnly};
pub use sender::{Echo, Pulse, PulseTiming};
