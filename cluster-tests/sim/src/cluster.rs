//! The simulated nodes: their processes, replica loops, sessions and metadata quorum.

pub(crate) mod controller;
mod disk_work;
mod journal;
pub(crate) mod loop_state;
pub(crate) mod node;
mod planning;
mod process;
mod proposals;
mod pulses;
pub(crate) mod quorum;
mod replica_loop;
mod session;
mod shell;
mod startup;
mod streams;
