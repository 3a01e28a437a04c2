//! Tests of the `partition` module.

mod append;
mod flush;
mod gaps;
mod log_start;
mod producers;
mod transactions;
