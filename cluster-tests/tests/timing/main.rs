//! Tests of clusters of real processes that measure time, CPU or memory. Each needs the machine to itself, and starts
//! with [`cluster_tests::MachineLock::exclusive`].
//!
//! A plain `cargo test` leaves them out. `cargo test --test timing` runs them, as `.ci/long` does.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

mod commit_gaps;
mod crowded_group;
mod cut_off;
mod false_alarms;
mod full_load;
mod group_load;
mod http_api;
mod idle_streams;
mod metadata_log;
mod noisy_neighbor;
mod overload;
mod pauses;
mod produce_gaps;
mod queues;
mod rolling_restart;
mod size;
mod steady;
mod store;
mod unread_subscriptions;
mod vanished;
mod voters;

/// The program under test.
const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
