//! Runs with a link. The production fetcher and coordinator run on the simulated nodes, and copy from a model of a Kafka
//! cluster. An operator promotes the mirrors, moves groups and reverses topics. The checkers are in `invariants/links`.
//!
//! The link's clock runs a few hundred times faster than the nodes', so that a run has many rounds.
//!
//! Not simulated: Kafka's wire protocol, compression, share groups, a second link, and links in runs with recoveries, remote
//! logs, or transactions in this cluster.

mod executor;
mod host;
mod operator;
pub(crate) mod plan;
pub(crate) mod source;
pub(crate) mod state;
pub(crate) mod task;
