//! Runs the queues (share groups, KIP-932) in the partitions that this node leads. The
//! [`Dispatcher`](quorate_queue::Dispatcher) makes the decisions, and this module adds permissions, waiting and I/O.
//!
//! - [`Queues`](state::Queues) has the dispatcher behind one lock, and wakes the requests that its notices concern.
//! - The driver is a task that runs while any queue is in use. It tells the dispatcher about new images, new records and
//!   expired timers, and runs its jobs.
//! - A [`Worker`](worker::Worker) is one worker's session. Its requests call the dispatcher directly, and assemble the
//!   delivered records on their own tasks.

mod chunk_reader;
pub(super) mod dead_letters;
pub(crate) mod describe;
mod driver;
mod other_leaders;
pub(crate) mod peer_requests;
pub(crate) mod receipts;
pub(crate) mod retries;
mod start_turns;
pub(super) mod starts;
pub(crate) mod state;
pub(crate) mod worker;
