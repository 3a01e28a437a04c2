//! Failure detection: decides when a broker is fenced or unfenced, when it may stop after a controlled shutdown, and when
//! partitions return to their preferred leaders.
//!
//! The crate performs no I/O. It receives events and the current time, and returns commands to propose and addresses to
//! probe. Every node runs [`Pulses`], and the active controller runs [`Liveness`]. The rules (M) are specified in the README
//! of `quorate-metadata`.
//!
//! Invariants:
//! - A silent broker is fenced before its session expires only if most of its observers also miss its pulses (I30). Its
//!   lease has expired by then (I31).
//! - Otherwise, a broker is fenced before its session expires only if its heartbeat stream is down and its address refuses
//!   two connections. For the previous leader of the quorum, the quorum's own probes count as well.
//! - A new controller gives every broker that has not vanished one full session.

mod admission;
mod liveness;
mod messages;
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
