//! The replica loop, which owns all hosted replicas, and the state that it shares with other threads.

pub(crate) mod hosted;
pub(crate) mod mailbox;
pub(crate) mod replica_loop;
pub(crate) mod shell;
