//! The commands of the `quorate` binary.

mod bench;
mod dev;
mod group;
mod log_tool;
mod terminal;
