//! Runs the queues (share groups, KIP-932) in the partitions that this node leads. The rules are Q1 to Q17 in the README
//! of the `group` crate, whose [`SharePartition`](quorate_group::SharePartition) makes the decisions about records.
//!
//! - The [`Dispatcher`](dispatcher::Dispatcher) has the state of all queues behind one lock, and never waits for anything.
//! - The driver is a task that runs while any queue is in use. It tells the dispatcher about new images, new records and
//!   expired timers, and performs its reads, proposals and dead-letter transactions.
//! - A [`Worker`](worker::Worker) is one worker's session. Its requests call the dispatcher directly, and assemble the
//!   delivered records on their own tasks.
//!
//! An idle partition has no timer and causes no work when others change.

mod batch_writer;
mod chunks;
pub(super) mod dead_letters;
pub(crate) mod describe;
pub(crate) mod dispatcher;
mod driver;
mod jobs;
mod other_leaders;
mod partition;
pub(crate) mod peer_requests;
mod positions;
pub(crate) mod queue;
mod rounds;
mod shared;
mod start_turns;
pub(super) mod starts;
pub(crate) mod worker;
