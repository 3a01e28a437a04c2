//! The simulated clients and the operator.

pub(crate) mod clients;
mod conditions;
mod consume;
mod follower_reads;
mod moves;
mod produce;
mod settings;
pub(crate) mod settings_plan;
mod topics;
pub(crate) mod upgrade_plan;
mod upgrades;
