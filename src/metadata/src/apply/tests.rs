//! Tests of the `apply` module.

mod brokers;
mod copies;
mod elections;
mod envelopes;
pub(crate) mod group_settings;
pub(crate) mod groups;
mod limits;
pub(crate) mod moves;
pub(crate) mod queues;
mod random;
pub(crate) mod recovery;
pub(crate) mod remote_logs;
mod restores;
pub(crate) mod topic_defaults;
mod topics;
pub(crate) mod transactions;
