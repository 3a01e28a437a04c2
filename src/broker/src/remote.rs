//! The broker's use of the object store. The TS rules are in `src/replication/src/remote/README.md`.
//!
//! Each partition with a remote log that this node leads has a task, which uploads and deletes its objects. Reads go
//! through one cache for all partitions. The replica loop takes no part in either, and nothing waits for the store in line.

pub(crate) mod access;
mod block_map;
pub(crate) mod cache;
pub(crate) mod changes;
pub(crate) mod claims;
pub(crate) mod disk_space;
pub(crate) mod leaders;
pub(crate) mod node_store;
pub(crate) mod status;
