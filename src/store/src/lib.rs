//! The client of the object store, which is an S3 bucket or a directory that all nodes share.
//! `src/replication/src/remote/README.md` specifies how the cluster uses it (the TS rules).
//!
//! No other crate depends on `object_store`. Requests run on threads of their own with a low priority, so that hashing and
//! copying large objects never delays a client, and each of them ends soon after it stops making progress (TS-3).

mod connector;
mod failures;
mod lanes;
mod metrics;
mod store;
mod variables;

pub use failures::{FailingRequest, STORE_OPERATIONS};
pub use metrics::describe as describe_metrics;
pub use quorate_replication::{Creation, ObjectStore, StoreError, check_claim};
pub use store::Store;
