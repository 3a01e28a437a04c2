//! The commands that call a cluster or read its files. Most define their flags in an `args` submodule.

pub(crate) mod bench;
pub(crate) mod broker;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod consume;
pub(crate) mod group;
pub(crate) mod healthcheck;
mod latest;
pub(crate) mod link;
pub(crate) mod log;
pub(crate) mod partition;
pub(crate) mod produce;
pub(crate) mod queue;
mod reading;
pub(crate) mod recover;
pub(crate) mod schema;
pub(crate) mod security;
pub(crate) mod top;
pub(crate) mod topic;
pub(crate) mod transaction;
