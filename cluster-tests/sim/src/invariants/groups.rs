//! The invariants of consumer groups.

pub(crate) mod g01_single_ownership;
pub(crate) mod g02_groups_converge;
pub(crate) mod g03_coordinator_epochs;
pub(crate) mod g04_deletions;
pub(crate) mod g05_classic_generations;
pub(crate) mod g06_running_members;
