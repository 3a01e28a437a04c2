//! The simulated nodes: their processes, replicas, sessions and metadata quorum.

pub(crate) mod controller;
mod disk_work;
pub(crate) mod hosted_replica;
mod hosting;
mod journal;
pub(crate) mod node;
mod planning;
mod process;
mod proposals;
mod pulses;
pub(crate) mod quorum;
mod replica;
mod session;
mod streams;
