//! The log of one partition: appends, flushes, truncation and transactions.

pub(crate) mod checkpoint;
mod due_saves;
mod eviction;
pub(crate) mod flush;
pub(crate) mod flusher;
pub(crate) mod gaps;
pub(crate) mod log;
mod log_start;
pub(crate) mod save;
#[cfg(test)]
mod tests;
mod transactions;
pub(crate) mod truncate;
