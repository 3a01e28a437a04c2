//! Tests that measure time, CPU or memory. Each starts with [`cluster_tests::MachineLock::exclusive`].
//!
//! The test harness runs tests in alphabetical order, so one module keeps these together. Scattered among the others,
//! each would block a test thread while it waits for the lock.

mod commit_gaps;
mod cut_off;
mod false_alarms;
mod full_load;
mod group_load;
mod metadata_log;
mod overload;
mod pauses;
mod produce_gaps;
mod size;
mod vanished;
