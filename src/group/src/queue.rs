//! Queues (share groups, KIP-932): the leader of a partition hands out each record to one of many workers, and delivers
//! it again until a worker has accepted it or it has failed too often. The rules are Q1 to Q11 and Q14 in the README.
//!
//! [`SharePartition`](partition::SharePartition) makes the decisions for one group and one partition. Its caller reads
//! the log, talks to the workers and proposes the updates.

pub(crate) mod attempts;
mod backlog;
mod locks;
pub(crate) mod partition;
pub(crate) mod reads;
pub(crate) mod reservations;
pub(crate) mod settings;
pub(crate) mod status;
#[cfg(test)]
mod tests;
