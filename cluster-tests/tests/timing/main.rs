//! Tests of clusters of real processes that measure time, CPU or memory. Each needs the machine to itself, and starts
//! with [`cluster_tests::MachineLock::exclusive`].
//!
//! They assert safety and the [promises] of README.md, and record every other figure. A plain `cargo test` leaves them out.
//! `.ci/steps` assigns them to the steps of the nightly and long tiers. `BINARY_UNDER_TEST` names another `quorate` to measure.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

mod commit_gaps;
mod cut_off;
mod false_alarms;
mod full_load;
mod group_load;
mod http_api;
mod in_process;
mod metadata_log;
mod noisy_neighbor;
mod overload;
mod pauses;
mod produce_gaps;
mod promises;
mod queues;
mod replica_loops;
mod resources;
mod rolling_restart;
mod scale;
mod schema_validation;
mod size;
mod steady;
mod store;
mod vanished;
mod voters;
