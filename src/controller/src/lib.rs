//! The active controller, which runs `liveness`, the replica planner and the upkeep of the object store on the node that
//! leads the metadata quorum.
//!
//! Its proposals carry its Raft term, so a controller that has been replaced without noticing cannot change anything.

mod active;
mod agreement;
mod handle;
mod planning;
mod store;
mod terms;
mod transaction_timeouts;

pub use active::{Prober, start};
pub use agreement::Difference;
pub use handle::{ControllerHandle, HeartbeatReply, NotActive};
pub use planning::{LastPlan, LoadSource, gather_loads, run_planner};
pub use quorate_liveness::{
    ClockReading, ConnectionId, Heartbeat, HeartbeatAnswer, LivenessTiming, Probe, ProbeResult,
};
pub use store::backups::back_up_to_store;
pub use store::run_store_duties;
pub use transaction_timeouts::run_transaction_timeouts;
