//! The replica loops, which own the hosted replicas, and the state that they share with other threads.

pub(crate) mod hosted;
pub(crate) mod mailbox;
pub(crate) mod replica_loop;
pub(crate) mod shell;
pub(crate) mod standbys;
pub(crate) mod threads;
