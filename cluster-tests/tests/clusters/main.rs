//! Tests of clusters of real processes, which run in parallel. None of them may depend on the speed of the machine.
//!
//! The reason of an ignored test begins with the way to run it:
//!
//! - `slow: ` tests mostly wait for a timeout of the server, and `.ci/run` runs them.
//! - `nightly: ` tests take minutes, and `.ci/nightly` runs them.
//! - `needs ` tests need more than the Rust toolchain, and have a script in `.ci`.
//! - `records ` tests overwrite a golden file, and are run by hand.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

mod applications;
mod bad_bytes;
mod bad_requests;
mod bad_starts;
mod cli;
mod clocks;
mod console;
mod containers;
mod disks;
mod exactly_once;
mod failover;
mod group_sharing;
mod grpc;
mod grpc_calls;
mod kafka_frames;
mod no_quorum;
mod operations;
mod python;
mod queues;
mod registry;
mod rights;
mod store;
mod unreadable_records;

/// The program under test.
const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
