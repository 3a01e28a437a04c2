//! The commands of the `quorate` binary.

mod bench;
mod dev;
mod expect_offset;
mod fixture;
mod group;
mod log_tool;
mod restore;
mod schemas;
mod terminal;
mod topics;
