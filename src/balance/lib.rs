//! The planner: decides which replicas move to which brokers. It is pure: it takes an image, the brokers' loads and the
//! time, and returns changes. The rules (OPS) are in README.md beside this file.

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

pub use drain::{Obstacle, Outage, obstacles};
pub use finding::Finding;
pub use layout::BrokerShare;
pub use loads::{BrokerLoad, DiskUse, Loads, ReplicaLoad};
pub use planner::{BalanceTiming, Pause, Plan, Planner};
pub use requests::{check_room, with_factor};
