//! Tests of clusters of real processes, which run in parallel. Tests that need more than the Rust toolchain are ignored
//! here and run by a script in `.ci`.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

mod bad_bytes;
mod bad_requests;
mod bad_starts;
mod bench;
mod clocks;
mod console;
mod containers;
mod damage;
mod dev;
mod exactly_once;
mod failover;
mod full_disk;
mod group_cli;
mod group_sharing;
mod grpc;
mod grpc_calls;
mod kafka_frames;
mod log_tool;
mod no_quorum;
mod power_loss;
mod python;
mod rights;
mod terminal;
mod unclean;
mod unreadable_records;
mod wiped;

/// The program under test.
const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
