//! Clusters of real processes. Each test has the machine for itself ([`cluster_tests::Cluster`]); tests that need more than the
//! toolchain are ignored here and run by a script in `.ci`.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

mod bad_bytes;
mod bad_requests;
mod bad_starts;
mod bench;
mod clocks;
mod commit_gaps;
mod console;
mod containers;
mod crowded_group;
mod cut_off;
mod damage;
mod dev;
mod exactly_once;
mod failover;
mod false_alarms;
mod full_disk;
mod full_load;
mod group_cli;
mod group_load;
mod group_sharing;
mod grpc;
mod grpc_calls;
mod kafka_frames;
mod log_tool;
mod metadata_log;
mod no_quorum;
mod overload;
mod pauses;
mod power_loss;
mod produce_gaps;
mod python;
mod rights;
mod size;
mod steady;
mod terminal;
mod unclean;
mod unread_subscriptions;
mod unreadable_records;
mod vanished;
mod wiped;

/// The program under test.
const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
