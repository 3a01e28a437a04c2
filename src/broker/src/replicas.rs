//! The replica loop, which owns all hosted replicas, and the state that it shares with other threads.

mod absences;
mod catch_up;
mod closing;
mod deadlines;
mod deferred_events;
pub(crate) mod hosted;
mod hosting;
pub(crate) mod mailbox;
pub(crate) mod replica_loop;
pub(crate) mod slot;
mod streams;
mod transactions;
