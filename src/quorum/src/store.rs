//! The Raft log, the vote and the snapshots on disk.

pub(crate) mod disk;
pub(crate) mod image_file;
mod log_state;
pub(crate) mod log_store;
pub(crate) mod promise_file;
pub(crate) mod sled_guard;
pub(crate) mod sled_tail;
pub(crate) mod snapshot_policy;
pub(crate) mod snapshots;
pub(crate) mod state_machine;
#[cfg(test)]
pub(crate) mod tests;
mod writer;
