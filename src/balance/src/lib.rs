//! The planner, which decides which replicas move to which brokers when a node joins, leaves, fails or is overloaded.
//!
//! The crate performs no I/O. The active controller passes the metadata image, the brokers' load reports and the time to
//! [`Planner::plan`], and proposes the changes that it returns. The crate's README specifies the rules (OPS).

mod balance;
mod drain;
mod finding;
mod layout;
mod loads;
mod planner;
mod repair;
mod requests;
#[cfg(test)]
mod tests;
mod voters;

pub use drain::{Obstacle, Outage, obstacles};
pub use finding::Finding;
pub use layout::BrokerShare;
pub use loads::{BrokerLoad, DiskUse, Loads, ReplicaLoad};
pub use planner::{BalanceTiming, Pause, Plan, Planner, reason_not_to_repair};
pub use requests::{check_room, with_factor};
pub use voters::{VoteObstacle, VoterReplacement, vote_candidates, vote_successor};
