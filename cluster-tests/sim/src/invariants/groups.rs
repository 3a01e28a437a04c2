//! The invariants of consumer groups.

pub(crate) mod classic_generations;
pub(crate) mod convergence;
pub(crate) mod coordinator_epochs;
pub(crate) mod deletions;
pub(crate) mod i47_single_ownership;
pub(crate) mod i48_running_members;
